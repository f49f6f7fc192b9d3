//! `kijabi bench suite` and `bench diff`: reports, peers that fail, a store of somebody else, Ctrl-C.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use kijabi_harness::member::{Kind, Member};
use kijabi_harness::process::{self, Program, succeed};
use kijabi_harness::{clients, poll};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(120);

/// In a network of its own, with an address that can be an endpoint's.
fn suite(out: &Path, flags: &str) -> Command {
    // Without `src` it would be 127.0.0.1 while a node on the host has `route_localnet` on.
    let network = "ip link set lo up; ip address add 192.0.2.1 dev lo; \
                   ip route add default dev lo src 192.0.2.1";
    let mut command = Command::new("unshare");
    command.args(["--net", "sh", "-ec", &format!("{network}; exec \"$@\""), "sh"]);
    command
        .arg("nohup")
        .arg(process::kijabi())
        .args(["bench", "suite", "--out"])
        .arg(out)
        .args(flags.split(' '));
    command
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(directory).unwrap().map(|it| it.unwrap().path()).collect();
    paths.sort();
    paths
}

fn figure<'a>(results: &'a Value, section: &str, name: &str) -> &'a Value {
    let mut figures = results["figures"].as_array().unwrap().iter();
    let found = figures.find(|it| it["section"] == section && it["name"] == name);
    found.unwrap_or_else(|| panic!("no {name} in {section}: {results:#}"))
}

#[test]
#[ignore = "needs root, etcd 3.4"]
fn each_section_is_reported_and_a_peer_that_fails_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let (peers, out) = (directory.path().join("peers"), directory.path().join("out"));
    fs::create_dir(&peers).unwrap();
    for name in ["nginx", "coredns", "kube-apiserver", "kube-scheduler", "kube-controller-manager"]
    {
        fs::write(peers.join(name), "#!/bin/sh\necho '<b>no licence</b>' >&2; exit 3").unwrap();
        fs::set_permissions(peers.join(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
    let flags = "--json --rounds=1 --each=2s --members=1 --nodes=3 --applications=6 --clients=3";
    let flags = format!("{flags} --sections=store,cluster,lists,ingress,dns --load-size=1");
    let output = process::run(suite(&out, &flags).arg("--peers").arg(&peers));
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && log.contains("--clients has no effect"), "{log}");
    let results: Value = serde_json::from_slice(&output.stdout).unwrap();
    let (cluster, lists) = ("6 applications on 3 nodes", "eight lists of 10 objects of 40 kB");
    for (section, name, failed) in [
        ("store of 1", "1 client: puts a second", None),
        ("store of 1", "1,000 clients: gets a second", None),
        ("store of 1", "at 50 % of etcd's peak: p99 from a put to its event, ms", None),
        (cluster, "pods Ready a second", Some("Kubernetes")),
        (cluster, "update: CPU a pod, ms", Some("Kubernetes")),
        (cluster, "deletion: pods a second", Some("Kubernetes")),
        (lists, "custom, two pages: CPU a list, ms", Some("Kubernetes")),
        ("ingress", "requests a second", Some("nginx")),
        ("DNS", "queries a second", Some("coredns")),
    ] {
        let figure = figure(&results, section, name);
        assert!(figure["ours"]["values"][0].as_f64() > Some(0.0), "{figure}");
        assert_eq!(figure["peer"]["values"][0].is_number(), failed.is_none(), "{figure}");
        assert!(
            failed.is_none_or(|peer| log.contains(&format!("{section}: {peer} failed"))),
            "{log}"
        );
    }
    let [html, json] = &files(&out)[..] else { panic!("data is left: {:?}", files(&out)) };
    let page = fs::read_to_string(html).unwrap();
    assert!(
        page.contains("offered puts a second") && page.contains("&lt;b&gt;no licence"),
        "{page}"
    );
    assert!(!page.contains("<script") && !page.contains("src=") && !page.contains("href="));

    let diff = |after: &Path| {
        process::run(Command::new(process::kijabi()).args(["bench", "diff"]).args([json, after]))
    };
    assert!(String::from_utf8_lossy(&diff(json).stdout).contains("| too few rounds |"));
    assert!(
        String::from_utf8_lossy(&diff(html).stderr).contains("is not a result of `bench suite`")
    );
}

/// The section `loads` at its smallest.
fn loads(out: &Path, flags: &str) -> Command {
    let mut command = Command::new(process::kijabi());
    command.args(["bench", "suite", "--json", "--each=100ms", "--load-size=1", "--out"]).arg(out);
    command.args(flags.split(' '));
    command
}

#[test]
fn every_load_gets_the_right_responses_from_three_members() {
    let out = tempfile::tempdir().unwrap();
    // Without etcd and strace, which would triple the time.
    let results = succeed(loads(out.path(), "--sections=loads").env("PATH", ""));
    let results: Value = serde_json::from_str(&results).unwrap();
    for name in [
        "YCSB E: operations a second",
        "1 logins beside a quiet client: p99 of the quiet client, ms",
        "restore: CPU an operation, µs",
        "aged: list of 100: operations a second",
        "get beside a long apply: p99 of the quiet client, ms",
        "guarded transactions with a prev_kv watcher: the leader's time to apply one, µs",
        "500 watches on one stream: CPU as a factor of that with a tenth",
    ] {
        let figure = figure(&results, "loads at 1 % of their size on a store of 3", name);
        assert!(figure["ours"]["values"][0].as_f64() > Some(0.0), "{figure}");
    }
    assert!(results["problems"].to_string().contains("slow disk: not measured"), "{results}");
}

/// A program whose members run `script` first, and get this flag.
fn store_with(directory: &Path, script: &str, flag: &str) -> PathBuf {
    let program = directory.join("wrapped");
    let text = format!("#!/bin/sh\n{script}\nexec '{}' \"$@\" {flag}", process::kijabi().display());
    fs::write(&program, text).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    program
}

#[test]
fn a_run_fails_if_the_previous_release_is_faster_or_does_not_start() {
    for (flag, expected) in [
        ("--bcrypt-cost=4", "times worse than the previous release"),
        ("--unknown", "the previous release failed"),
    ] {
        let out = tempfile::tempdir().unwrap();
        let mut command = loads(out.path(), "--members=1 --loads");
        command.args(["logins beside", "--previous"]).arg(store_with(out.path(), "", flag));
        let output = process::run(&mut command);
        let results = String::from_utf8_lossy(&output.stdout);
        assert_eq!(output.status.code(), Some(1), "{results}");
        for text in [expected, "--loads 'logins beside'", " ms a sync"] {
            assert!(results.contains(text), "no {text:?} in {results}");
        }
    }
}

/// A program whose members first write 256 MiB into their data directory.
fn wasteful_store(directory: &Path) -> PathBuf {
    let script = r#"for word; do case $word in --data-dir=*) data=${word#*=}
        mkdir -m 700 "$data"; fallocate -l 256M "$data/waste" ;; esac; done"#;
    store_with(directory, script, "")
}

#[test]
fn a_run_fails_if_it_needs_more_disk_than_the_previous_release() {
    let out = tempfile::tempdir().unwrap();
    let mut command = loads(out.path(), "--sections=disk --members=1 --rounds=1 --program");
    command.arg(wasteful_store(out.path())).arg("--previous").arg(process::kijabi());
    let output = process::run(&mut command);
    let results: Value = serde_json::from_slice(&output.stdout).unwrap();
    let (section, name) =
        ("disk under churn of 800 keys on a store of 1", "peak of a member's data directory, MiB");
    let peaks =
        ["ours", "peer"].map(|it| figure(&results, section, name)[it]["values"][0].as_f64());
    assert!((180.0..330.0).contains(&(peaks[0].unwrap() - peaks[1].unwrap())), "{peaks:?}");
    let problems = results["problems"].to_string();
    assert!(problems.contains(&format!("{section}: {name}: ")), "{problems}");
    assert_eq!(output.status.code(), Some(1));
    if !problems.contains("no block device") {
        let written =
            figure(&results, section, "bytes to the device for an update on a member, kB");
        assert!(written["ours"]["values"][0].as_f64() > Some(1.0), "{written}");
    }
}

#[test]
#[ignore = "needs etcd"]
fn a_load_that_fails_is_ranked_first_and_the_others_go_on() {
    let out = tempfile::tempdir().unwrap();
    let (program, report) =
        (store_with(out.path(), "", "--max-txn-ops=1"), out.path().join("report.md"));
    let mut command = loads(out.path(), "--members=1 --loads=delete --loads=MB");
    let output = process::run(command.arg("--program").arg(program).arg("--markdown").arg(&report));
    assert_eq!(output.status.code(), Some(1));
    let report = fs::read_to_string(report).unwrap();
    let ranking = "|---|\n| delete 10 keys |  |  |  |  | failed |\n";
    // A debug build ranks only failures.
    let next = if report.contains("a debug build") { "\n" } else { "| put of 1 MB | " };
    let ranking = format!("{ranking}{next}");
    assert!(report.contains("| put of 1 MB: operations a second | "), "{report}");
    assert!(report.contains(&ranking) && report.contains("too many operations"), "{report}");
}

#[test]
#[ignore = "needs root, etcd 3.4"]
fn a_store_of_somebody_else_keeps_its_keys_and_gets_no_others_also_after_ctrl_c() {
    let (member, directory) = (Member::start(Kind::Debians), tempfile::tempdir().unwrap());
    let endpoints = format!("--endpoints={}", member.url);
    let etcdctl = |line: &str| succeed(clients::etcdctl(&member.url).args(line.split(' ')));
    for key in ["00000001", "/kijabi-bench/other/00000001", "ready"] {
        etcdctl(&format!("put {key} theirs"));
    }
    let before = etcdctl("get --prefix ");
    let suite = |each: &str| {
        let mut command = Command::new(process::kijabi());
        command
            .args(["bench", "suite", "--rounds=1", each, &endpoints, "--out"])
            .arg(directory.path());
        command
    };
    assert!(succeed(&mut suite("--each=1500ms")).contains("| 1,000 watchers: events a second | "));
    assert_eq!(etcdctl("get --prefix "), before);

    let mut running = Program::start(&mut suite("--each=10m"), &directory.path().join("log"));
    poll::blocking("its keys", LIMIT, || {
        (etcdctl("get --prefix --keys-only ").lines().count() > 6)
            .then_some(())
            .ok_or_else(|| "none yet".to_owned())
    });
    running.signal("INT");
    assert_eq!(running.wait(LIMIT), Some(1), "{}", running.output());
    assert_eq!(etcdctl("get --prefix "), before);
}

#[test]
#[ignore = "needs root, etcd 3.4"]
fn ctrl_c_leaves_no_process_and_no_data() {
    let directory = tempfile::tempdir().unwrap();
    for (section, processes) in
        [("store --members=3", 3), ("loads", 3), ("cluster --kubernetes-rounds=0", 2)]
    {
        let out = directory.path().join("out");
        let mut command = suite(&out, &format!("--each=10m --sections={section}"));
        let mut running = Program::start(&mut command, &directory.path().join("log"));
        let children = poll::blocking("the servers", LIMIT, || {
            let found =
                process::run(Command::new("pgrep").args(["-P", &running.pid().to_string()]));
            let pids = String::from_utf8(found.stdout).unwrap();
            if pids.lines().count() == processes { Ok(pids) } else { Err(running.output()) }
        });
        // Under nohup only the second signal ends it.
        running.signal("HUP");
        poll::always("the run", Duration::from_millis(500), || {
            if running.runs() { Ok(()) } else { Err(running.output()) }
        });
        running.signal("INT");
        assert_eq!(running.wait(LIMIT), Some(1), "{}", running.output());
        assert!(children.lines().all(|pid| !Path::new("/proc").join(pid).exists()), "{section}");
        assert_eq!(files(&out), [] as [PathBuf; 0], "{section}");
    }
}
