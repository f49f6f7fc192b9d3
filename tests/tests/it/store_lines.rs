//! The log lines that scripts wait for are printed with etcd's wording and fields.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use kijabi_harness::authority::{Authority, Defect};
use kijabi_harness::member::{Kind, Member};
use kijabi_harness::ports::free_port;
use kijabi_harness::process::{self, Program, succeed};
use kijabi_harness::{clients, poll};
use serde_json::Value;

use crate::store_process::store;

const LIMIT: Duration = Duration::from_secs(60);

/// Waits for a line with this text (or this error) and these fields.
fn wait_for(program: &Program, text: &str, fields: &[&str]) {
    poll::blocking(&format!("the log says \"{text}\""), LIMIT, || {
        let output = program.output();
        let lines = output.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let mut said = lines.filter(|line| {
            let has = |field: &str| line[field].as_str().is_some_and(|said| said.contains(text));
            has("msg") || has("error")
        });
        let complete = |line: Value| fields.iter().all(|field| !line[*field].is_null());
        if said.any(complete) { Ok(()) } else { Err(output) }
    });
}

/// Of a member that is used: texts and fields.
const LINES: &[(&str, &[&str])] = &[
    ("starting an etcd server", &["name", "data-dir", "election-timeout", "initial-cluster"]),
    ("serving peer traffic", &["address"]),
    ("became leader at term", &[]),
    ("elected leader", &[]),
    ("added member", &["cluster-id", "local-member-id", "added-peer-id"]),
    ("published local member to cluster through raft", &["local-member-attributes"]),
    ("ready to serve client requests", &[]),
    ("now serving peer/client/metrics", &["local-member-id", "listen-client-urls"]),
    ("serving client traffic insecurely", &["address", "traffic"]),
    ("request stats", &["time spent"]),
    ("apply request took too long", &["took", "expected-duration"]),
    ("triggering snapshot", &["local-member-applied-index"]),
    ("saved snapshot", &["snapshot-index"]),
    ("compacted Raft logs", &["compact-index"]),
    ("finished scheduled compaction", &["compact-revision", "hash", "current-db-size-bytes"]),
    ("finished compaction hash check", &["number-of-hashes-checked"]),
    ("finished peer corruption check", &["number-of-peers-checked"]),
    ("finished defragmenting directory", &["current-db-size-bytes-diff", "took"]),
    ("successfully sent database snapshot to client", &["total-bytes", "took"]),
    ("message exceeded backend quota; raising alarm", &["quota-size-bytes", "error"]),
    ("serving /health false due to an alarm", &["alarm"]),
    ("prober detected unhealthy status", &["remote-peer-id", "error"]),
];

#[test]
#[ignore = "needs etcd"]
fn a_member_says_what_it_does_in_etcds_words() {
    let mut member = Member::start_with(
        Kind::Ours,
        &[
            "--warning-unary-request-duration=1ns",
            "--warning-apply-duration=1ns",
            "--snapshot-count=10",
            "--snapshot-catchup-entries=1",
            "--feature-gates=CompactHashCheck=true",
            "--compact-hash-check-time=200ms",
            "--corrupt-check-time=200ms",
            "--auto-compaction-mode=revision",
            "--auto-compaction-retention=1000000",
            "--quota-backend-bytes=100000",
        ],
    );
    let endpoint = member.url.clone();
    let etcdctl = |args: &[&str]| process::run(clients::etcdctl(&endpoint).args(args));
    for number in 0..20 {
        assert!(etcdctl(&["put", "k", &number.to_string()]).status.success());
    }
    assert!(etcdctl(&["compact", "10"]).status.success());
    assert!(etcdctl(&["defrag"]).status.success());
    let copy = member.dir.path().join("copy.db").display().to_string();
    assert!(etcdctl(&["snapshot", "save", &copy]).status.success());
    let full = "x".repeat(90_000);
    assert!(
        !etcdctl(&["put", "full", &full]).status.success() || {
            !etcdctl(&["put", "full", &full]).status.success()
        }
    );
    let health = format!("{endpoint}/health");
    assert!(succeed(Command::new("curl").args(["-s", &health])).contains("ALARM NOSPACE"));
    let add = ["member", "add", "b", "--learner", "--peer-urls=http://127.0.0.1:1"];
    assert!(etcdctl(&add).status.success());
    let program = member.program();
    for (text, fields) in LINES {
        wait_for(program, text, fields);
    }
    program.signal("TERM");
    assert_eq!(program.wait(LIMIT), Some(0));
    for text in ["received signal; shutting down", "closing etcd server", "closed etcd server"] {
        wait_for(program, text, &[]);
    }
}

#[test]
#[ignore = "needs etcd"]
fn a_costly_request_is_logged_with_its_client_and_without_values() {
    let flags = ["--warning-unary-request-duration=1ns", "--bcrypt-cost=4"];
    let mut member = Member::start_with(Kind::Ours, &flags);
    let endpoint = member.url.clone();
    for call in [
        "user add root:pw",
        "auth enable",
        "--user=root:pw put /a/1 hidden",
        "--user=root:pw get --prefix /a/",
    ] {
        succeed(clients::etcdctl(&endpoint).args(call.split(' ')));
    }
    let line: Value = poll::blocking("the range is logged", LIMIT, || {
        let output = member.program().output();
        let line = output.lines().find(|line| line.contains("KV/Range"));
        line.and_then(|line| serde_json::from_str(line).ok()).ok_or(output)
    });
    assert_eq!(line["request content"], r#"key:"/a/" range_end:"/a0""#);
    assert!(line["user"] == "root" && line["response count"] == 1, "{line}");
    assert!(line["remote"].as_str().unwrap().starts_with("127.") && line["raft time"].is_string());
    let output = member.program().output();
    assert!(output.contains("/a/1") && !output.contains("hidden"), "{output}");
    let metrics = succeed(Command::new("curl").args(["-s", &format!("{endpoint}/metrics")]));
    let puts =
        r#"etcd_server_apply_duration_seconds_count{op="Put",success="true",version="v3"} 1"#;
    assert!(metrics.lines().any(|line| line == puts), "{metrics}");
}

/// A member that is to be started: its certificate's common name, its address, a flag.
type Secure = (&'static str, &'static str, &'static str);

/// Starts members that trust each other's authority, in the network of the process `network` if that
/// is not this one's.
fn start_secure(
    dir: &Path,
    ca: &Authority,
    members: &[Secure],
    network: Option<u32>,
) -> Vec<Program> {
    let urls: Vec<String> = members
        .iter()
        .map(|(_, address, _)| format!("https://{address}:{}", free_port()))
        .collect();
    let named = urls.iter().enumerate().map(|(number, url)| format!("m{number}={url}"));
    let cluster = named.collect::<Vec<_>>().join(",");
    let start = |(number, (name, address, flag)): (usize, &Secure)| {
        let pair = ca.issue(name, number as u64 + 1, &[address], Defect::None);
        let client = format!("http://{address}:{}", free_port());
        let args = [
            format!("--name=m{number}"),
            format!("--data-dir={}", dir.join(format!("m{number}")).display()),
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={}", urls[number]),
            format!("--initial-advertise-peer-urls={}", urls[number]),
            format!("--initial-cluster={cluster}"),
            format!("--peer-cert-file={}", pair.cert.display()),
            format!("--peer-key-file={}", pair.key.display()),
            format!("--peer-trusted-ca-file={}", ca.file().display()),
            "--peer-client-cert-auth".to_owned(),
            (*flag).to_owned(),
        ];
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let mut command = store(&args);
        if let Some(pid) = network {
            let plain = command;
            command = Command::new("nsenter");
            command.arg(format!("--net=/proc/{pid}/ns/net")).arg(plain.get_program());
            command.args(plain.get_args());
            for (name, _) in plain.get_envs() {
                command.env_remove(name);
            }
        }
        Program::start(&mut command, &dir.join(format!("log{number}")))
    };
    members.iter().enumerate().map(start).collect()
}

/// A member whose certificate the others do not allow, and that does not allow theirs.
#[test]
fn members_say_whom_they_refuse_and_who_refuses_them() {
    const HERE: &str = "127.0.0.1";
    let dir = tempfile::tempdir().unwrap();
    let ca = Authority::new(dir.path(), "ca");
    let (right, wrong) = ("--peer-cert-allowed-cn=right", "--peer-cert-allowed-cn=wrong");
    let members = [("right", HERE, right), ("right", HERE, right), ("wrong", HERE, wrong)];
    let programs = start_secure(dir.path(), &ca, &members, None);
    for program in &programs[..2] {
        wait_for(program, "ready to serve client requests", &[]);
        wait_for(program, "peer became active", &["peer-id"]);
    }
    // Each refuses the certificate of the member that it connects to, and tells that member so.
    for program in [&programs[0], &programs[2]] {
        let rejected = &["remote-addr", "server-name"];
        wait_for(program, "remote error: tls: bad certificate", rejected);
        let unhealthy = &["remote-peer-id", "rtt"];
        wait_for(program, "client certificate authentication failed", unhealthy);
    }
}

/// Members whose certificates are for their own addresses, on a machine that would connect from
/// others.
#[test]
#[ignore = "needs root"]
fn members_come_from_the_addresses_that_they_advertise() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Authority::new(dir.path(), "ca");
    let members =
        |flag| [("a", "10.9.0.1", flag), ("b", "10.9.0.2", flag), ("c", "10.9.0.3", flag)];
    let addresses = "for last in 1 2 3; do ip address add 10.9.0.$last/32 dev lo; done";
    let network =
        format!("ip link set lo up && {addresses} && echo complete && exec sleep infinity");
    let mut unshare = Command::new("unshare");
    let network =
        Program::start(unshare.args(["--net", "sh", "-ec", &network]), &dir.path().join("network"));
    network.wait_for("complete");
    let start = |gate: &'static str| {
        let folder = dir.path().join(gate);
        std::fs::create_dir(&folder).unwrap();
        start_secure(&folder, &ca, &members(gate), Some(network.pid()))
    };
    let refused = start("--feature-gates=SetMemberLocalAddr=false");
    let fields = &["remote-addr", "ip-addresses", "dns-names"];
    wait_for(&refused[0], "x509: certificate is valid for 10.9.0.2, not 10.9.0.1", fields);
    drop(refused);
    for program in &start("--feature-gates=SetMemberLocalAddr=true") {
        wait_for(program, "setting member local address", &["LocalAddr"]);
        wait_for(program, "ready to serve client requests", &[]);
    }
}
