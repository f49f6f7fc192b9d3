//! The built program's command line. Because of this file, `cargo test` builds the program.

use std::process::Command;

const KIJABI: &str = env!("CARGO_BIN_EXE_kijabi");

fn refusal(command: &mut Command) -> String {
    let output = command.output().expect("run the program");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn the_version_names_the_commit() {
    let output = Command::new(KIJABI).arg("--version").output().unwrap();
    let expected = format!("kijabi {} ({})\n", env!("CARGO_PKG_VERSION"), kijabi_commit::short!());
    assert_eq!(String::from_utf8_lossy(&output.stdout), expected);
}

#[test]
fn an_unknown_log_level_is_refused() {
    let data = tempfile::tempdir().unwrap();
    let mut command = Command::new(KIJABI);
    command.env("KIJABI_LOG", "verbose").args(["down", "--data-dir"]).arg(data.path());
    let said = refusal(&mut command);
    assert!(said.contains("unknown log level \"verbose\""), "{said}");
}

#[test]
fn up_names_the_missing_privileges_and_creates_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let mut command = Command::new("timeout");
    command.arg("60");
    let missing = if rustix::process::geteuid().is_root() {
        command.args(["setpriv", "--inh-caps=-all", "--bounding-set=-sys_admin,-net_admin"]);
        "missing: CAP_SYS_ADMIN, CAP_NET_ADMIN"
    } else {
        "missing: root"
    };
    command.args([KIJABI, "up", "--bind-address=127.0.0.1", "--secure-port=0", "--kubelet-port=0"]);
    let said = refusal(command.arg("--data-dir").arg(&data));
    assert!(said.contains(missing) && said.contains("--hollow"), "{said}");
    assert!(!data.exists());
}
