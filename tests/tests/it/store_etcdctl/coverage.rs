//! Checks that every etcdctl subcommand is tested, so a new subcommand fails this test.

use std::path::Path;

use kijabi_harness::process::succeed;

use super::calls::{CALLS, NEWER};
use super::program;

/// Commands that are not among the calls compared, and the file that runs them.
const ELSEWHERE: &[(&str, &str)] = &[
    ("check datascale", "tests/it/store_etcdctl/checks.rs"),
    ("check perf", "tests/it/store_etcdctl/checks.rs"),
    ("elect", "tests/it/store_etcdctl/mod.rs"),
    ("lease keep-alive", "tests/it/store_etcdctl/mod.rs"),
    ("make-mirror", "tests/it/store_etcdctl/mod.rs"),
    ("watch", "tests/it/store_etcdctl/mod.rs"),
    ("member add", "../store/server/tests/it/membership_etcdctl.rs"),
    ("member promote", "../store/server/tests/it/membership_etcdctl.rs"),
    ("member remove", "../store/server/tests/it/membership_etcdctl.rs"),
    ("member update", "../store/server/tests/it/membership_etcdctl.rs"),
    ("move-leader", "../store/server/tests/it/membership_etcdctl.rs"),
    ("snapshot restore", "tests/it/store_backup.rs"),
    ("snapshot save", "tests/it/store_backup.rs"),
    ("snapshot status", "tests/it/store_backup.rs"),
];

/// Commands that talk to no member.
const ALONE: &[&str] = &[
    "completion",
    "completion bash",
    "completion fish",
    "completion powershell",
    "completion zsh",
    "migrate",
];

/// The commands in etcdctl's help.
fn commands() -> Vec<String> {
    let help = succeed(program().arg("--help"));
    let lines = help.lines().skip_while(|line| *line != "COMMANDS:").skip(1);
    let lines = lines.skip_while(|line| line.is_empty()).take_while(|line| !line.is_empty());
    lines.map(|line| line.trim().split('\t').next().unwrap_or_default().trim().to_owned()).collect()
}

#[test]
#[ignore = "needs etcd 3.4"]
fn every_command_of_etcdctl_is_tried() {
    let commands = commands();
    assert!(commands.len() > 40, "{commands:?}");
    let mut missing = Vec::new();
    for command in &commands {
        let begins = |arguments: &str| {
            let words = arguments.split(' ').skip_while(|word| word.starts_with("--user"));
            let words: Vec<&str> = words.collect();
            let command: Vec<&str> = command.split(' ').collect();
            words.starts_with(&command)
        };
        let compared = CALLS.iter().chain(NEWER).any(|call| begins(call.arguments));
        let elsewhere = ELSEWHERE.iter().find(|(name, _)| name == command);
        let elsewhere = elsewhere.is_some_and(|(name, file)| {
            let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(file);
            let text = std::fs::read_to_string(&file).unwrap();
            // As one string, or as the words of a list.
            text.contains(name) || text.contains(&name.replace(' ', "\", \""))
        });
        if !compared && !elsewhere && !ALONE.contains(&command.as_str()) {
            missing.push(command);
        }
    }
    assert!(missing.is_empty(), "never tried: {missing:?}");
}
