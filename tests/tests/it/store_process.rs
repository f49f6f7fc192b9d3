//! The store as a process: its flags, environment, configuration file, exit codes, log and TLS, as
//! scripts around etcd and kubeadm use them.

use std::fs;
use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Duration;

use kijabi_harness::authority::{Authority, CertFiles, Defect};
use kijabi_harness::member::{Kind, READY};
use kijabi_harness::ports::{free_port, free_url};
use kijabi_harness::process::{self, Program, succeed};
use kijabi_harness::{clients, poll};
use serde_json::Value;

const START_LIMIT: Duration = Duration::from_secs(60);

/// `kijabi store` with these arguments and no `ETCD_*` of whoever runs the tests.
pub(crate) fn store(args: &[&str]) -> Command {
    let mut command = Kind::Ours.command();
    command.args(args);
    command
}

fn errors(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// E25: whoever gives settings that cannot work is told why in one line, and the exit code is 2.
#[test]
fn wrong_settings_are_one_line_and_exit_code_2() {
    let dir = tempfile::tempdir().unwrap();
    let taken = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let taken = format!("http://{}", taken.local_addr().unwrap());
    let (data, free) = (dir.path().join("data"), free_url());
    let data = format!("--data-dir={}", data.display());
    let client = format!("--listen-client-urls={free}");
    let advertised = format!("--advertise-client-urls={free}");
    let peer = free_url();
    let base = [
        data.as_str(),
        "--name=a",
        &client,
        &advertised,
        &format!("--listen-peer-urls={peer}"),
        &format!("--initial-advertise-peer-urls={peer}"),
    ];
    for (args, expected) in [
        (vec!["--nonsense".to_owned()], "flag provided but not defined: -nonsense"),
        (vec!["--auto-compaction-retention=-1".into()], "error parsing CompactionRetention"),
        (
            vec!["--initial-cluster-state=other".into()],
            "invalid value \"other\" for flag -initial-cluster-state",
        ),
        (
            vec![format!("--initial-cluster=a={peer},a=http://127.0.0.1:1")],
            "missing from --initial-advertise-peer-urls",
        ),
        (vec![format!("--initial-cluster=a={peer},b={peer}")], "has duplicate url"),
        (vec![format!("--initial-cluster=b={peer}")], "couldn't find local name \"a\""),
        (vec![format!("--listen-client-urls={taken}")], "address already in use"),
        (vec![format!("--listen-peer-urls={taken}")], "address already in use"),
        (
            vec!["--log-outputs=/nonexistent/folder/log".into()],
            "/nonexistent/folder/log: No such file",
        ),
        (vec!["--config-file=/nonexistent".into()], "no such file or directory"),
        (
            vec![format!("--listen-client-urls={}", free.replace("http", "https"))],
            "TLS key/cert (--cert-file, --key-file) must be provided",
        ),
    ] {
        let args: Vec<&str> = base.iter().copied().chain(args.iter().map(String::as_str)).collect();
        let output = process::run(&mut store(&args));
        let said = errors(&output);
        assert_eq!(output.status.code(), Some(2), "{args:?}: {said}");
        let last = said.lines().next_back().unwrap_or_default();
        assert!(last.contains(expected), "{args:?}: {said}");
    }
    let conflict = process::run(store(&["--name=a"]).env("ETCD_NAME", "b"));
    assert_eq!(conflict.status.code(), Some(2));
    assert!(errors(&conflict).starts_with("conflicting environment variable \"ETCD_NAME\""));
    let version = succeed(&mut store(&["--version"]));
    assert!(version.starts_with("etcd Version: 3.7."), "{version}");
    assert!(succeed(&mut store(&["-h"])).contains("--listen-client-urls"));
}

/// The flags that kubeadm starts etcd with; then etcdctl with TLS, the probes, and the log.
#[test]
#[ignore = "needs etcd"]
fn kubeadm_and_etcdctl_find_what_they_expect() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Authority::new(dir.path(), "ca");
    let issue = |name, serial| ca.issue(name, serial, &["127.0.0.1"], Defect::None);
    let for_clients = issue("server", 1);
    let for_peers = issue("peer", 2);
    let of_client = issue("client", 3);
    let (client, peer, metrics) = (free_port(), free_port(), free_port());
    let (client, peer) =
        (format!("https://127.0.0.1:{client}"), format!("https://127.0.0.1:{peer}"));
    let notify = dir.path().join("notify");
    let systemd = UnixDatagram::bind(&notify).unwrap();
    systemd.set_read_timeout(Some(START_LIMIT)).unwrap();
    let args = [
        "--name=node1".to_owned(),
        "--feature-gates=InitialCorruptCheck=true".into(),
        format!("--listen-client-urls={client}"),
        format!("--advertise-client-urls={client}"),
        format!("--listen-peer-urls={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--data-dir={}", dir.path().join("data").display()),
        format!("--cert-file={}", for_clients.cert.display()),
        format!("--key-file={}", for_clients.key.display()),
        format!("--trusted-ca-file={}", ca.file().display()),
        "--client-cert-auth=true".into(),
        format!("--peer-cert-file={}", for_peers.cert.display()),
        format!("--peer-key-file={}", for_peers.key.display()),
        format!("--peer-trusted-ca-file={}", ca.file().display()),
        "--peer-client-cert-auth=true".into(),
        "--snapshot-count=10000".into(),
        format!("--listen-metrics-urls=http://127.0.0.1:{metrics}"),
        "--watch-progress-notify-interval=5s".into(),
        format!("--initial-cluster=node1={peer}"),
    ];
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let mut command = store(&args);
    let program = Program::start(command.env("NOTIFY_SOCKET", &notify), &dir.path().join("log"));
    program.wait_for(READY);
    let mut told = [0; 16];
    let length = systemd.recv(&mut told).unwrap();
    assert_eq!(&told[..length], b"READY=1");

    let etcdctl = |pair: Option<&CertFiles>, args: &[&str]| {
        let mut command = clients::etcdctl(&client);
        command.args(["--dial-timeout=5s", "--cacert"]).arg(ca.file());
        if let Some(pair) = pair {
            command.arg("--cert").arg(&pair.cert).arg("--key").arg(&pair.key);
        }
        process::run(command.args(args))
    };
    assert!(etcdctl(Some(&of_client), &["put", "k", "v"]).status.success());
    let got = etcdctl(Some(&of_client), &["get", "k", "--print-value-only"]);
    assert_eq!(String::from_utf8_lossy(&got.stdout), "v\n", "{}", errors(&got));
    assert!(!etcdctl(None, &["get", "k"]).status.success(), "without a certificate");
    for path in ["/livez", "/readyz"] {
        let url = format!("http://127.0.0.1:{metrics}{path}");
        assert_eq!(succeed(Command::new("curl").args(["-sf", &url])), "ok\n");
    }

    for line in program.output().lines() {
        let line: Value =
            serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
        for field in ["level", "ts", "caller", "msg"] {
            assert!(line[field].is_string(), "{line}");
        }
    }
}

/// A configuration file and nothing else; the log in two files, in columns.
#[test]
#[ignore = "needs etcd"]
fn a_configuration_file_is_enough() {
    let dir = tempfile::tempdir().unwrap();
    let (client, peer) = (free_port(), free_port());
    let logs = [dir.path().join("a.log"), dir.path().join("b.log")];
    let text = format!(
        "name: from-file\ndata-dir: {}\nlisten-client-urls: http://127.0.0.1:{client}\n\
         advertise-client-urls: http://127.0.0.1:{client}\nlisten-peer-urls: http://127.0.0.1:{peer}\n\
         initial-advertise-peer-urls: http://127.0.0.1:{peer}\n\
         initial-cluster: from-file=http://127.0.0.1:{peer}\n\
         log-format: console\nlog-outputs: [{}, {}]\n",
        dir.path().join("data").display(),
        logs[0].display(),
        logs[1].display(),
    );
    let file = dir.path().join("etcd.yaml");
    fs::write(&file, text).unwrap();
    let mut command = store(&[]);
    command.env("ETCD_CONFIG_FILE", &file).env("ETCD_NAME", "ignored");
    let mut program = Program::start(&mut command, &dir.path().join("out"));
    let read = |path: &PathBuf| fs::read_to_string(path).unwrap_or_default();
    poll::text(READY, || read(&logs[0]));
    let output =
        process::run(clients::etcdctl(&format!("127.0.0.1:{client}")).args(["member", "list"]));
    assert!(String::from_utf8_lossy(&output.stdout).contains("from-file"), "{}", errors(&output));
    program.signal("TERM");
    assert_eq!(program.wait(START_LIMIT), Some(0));
    assert_eq!(read(&logs[0]), read(&logs[1]));
    assert!(read(&logs[0]).lines().all(|line| line.split('\t').count() >= 4));
    assert_eq!(program.output(), "");
}

/// Nothing but `ETCD_*`, as systemd units and containers start etcd.
#[test]
#[ignore = "needs etcd"]
fn the_environment_is_enough() {
    let dir = tempfile::tempdir().unwrap();
    let client = free_url();
    let peer = free_url();
    let mut command = store(&[]);
    command
        .env("ETCD_NAME", "from-environment")
        .env("ETCD_DATA_DIR", dir.path().join("data"))
        .env("ETCD_LISTEN_CLIENT_URLS", &client)
        .env("ETCD_ADVERTISE_CLIENT_URLS", &client)
        .env("ETCD_LISTEN_PEER_URLS", &peer)
        .env("ETCD_INITIAL_ADVERTISE_PEER_URLS", &peer)
        .env("ETCD_INITIAL_CLUSTER", format!("from-environment={peer}"))
        .env("ETCD_MAX_TXN_OPS", "2")
        .env("ETCD_NOT_A_FLAG", "x");
    let mut program = Program::start(&mut command, &dir.path().join("log"));
    program.wait_for(READY);
    let list = process::run(clients::etcdctl(&client).args(["member", "list"]));
    let list = String::from_utf8_lossy(&list.stdout).into_owned();
    assert!(list.contains(&format!("started, from-environment, {peer}, {client}")), "{list}");
    let body = r#"{"success":[{"request_put":{"key":"YQ=="}},{"request_put":{"key":"Yg=="}},
                   {"request_put":{"key":"Yw=="}}]}"#;
    let url = format!("{client}/v3/kv/txn");
    let answer = succeed(Command::new("curl").args(["-s", "-d", body, &url]));
    assert!(answer.contains("too many operations in txn request"), "{answer}");
    let unknown = "unrecognized environment variable";
    assert!(program.output().contains(unknown), "{}", program.output());
    program.signal("TERM");
    assert_eq!(program.wait(START_LIMIT), Some(0));
}
