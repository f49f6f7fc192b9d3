//! `kijabi demo`: it passes, it can fail, and it leaves nothing.

use std::process::Command;
use std::time::Duration;

use kijabi_harness::poll;
use kijabi_harness::process::{self, Program};
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(600);

struct Tour {
    program: Program,
    directory: TempDir,
}

impl Tour {
    /// Without other programs, and with variables that are meant for another cluster.
    fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut command = Command::new(process::kijabi());
        command.arg("demo").env("PATH", "").env("TMPDIR", directory.path());
        command.env("ETCDCTL_CACERT", "/missing").env("KUBECONFIG", "/missing");
        Self { program: Program::start(&mut command, &directory.path().join("log")), directory }
    }

    /// The rest of the line that has `text`.
    fn says(&mut self, text: &str) -> String {
        poll::blocking(text, LIMIT, || {
            let output = self.program.output();
            assert!(self.program.runs(), "{output}");
            let rest = output.split_once(text).and_then(|it| it.1.split_once('\n'));
            rest.map(|it| it.0.to_owned()).ok_or_else(|| output.clone())
        })
    }

    /// Its processes have its directory in their environment.
    fn wait_for_its_processes(&self) {
        let mut grep = Command::new("sh");
        grep.args(["-c", "grep -lsF \"$0\" /proc/[0-9]*/environ"]).arg(self.directory.path());
        poll::blocking("the end of its processes", Duration::from_secs(60), || {
            let found = String::from_utf8(process::run(&mut grep).stdout).unwrap();
            if found.is_empty() { Ok(()) } else { Err(found) }
        });
    }

    fn ends(mut self, code: i32, text: &str) {
        let (ended, output) = (self.program.wait(LIMIT), self.program.output());
        assert!(ended == Some(code) && output.contains(text), "{ended:?}: {output}");
        self.wait_for_its_processes();
        assert_eq!(self.directory.path().read_dir().unwrap().count(), 1, "only the log stays");
    }
}

#[test]
fn three_masters_lose_their_leader_and_no_write() {
    Tour::start().ends(0, "All checks passed");
}

#[test]
#[ignore = "another tour: make prove"]
fn a_lost_write_fails_it() {
    let mut tour = Tour::start();
    let endpoints = format!("--endpoints={}", tour.says("ETCDCTL_ENDPOINTS="));
    tour.says("keys a second");
    tour.program.signal("STOP");
    poll::blocking("a deletion", LIMIT, || {
        let arguments = ["kv", "del", "--prefix", "/orders/", &endpoints];
        let done = process::run(Command::new(process::kijabi()).args(arguments));
        if done.status.success() { Ok(()) } else { Err(format!("{done:?}")) }
    });
    tour.program.signal("CONT");
    tour.ends(1, "acknowledged writes are missing");
}

#[test]
#[ignore = "another tour: make prove"]
fn a_master_that_ends_fails_it() {
    let mut tour = Tour::start();
    tour.says("4. A typing error");
    tour.program.signal("STOP");
    let master = format!("demo-master m1 .* {}/", tour.directory.path().display());
    assert!(process::run(Command::new("pkill").args(["-KILL", "-f", &master])).status.success());
    tour.program.signal("CONT");
    tour.ends(1, "m1 ended");
}

#[test]
#[ignore = "two more tours: make prove"]
fn no_signal_leaves_a_process() {
    let mut tour = Tour::start();
    tour.says("kijabi bench");
    tour.program.signal("INT");
    tour.ends(1, "interrupted");

    let mut tour = Tour::start();
    tour.says("keys a second");
    tour.program.kill();
    tour.wait_for_its_processes();
}
