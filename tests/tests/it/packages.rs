//! Release artifacts: runs `scripts/dist.sh` twice, and installs, upgrades and removes the Debian
//! package under a temporary root.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use kijabi_tests::process;

const NOTICE: &str = "usr/share/doc/kijabi/NOTICE";

/// Packs the program under test. A script stands for it, because without optimisation it is so large
/// that packing it would take longer than all the rest.
fn make_packages(folder: &Path, out: &Path) {
    let program = folder.join("program");
    write_script(&program, &format!("exec '{}' \"$@\"", process::kijabi().display()));
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/dist.sh");
    process::succeed(Command::new(script).arg(out).env("KIJABI_BINARY", program));
}

fn write_script(path: &Path, text: &str) {
    fs::write(path, format!("#!/bin/sh\n{text}\n")).expect("write a script");
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("make it executable");
}

fn file_ending(folder: &Path, ending: &str) -> PathBuf {
    let entries = fs::read_dir(folder).expect("the packages");
    let mut files = entries.map(|entry| entry.expect("an entry").path());
    let found = files.find(|file| file.display().to_string().ends_with(ending));
    found.unwrap_or_else(|| panic!("no {ending} in {}", folder.display()))
}

/// A root directory for dpkg, with a shell and a fake systemctl that records its calls.
struct Machine(PathBuf);

impl Machine {
    fn new(root: PathBuf) -> Self {
        for folder in
            ["bin", "run/systemd/system", "etc", "var/lib/dpkg/info", "var/lib/dpkg/updates"]
        {
            fs::create_dir_all(root.join(folder)).expect("make a folder");
        }
        fs::write(root.join("var/lib/dpkg/status"), "").expect("no package is installed");
        fs::copy("/bin/busybox", root.join("bin/busybox")).expect("Debian's busybox-static");
        process::succeed(Command::new("chroot").arg(&root).args([
            "/bin/busybox",
            "--install",
            "-s",
            "/bin",
        ]));
        write_script(&root.join("bin/systemctl"), "echo \"$@\" >>/asked");
        Self(root)
    }

    /// Runs dpkg and returns what systemd was asked meanwhile.
    fn dpkg(&self, arguments: &[&str]) -> Vec<String> {
        let root = format!("--root={}", self.0.display());
        // Containers are often set up to leave documentation out.
        let usual = [&root, "--log=/dev/null", "--force-depends", "--path-include=*"];
        process::succeed(Command::new("dpkg").args(usual).args(arguments));
        let asked = fs::read_to_string(self.0.join("asked")).unwrap_or_default();
        let _ = fs::remove_file(self.0.join("asked"));
        asked.lines().map(str::to_owned).collect()
    }

    fn has(&self, path: &str) -> bool {
        self.0.join(path).symlink_metadata().is_ok()
    }
}

#[test]
fn packages_are_the_same_twice_and_come_and_go_without_touching_a_cluster() {
    let folder = tempfile::tempdir().expect("a folder");
    let (first, second) = (folder.path().join("first"), folder.path().join("second"));
    make_packages(folder.path(), &first);
    make_packages(folder.path(), &second);
    let sums = |out: &Path| fs::read_to_string(out.join("SHA256SUMS")).expect("the checksums");
    assert_eq!(sums(&first), sums(&second));
    assert_eq!(sums(&first).lines().count(), 4);
    check_install_script(&first, &folder.path().join("prefix"));

    let machine = Machine::new(folder.path().join("machine"));
    let package = file_ending(&first, ".deb").display().to_string();
    assert_eq!(machine.dpkg(&["--install", &package]), ["daemon-reload"], "nothing starts yet");
    let completion = "usr/share/bash-completion/completions/kijabi";
    for path in [
        "usr/bin/kijabi",
        "usr/bin/kubectl-why",
        "usr/lib/systemd/system/kijabi.service",
        "usr/lib/systemd/system/kijabi-store.service",
        "usr/share/man/man1/kijabi-init.1.gz",
        "usr/share/zsh/vendor-completions/_kijabi",
        "usr/share/fish/vendor_completions.d/kijabi.fish",
        "usr/share/doc/kijabi/docs/guides/install.md",
        NOTICE,
        completion,
    ] {
        assert!(machine.has(path), "{path}");
    }
    check_unit(&machine.0.join("usr/lib/systemd/system/kijabi.service"), folder.path());
    assert_eq!(complete(&machine.0.join(completion), "ini"), "init");
    assert_eq!(
        complete(&machine.0.join(completion), "store --initial-cluster-s"),
        "--initial-cluster-state"
    );

    // As after `kijabi init`.
    let enabled = "etc/systemd/system/multi-user.target.wants/kijabi.service";
    let settings = "var/lib/kijabi/machine.yaml";
    for path in [enabled, settings] {
        let folder = machine.0.join(path);
        fs::create_dir_all(folder.parent().expect("a folder")).expect("make a folder");
    }
    symlink("/usr/lib/systemd/system/kijabi.service", machine.0.join(enabled)).expect("enable it");
    fs::write(machine.0.join(settings), "").expect("write settings");

    let upgrade = machine.dpkg(&["--install", &package]);
    let store = "try-restart --no-block kijabi-store.service";
    assert_eq!(upgrade, ["daemon-reload", "try-restart kijabi.service", store]);
    let removal = machine.dpkg(&["--remove", "kijabi"]);
    assert_eq!(removal, ["stop kijabi.service kijabi-store.service", "daemon-reload"]);
    assert!(!machine.has("usr/bin/kijabi") && machine.has(enabled), "it may be installed again");
    machine.dpkg(&["--purge", "kijabi"]);
    assert!(!machine.has(enabled) && machine.has(settings), "only reset removes a cluster's data");

    let image = file_ending(&first, ".oci.tar");
    let list = "mkdir i && tar -xf \"$1\" -C i && for blob in i/blobs/sha256/*; do tar -tzf $blob 2>&-; done; true";
    let mut tar = Command::new("sh");
    tar.args(["-c", list, "sh"]).arg(image).current_dir(folder.path());
    let files = process::succeed(&mut tar);
    for wanted in
        ["usr/bin/kijabi", "etc/ssl/certs/ca-certificates.crt", "usr/share/zoneinfo/UTC", NOTICE]
    {
        assert!(files.lines().any(|file| file == wanted), "{wanted}");
    }
}

/// The script installs the archive and passes its command on, but not an archive that is damaged.
fn check_install_script(out: &Path, prefix: &Path) {
    let archive = file_ending(out, ".tar.gz");
    let mut script = Command::new(out.join("install.sh"));
    script.arg(&archive).args(["join", "--help"]).env("KIJABI_PREFIX", prefix);
    assert!(process::succeed(&mut script).contains("--discovery-token"));
    assert!(prefix.join("share/man/man1/kijabi-init.1.gz").exists());
    assert!(prefix.join("share/doc/kijabi/NOTICE").exists());
    fs::write(&archive, "damaged").expect("damage the archive");
    let said = process::run(&mut script).stderr;
    assert!(String::from_utf8_lossy(&said).contains("does not match"));
}

/// Asks systemd about the unit, for a program that is there.
fn check_unit(unit: &Path, folder: &Path) {
    let text = fs::read_to_string(unit).expect("the unit");
    let copy = folder.join("kijabi.service");
    fs::write(&copy, text.replace("/usr/bin/kijabi", "/bin/true")).expect("copy the unit");
    let mut analyze = Command::new("systemd-analyze");
    let output = process::run(analyze.args(["verify", "--man=no"]).arg(&copy));
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && said.is_empty(), "{said}");
}

/// The bash completions of `kijabi WORDS`.
fn complete(script: &Path, words: &str) -> String {
    let press = "source \"$0\"; COMP_WORDS=(kijabi $1); COMP_CWORD=$((${#COMP_WORDS[@]} - 1)); \
                 _kijabi kijabi \"${COMP_WORDS[-1]}\" \"${COMP_WORDS[-2]}\"; echo \"${COMPREPLY[@]}\"";
    let mut bash = Command::new("bash");
    process::succeed(bash.args(["-c", press]).arg(script).arg(words)).trim().to_owned()
}
