//! `etcd gateway` and `etcd grpc-proxy` as processes, with stock clients.

use std::os::unix::fs::symlink;
use std::process::Command;
use std::time::Duration;

use etcd_client::{Client, ConnectOptions, GetOptions, PutOptions, WatchOptions, WatchStream};
use kijabi_harness::authority::{Authority, Defect, LOCAL_HOSTS};
use kijabi_harness::faults::{Cluster, ClusterProgram};
use kijabi_harness::member::{Kind, Member};
use kijabi_harness::ports::free_port;
use kijabi_harness::process::{Program, kijabi, run, succeed};
use kijabi_harness::request::{self, cancel, progress};
use kijabi_harness::{clients, poll, web};
use kijabi_proto::etcdserverpb as pb;
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(30);

/// A proxy that runs until it is dropped.
pub(crate) struct Proxy {
    program: Program,
    folder: TempDir,
    address: String,
}

impl Proxy {
    /// Starts one on a port of its own. `kind` is `gateway` or `grpc-proxy`.
    pub(crate) fn start(kind: &str, endpoints: &str, flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut command = Command::new(kijabi());
        command.args([
            "store",
            kind,
            "start",
            "--listen-addr=127.0.0.1:0",
            "--endpoints",
            endpoints,
        ]);
        if kind == "grpc-proxy" {
            command.arg("--data-dir").arg(folder.path().join("data"));
        }
        let program = Program::start(command.args(flags), &folder.path().join("log"));
        let address = poll::blocking("the proxy listens", LIMIT, || {
            let output = program.output();
            let started = ["started gRPC proxy", "ready to proxy client requests"];
            let line = output.lines().find(|line| started.iter().any(|text| line.contains(text)));
            let address = line.and_then(|line| line.split("\"address\":\"").nth(1));
            let address = address.and_then(|rest| rest.split('"').next());
            address.map(str::to_owned).ok_or(output)
        });
        Self { program, folder, address }
    }

    /// Where it listens.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    async fn client(&self) -> Client {
        Client::connect([&self.address], None).await.unwrap()
    }

    pub(crate) async fn grpc(&self) -> kijabi_faults::client::Client {
        clients::grpc(&format!("http://{}", self.address)).await
    }

    /// Waits until a metric of the proxy has a value.
    async fn shows(&self, metric: &str, value: u64) {
        let line = format!("etcd_grpc_proxy_{metric} {value}");
        poll::eventually(&line, async || {
            let (_, page) = web::get(self.address(), "/proxy/metrics").await;
            if page.lines().any(|found| found == line) { Ok(()) } else { Err(page) }
        })
        .await;
    }
}

/// An etcdctl.
fn etcdctl(endpoint: &str, arguments: &[&str]) -> String {
    succeed(clients::etcdctl(endpoint).args(arguments))
}

/// A watch from now on. The client's call returns before a member has created it.
async fn created(mut client: Client, key: &str) -> WatchStream {
    let mut watch = client.watch(key, None).await.unwrap();
    assert!(watch.message().await.unwrap().unwrap().created());
    watch
}

/// The next events of a watch as `key=value@revision`; one without a value was deleted.
async fn events(stream: &mut WatchStream, count: usize) -> Vec<String> {
    let mut found = Vec::new();
    while found.len() < count {
        let response = tokio::time::timeout(LIMIT, stream.message()).await.unwrap().unwrap();
        for event in response.unwrap().events() {
            let pair = event.kv().unwrap();
            let (key, value) = (pair.key_str().unwrap(), pair.value_str().unwrap());
            found.push(format!("{key}={value}@{}", pair.mod_revision()));
        }
    }
    found
}

#[test]
fn the_binary_linked_as_etcd_has_both_proxies() {
    let folder = tempfile::tempdir().unwrap();
    let etcd = folder.path().join("etcd");
    symlink(kijabi(), &etcd).unwrap();
    let answer = |line: &str| {
        let output = run(Command::new(&etcd).args(line.split(' ')));
        let text = [output.stdout, output.stderr].concat();
        (output.status.code(), String::from_utf8(text).unwrap())
    };
    for line in ["gateway", "grpc-proxy", "gateway start --help", "grpc-proxy start --help"] {
        let (code, text) = answer(line);
        assert!(code == Some(0) && text.contains("Usage: etcd g"), "{line}: {text}");
    }
    for (line, expected) in [
        ("gateway start --nope", "Error: unknown flag: --nope\n"),
        ("gateway start --endpoints=nothing", "error parsing endpoint \"nothing\"\n"),
        ("grpc-proxy start --resolver-prefix=a", "invalid resolver-ttl 0\n"),
        (
            "grpc-proxy start --tls-min-version=TLS1.3 --tls-max-version=TLS1.2",
            "min version (TLS1.3) is greater than max version (TLS1.2)\n",
        ),
    ] {
        let (code, text) = answer(line);
        assert_eq!((code, text.lines().last()), (Some(1), expected.lines().last()), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd 3.4"]
async fn the_gateway_leads_to_a_member_that_is_there() {
    let mut cluster = Cluster::start(ClusterProgram::Kijabi, 3, &[]).await;
    let endpoints: Vec<String> = (0..3).map(|member| cluster.endpoint(member)).collect();
    let gateway = Proxy::start("gateway", &endpoints.join(","), &["--retry-delay=100ms"]);
    etcdctl(&gateway.address, &["put", "a", "1"]);
    cluster.kill(0);
    // Each is a connection of its own, so all members have their turn.
    for _ in 0..4 {
        assert_eq!(etcdctl(&gateway.address, &["get", "a", "--print-value-only"]), "1\n");
    }
    assert!(gateway.program.output().contains("deactivated endpoint"));
    cluster.launch(0);
    gateway.program.wait_for("\"activated\"");
    // What does not fit any buffer.
    let value = "x".repeat(1_000_000);
    let mut client = gateway.client().await;
    for key in ["l1", "l2", "l3"] {
        client.put(key, value.clone(), None).await.unwrap();
    }
    let found = client.get("l", Some(GetOptions::new().with_prefix())).await.unwrap();
    assert!(
        found.kvs().len() == 3 && found.kvs().iter().all(|pair| pair.value() == value.as_bytes())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn watchers_share_a_watch_and_each_gets_everything_once() {
    let member = Member::start(Kind::Ours);
    let proxy = Proxy::start("grpc-proxy", &member.url, &[]);
    let mut direct = member.client().await;
    for value in ["1", "2", "3"] {
        direct.put("a", value, None).await.unwrap();
    }
    let mut watchers = Vec::new();
    for _ in 0..10 {
        watchers.push(created(proxy.client().await, "a").await);
    }
    let past = WatchOptions::new().with_start_revision(3);
    let mut late = proxy.client().await.watch("a", Some(past)).await.unwrap();
    assert_eq!(events(&mut late, 2).await, ["a=2@3", "a=3@4"]);
    direct.put("a", "4", None).await.unwrap();
    direct.delete("a", None).await.unwrap();
    for watcher in watchers.iter_mut().chain([&mut late]) {
        assert_eq!(events(watcher, 2).await, ["a=4@5", "a=@6"]);
    }
    proxy.shows("watchers_coalescing_total", 10).await;
    let first = watchers.remove(0);
    drop(first);
    proxy.shows("watchers_coalescing_total", 9).await;
    direct.put("a", "5", None).await.unwrap();
    assert_eq!(events(&mut watchers[0], 1).await, ["a=5@7"]);
    // What is compacted away is told as by a member.
    direct.compact(6, None).await.unwrap();
    let past = WatchOptions::new().with_start_revision(2);
    let mut lost = proxy.client().await.watch("a", Some(past)).await.unwrap();
    let mut told = lost.message().await.unwrap().unwrap();
    if told.created() && !told.canceled() {
        told = lost.message().await.unwrap().unwrap();
    }
    assert!(told.canceled() && told.compact_revision() == 6, "{told:?}");
}

fn create(watch_id: i64, key: &str) -> pb::WatchRequest {
    request::create(pb::WatchCreateRequest { watch_id, ..request::watch(key, "", 0) })
}

/// One stream with several watches: ids, progress, cancelling.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd 3.4"]
async fn a_watch_stream_is_as_a_members() {
    let member = Member::start(Kind::Ours);
    let proxy = Proxy::start("grpc-proxy", &member.url, &[]);
    let client = proxy.grpc().await;
    let mut stream = client.watch(&[create(0, "a"), create(7, "b"), create(7, "c")]).await.unwrap();
    let mut told = Vec::new();
    for _ in 0..3 {
        let response = stream.next().await.unwrap();
        told.push((response.watch_id, response.canceled, response.cancel_reason));
    }
    told.sort();
    let duplicate = "mvcc: duplicate watch ID provided on the WatchStream";
    let expected =
        [(-1, true, duplicate.to_owned()), (0, false, String::new()), (7, false, String::new())];
    assert_eq!(told, expected);
    etcdctl(&proxy.address, &["put", "b", "1"]);
    assert_eq!(stream.next().await.unwrap().watch_id, 7);
    stream.send(progress()).await;
    let response = stream.next().await.unwrap();
    assert_eq!((response.watch_id, response.header.unwrap().revision), (-1, 2));
    stream.send(cancel(7)).await;
    let response = stream.next().await.unwrap();
    assert!(response.canceled && response.watch_id == 7);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd 3.4"]
async fn a_watch_and_a_lease_outlive_a_member() {
    let mut cluster = Cluster::start(ClusterProgram::Kijabi, 3, &[]).await;
    let endpoints: Vec<String> = (0..3).map(|member| cluster.endpoint(member)).collect();
    let proxy = Proxy::start("grpc-proxy", &endpoints.join(","), &[]);
    let mut client = proxy.client().await;
    let lease = client.lease_grant(60, None).await.unwrap().id();
    let mut watch = created(proxy.client().await, "a").await;
    for killed in 0..3 {
        cluster.kill(killed);
        let value = killed.to_string();
        // A write under way may be lost with its member; who wrote it knows, and tries again.
        poll::blocking("a put after a kill", LIMIT, || {
            let output = run(clients::etcdctl(&proxy.address).args(["put", "a", &value]));
            if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
        });
        loop {
            let event = events(&mut watch, 1).await.remove(0);
            if event.starts_with(&format!("a={value}@")) {
                break;
            }
        }
        cluster.launch(killed);
        cluster.wait_until_served().await;
    }
    let (mut keeper, mut answers) = client.lease_keep_alive(lease).await.unwrap();
    keeper.keep_alive().await.unwrap();
    assert_eq!(answers.message().await.unwrap().unwrap().ttl(), 60);
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_are_kept_until_they_are_old() {
    let member = Member::start(Kind::Ours);
    let proxy = Proxy::start("grpc-proxy", &member.url, &[]);
    let mut client = proxy.client().await;
    client.put("a", "1", None).await.unwrap();
    let read = async |client: &mut Client| {
        let serializable = GetOptions::new().with_serializable();
        let found = client.get("a", Some(serializable)).await.unwrap();
        found.kvs()[0].value_str().unwrap().to_owned()
    };
    assert_eq!([read(&mut client).await, read(&mut client).await], ["1", "1"]);
    proxy.shows("cache_hits_total", 1).await;
    proxy.shows("cache_misses_total", 1).await;
    client.put("a", "2", None).await.unwrap();
    assert_eq!(read(&mut client).await, "2");
    let page = |path| web::get(proxy.address(), path);
    assert_eq!(page("/health").await, (200, r#"{"health":"true","reason":""}"#.into()));
    assert_eq!(page("/proxy/health").await.0, 200);
    assert!(page("/metrics").await.1.contains("etcd_server_has_leader 1"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd 3.4"]
async fn a_user_reads_no_more_than_at_a_member() {
    let member = Member::start(Kind::Ours);
    let proxy = Proxy::start("grpc-proxy", &member.url, &[]);
    let address = proxy.address.as_str();
    etcdctl(address, &["put", "secret", "1"]);
    etcdctl(address, &["get", "secret", "--consistency=s"]);
    for call in [
        "user add root:r",
        "user grant-role root root",
        "role add few",
        "role grant-permission few readwrite public",
        "user add u:u",
        "user grant-role u few",
        "auth enable",
    ] {
        etcdctl(address, &call.split(' ').collect::<Vec<_>>());
    }
    let root = etcdctl(address, &["--user=root:r", "get", "secret", "--consistency=s"]);
    assert_eq!(root, "secret\n1\n");
    let refused = |arguments: &[&str]| {
        let output = run(clients::etcdctl(address).args(arguments));
        assert!(!output.status.success(), "{arguments:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    let get = ["get", "secret", "--consistency=s"];
    assert!(refused(&get).contains("etcdserver: user name is empty"));
    let as_user = [&["--user=u:u"], &get[..]].concat();
    assert!(refused(&as_user).contains("etcdserver: permission denied"));
    let options = ConnectOptions::new().with_user("u", "u");
    let mut user = Client::connect([address], Some(options)).await.unwrap();
    let mut watch = created(user.clone(), "public").await;
    user.put("public", "1", None).await.unwrap();
    assert_eq!(events(&mut watch, 1).await.len(), 1);
    let told = match user.watch("secret", None).await {
        Ok(mut watch) => watch.message().await.unwrap().unwrap().cancel_reason().to_owned(),
        Err(error) => error.to_string(),
    };
    assert!(told.contains("permission denied"), "{told}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_namespace_is_seen_by_the_members_alone() {
    let member = Member::start(Kind::Ours);
    let proxy = Proxy::start("grpc-proxy", &member.url, &["--namespace=app/"]);
    let (mut inside, mut outside) = (proxy.client().await, member.client().await);
    outside.put("a", "not this", None).await.unwrap();
    let mut watch = inside.watch("", Some(WatchOptions::new().with_all_keys())).await.unwrap();
    assert!(watch.message().await.unwrap().unwrap().created());
    let lease = inside.lease_grant(60, None).await.unwrap().id();
    inside.put("a", "1", Some(PutOptions::new().with_lease(lease))).await.unwrap();
    outside.put("z", "nor this", Some(PutOptions::new().with_lease(lease))).await.unwrap();
    inside.put("b", "2", None).await.unwrap();
    assert_eq!(events(&mut watch, 2).await, ["a=1@3", "b=2@5"]);
    let all = GetOptions::new().with_all_keys();
    let found = inside.get("", Some(all)).await.unwrap();
    let keys: Vec<&str> = found.kvs().iter().map(|pair| pair.key_str().unwrap()).collect();
    assert_eq!(keys, ["a", "b"]);
    let held = inside
        .lease_time_to_live(lease, Some(etcd_client::LeaseTimeToLiveOptions::new().with_keys()));
    assert_eq!(held.await.unwrap().keys(), [b"a"]);
    assert_eq!(outside.get("app/a", None).await.unwrap().count(), 1);
}

/// Proxies with a common prefix are what clients take for members.
#[test]
#[ignore = "needs etcd 3.4"]
fn proxies_find_each_other() {
    let member = Member::start(Kind::Ours);
    let start = |address: &str| {
        let advertised = format!("--advertise-client-url={address}");
        let flags = ["--resolver-prefix=proxies", "--resolver-ttl=5", &advertised];
        Proxy::start("grpc-proxy", &member.url, &flags)
    };
    let (first, _second) = (start("first:1"), start("second:2"));
    poll::blocking("both proxies in the list", LIMIT, || {
        let list = etcdctl(&first.address, &["member", "list"]);
        let both =
            list.lines().count() == 2 && list.contains("first:1") && list.contains("second:2");
        if both { Ok(()) } else { Err(list) }
    });
}

#[test]
#[ignore = "needs etcd 3.4"]
fn both_sides_may_have_tls() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Authority::new(folder.path(), "ca");
    let pair = ca.issue("member", 1, LOCAL_HOSTS, Defect::None);
    let port = free_port();
    let url = format!("https://127.0.0.1:{port}");
    let flags = [
        &format!("--listen-client-urls={url}"),
        &format!("--advertise-client-urls={url}"),
        &format!("--cert-file={}", pair.cert.display()),
        &format!("--key-file={}", pair.key.display()),
    ];
    let flags = flags.map(String::as_str);
    let _member = Member::start_with(Kind::Ours, &flags);
    let trusted = format!("--cacert={}", ca.file().display());
    let proxy = Proxy::start("grpc-proxy", &url, &["--auto-tls", &trusted]);
    let made = proxy.folder.path().join("data/fixtures/proxy/cert.pem");
    let authority = format!("--cacert={}", made.display());
    let secure = format!("https://{}", proxy.address);
    etcdctl(&secure, &[&authority, "put", "a", "1"]);
    assert_eq!(etcdctl(&secure, &[&authority, "get", "a"]), "a\n1\n");
}
