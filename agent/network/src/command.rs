//! Finds and runs system programs. Service managers and cron set a PATH without the sbin
//! directories, which hold `runc`, `nft` and `ip`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use rustix::fs::{Access, access};
use tokio::process::Command;

use crate::Error;

/// Searched after PATH.
const SYSTEM_DIRS: [&str; 4] = ["/usr/local/sbin", "/usr/sbin", "/sbin", "/usr/bin"];
/// Time for a program that only lists something or makes one change.
const OUTPUT_WAIT_MAX: Duration = Duration::from_secs(30);

fn path() -> OsString {
    let own = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&own).chain(SYSTEM_DIRS.map(PathBuf::from));
    std::env::join_paths(dirs).unwrap_or(own)
}

/// Where a program is, if it is installed.
pub fn find(program: &str) -> Option<PathBuf> {
    let is_executable = |file: &PathBuf| file.is_file() && access(file, Access::EXEC_OK).is_ok();
    std::env::split_paths(&path()).map(|folder| folder.join(program)).find(is_executable)
}

/// A command whose PATH includes the system directories.
pub fn command(program: &str) -> Command {
    // Given a bare name and another PATH, the standard library forks instead of using `posix_spawn`.
    // A fork takes time in proportion to this process's memory.
    let mut command = Command::new(find(program).unwrap_or_else(|| program.into()));
    command.arg0(program);
    command.env("PATH", path());
    command
}

/// Runs a program with `input` on stdin. The error includes its output.
pub async fn with_input(
    program: &'static str,
    arguments: &[&str],
    input: &str,
) -> Result<(), Error> {
    let mut command = command(program);
    command.args(arguments);
    feed(command, &format!("{program} {}", arguments.join(" ")), input).await.map(drop)
}

/// Runs a program that ends soon, and returns its output.
pub(crate) async fn output(program: &str, arguments: &[&str]) -> Result<String, Error> {
    let (mut command, name) = (command(program), format!("{program} {}", arguments.join(" ")));
    command.args(arguments);
    let outcome = tokio::time::timeout(OUTPUT_WAIT_MAX, feed(command, &name, "")).await;
    outcome
        .unwrap_or_else(|_| Err(Error::Command { command: name, reason: "timed out".to_owned() }))
}

/// Runs a command that reads `input`, and returns its output. Errors call it `name`.
pub(crate) async fn feed(mut command: Command, name: &str, input: &str) -> Result<String, Error> {
    use tokio::io::AsyncWriteExt as _;

    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let program = name.split(' ').next().unwrap_or_default();
    let mut child = command.spawn().map_err(Error::file(program))?;
    let mut stdin = child.stdin.take().expect("stdin was asked for above");
    // If the program stops reading, its exit status explains why.
    let writing = async move { drop(stdin.write_all(input.as_bytes()).await) };
    let ((), output) = tokio::join!(writing, child.wait_with_output());
    let output = output.map_err(Error::file(program))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        return Ok(text(&output.stdout));
    }
    let reason = text(if output.stderr.is_empty() { &output.stdout } else { &output.stderr });
    Err(Error::Command { command: name.to_owned(), reason })
}

/// Checks that a program is installed.
pub fn require(program: &'static str, hint: &'static str) -> Result<(), Error> {
    find(program).map(drop).ok_or(Error::Missing { program, hint })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_started_by_its_full_path() {
        assert!(PathBuf::from(command("sh").as_std().get_program()).is_absolute());
    }

    #[test]
    fn a_missing_program_is_named_with_how_to_get_it() {
        assert!(require("sh", "").is_ok());
        let error = require("no-such-program", "apt-get install it").unwrap_err();
        assert_eq!(error.to_string(), "no-such-program is not installed: apt-get install it");
    }
}
