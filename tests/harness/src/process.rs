//! Starts child processes for tests, logs their output to files, and kills them by PID.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::LazyLock;
use std::time::Duration;

use crate::poll;

/// A program that runs until the test ends. Dropping it kills it and waits for it.
#[derive(Debug)]
pub struct Program {
    child: Child,
    log: PathBuf,
}

impl Program {
    /// Starts `command`, its output going to `log`.
    pub fn start(command: &mut Command, log: &Path) -> Self {
        let out = File::options().create(true).append(true).open(log).expect("open the log");
        let err = out.try_clone().expect("clone the log's handle");
        let child = command
            .stdin(Stdio::null())
            .stdout(out)
            .stderr(err)
            .spawn()
            .unwrap_or_else(|error| panic!("cannot start {command:?}: {error}"));
        Self { child, log: log.to_owned() }
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// All that it has printed so far.
    pub fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until it has printed `text`, and returns all that it has printed.
    pub fn wait_for(&self, text: &str) -> String {
        poll::text(text, || self.output())
    }

    /// Whether it still runs.
    pub fn runs(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Sends a signal by name, such as `TERM`.
    pub fn signal(&self, name: &str) {
        let status =
            Command::new("kill").arg(format!("-{name}")).arg(self.pid().to_string()).status();
        status.expect("run kill");
    }

    /// Waits for the end and returns the exit code, `None` if a signal ended it.
    pub fn wait(&mut self, limit: Duration) -> Option<i32> {
        let log = self.log.clone();
        poll::blocking("the program's end", limit, || match self.child.try_wait() {
            Ok(Some(status)) => Ok(status.code()),
            Ok(None) => Err(format!("still running; its log is {}", log.display())),
            Err(error) => Err(error.to_string()),
        })
    }

    /// Ends it with SIGKILL, as a crash would.
    pub fn kill(&mut self) {
        // A program that is gone already is what is wanted.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The folder of the built programs: where this test's own executable was built into.
fn build_folder() -> PathBuf {
    let own = std::env::current_exe().expect("the test's own path");
    // How deep a test lies below it depends on cargo's version.
    let folder = own.ancestors().find(|it| it.join(".cargo-lock").exists());
    folder.expect("a test lies below target/<profile>").to_owned()
}

/// The `kijabi` binary under test: the one that `KIJABI_BINARY` names, or else that of this tree,
/// which the first call brings up to date.
pub fn kijabi() -> PathBuf {
    static BUILT: LazyLock<PathBuf> = LazyLock::new(build_kijabi);
    let path = std::env::var_os("KIJABI_BINARY").map_or_else(|| BUILT.clone(), PathBuf::from);
    assert!(path.exists(), "{} is missing", path.display());
    path
}

/// Cargo does not build another package's program for a test.
fn build_kijabi() -> PathBuf {
    let directory = build_folder();
    let profile = directory.file_name().filter(|name| *name != "debug").unwrap_or("dev".as_ref());
    let mut cargo = Command::new(env!("CARGO"));
    // As in scripts/build.sh. After `cargo test` of the workspace, this has nothing to do.
    cargo.args(["build", "--locked", "--workspace", "--bin=kijabi", "--test=command_line"]);
    cargo.arg("--profile").arg(profile);
    cargo.arg("--target-dir").arg(directory.parent().expect("the target directory"));
    // Cargo sets these for a test. Build scripts that watch them, such as ring's, would run again.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|it| name.to_string_lossy().starts_with(it))
        {
            cargo.env_remove(name);
        }
    }
    succeed(cargo.current_dir(env!("CARGO_MANIFEST_DIR")).stderr(Stdio::inherit()));
    directory.join("kijabi")
}

/// Runs `command` to its end and returns its output.
pub fn run(command: &mut Command) -> Output {
    command.output().unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"))
}

/// Runs `command`, which must succeed, and returns what it printed.
pub fn succeed(command: &mut Command) -> String {
    let output = run(command);
    assert!(
        output.status.success(),
        "{command:?} failed: {}\n{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Where `scripts/clients.sh` keeps the clients.
pub fn clients_folder() -> PathBuf {
    if let Some(folder) = std::env::var_os("KIJABI_CLIENTS") {
        return folder.into();
    }
    let home = std::env::var_os("HOME").expect("HOME is set");
    Path::new(&home).join(".cache/kijabi/clients")
}
