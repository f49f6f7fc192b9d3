//! `store --standby-of` and `standby`, as their user meets them.
#![allow(clippy::unwrap_used, reason = "a test may")]

use std::process::Command;

use kijabi_harness::member::{Kind, Member};
use kijabi_harness::poll;
use serde_json::Value;

const PROGRAM: &str = env!("CARGO_BIN_EXE_kijabi-store");

fn command(line: &str) -> Command {
    let mut command = Command::new(PROGRAM);
    command.env_clear().args(line.split_whitespace());
    command
}

/// A member, with the commands that ask it.
struct Store(Member);

impl Store {
    fn start(flags: &str) -> Self {
        let flags: Vec<&str> = flags.split_whitespace().collect();
        Self(Member::start_with(Kind::Line(&[PROGRAM, "store"]), &flags))
    }

    fn standby_of(source: &Self) -> Self {
        source.eventually("kv put colour blue");
        let standby = Self::start(&format!("--standby-of={}", source.0.url));
        standby.eventually("standby status");
        standby
    }

    /// Standard output, or after exit code 1 both outputs.
    fn run(&self, line: &str) -> Result<String, String> {
        let output = command(&format!("{line} --endpoints={}", self.0.url)).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        match output.status.code() {
            Some(0) => Ok(text),
            Some(1) => Err(text + &String::from_utf8_lossy(&output.stderr)),
            _ => panic!("{line}: {output:?}"),
        }
    }

    fn eventually(&self, line: &str) {
        poll::blocking(line, poll::TIMEOUT, || self.run(line));
    }

    fn refuses(&self, line: &str, expected: &str) {
        let said = self.run(line).unwrap_err();
        assert!(said.contains(expected), "{line}: {said}");
    }
}

#[test]
fn a_planned_move() {
    let source = Store::start("");
    let standby = Store::standby_of(&source);
    let status: Value =
        serde_json::from_str(&standby.run("standby status -wjson").unwrap()).unwrap();
    assert_eq!((&status["state"], &status["verified_revision"]), (&"following".into(), &2.into()));
    source.refuses("standby promote", "is no standby");
    standby.refuses("standby promote --abort", "no promotion is in progress");
    standby.refuses("standby promote --force", "the source is not lost");
    assert!(standby.run("standby promote").unwrap().contains("promoted at revision 2"));
    assert_eq!(standby.run("kv get colour").unwrap(), "colour\nblue\n");
    standby.refuses("standby status", "it has been promoted");
    standby.refuses("standby promote --abort", "cannot be aborted");

    source.refuses("standby status", "state     fenced");
    source.refuses("kv put colour red", "learner");
    source.refuses("standby promote --abort", "is a fenced source");
    drop(standby);
    source.run("standby promote --abort --force").unwrap();
    source.run("kv put colour red").unwrap();
}

#[test]
fn a_lost_source() {
    let standby = Store::standby_of(&Store::start(""));
    standby.refuses("standby promote", "use --force");
    let said = standby.run("standby promote --force").unwrap();
    assert!(said.contains("may be missing: writes after revision 2"), "{said}");
    let found: Value = serde_json::from_str(&standby.run("kv get colour -wjson").unwrap()).unwrap();
    assert!(found["header"]["revision"].as_i64() > Some(1_000_000_000), "{found}");
    assert_eq!(found["kvs"][0]["mod_revision"], 2);
}
