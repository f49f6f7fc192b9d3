//! Clusters and etcd processes, and the calls of `kijabi standby`.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use etcd_client::{Client, ConnectOptions, GetOptions};
use futures::future::join_all;
use kijabi_common::clock;
use kijabi_proto::standby::promote_request::Step;
use kijabi_proto::standby::standby_client::StandbyClient;
use kijabi_proto::standby::{PromoteRequest, StatusRequest, StatusResponse};
use kijabi_server::config::Options;
use kijabi_server::{Config, Member};
use kijabi_standby::State;
use kijabi_store_client::{Connection, StoreFlags};
use kijabi_test_ports::free_url;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::relay::Relay;

const TIMEOUT: Duration = Duration::from_secs(90);
pub(crate) const LEARNER: &str = "etcdserver: rpc not supported for learner";
pub(crate) const PASSWORD: &str = "secret";

/// Waits until `find` gives something.
pub(crate) async fn eventually<T>(what: &str, mut find: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = clock::now() + TIMEOUT;
    loop {
        if let Some(found) = find().await {
            return found;
        }
        assert!(clock::now() < deadline, "in vain: {what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

pub(crate) async fn client(url: &str) -> Client {
    Client::connect([url], None).await.unwrap()
}

pub(crate) async fn log_in(url: &str, user: &str, password: &str) -> Option<Client> {
    Client::connect([url], Some(ConnectOptions::new().with_user(user, password))).await.ok()
}

pub(crate) async fn enable_auth(client: &mut Client) {
    client.user_add("root", PASSWORD, None).await.unwrap();
    client.role_add("root").await.unwrap();
    client.user_grant_role("root", "root").await.unwrap();
    client.auth_enable().await.unwrap();
}

pub(crate) async fn put(client: &mut Client, key: &str, value: &str) -> i64 {
    client.put(key, value, None).await.unwrap().header().unwrap().revision()
}

/// A key with its value, create and mod revision, version and lease.
pub(crate) type Pair = (String, Vec<u8>, [i64; 4]);

/// The revision and all keys, by a serializable read.
pub(crate) async fn dump(url: &str) -> Option<(i64, Vec<Pair>)> {
    let all = GetOptions::new().with_all_keys().with_serializable();
    let mut keys = client(url).await.kv_client().max_decoding_message_size(usize::MAX);
    let found = keys.get("", Some(all)).await.ok()?;
    let pairs = found.kvs().iter().map(|it| {
        let numbers = [it.create_revision(), it.mod_revision(), it.version(), it.lease()];
        (it.key_str().unwrap().to_owned(), it.value().to_vec(), numbers)
    });
    Some((found.header()?.revision(), pairs.collect()))
}

pub(crate) async fn becomes_equal(copy: &str, source: &str) {
    let expected = dump(source).await.unwrap();
    eventually("the copy is equal", async || dump(copy).await.filter(|it| *it == expected)).await;
}

/// The whole response to an HTTP GET.
pub(crate) async fn http_get(url: &str, path: &str) -> String {
    http(url, &format!("GET {path} HTTP/1.0\r\n\r\n")).await
}

pub(crate) async fn http_post(url: &str, path: &str, body: &str) -> String {
    let length = body.len();
    http(url, &format!("POST {path} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}")).await
}

async fn http(url: &str, request: &str) -> String {
    let address = url.trim_start_matches("http://");
    let (mut stream, mut text) =
        (tokio::net::TcpStream::connect(address).await.unwrap(), String::new());
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.read_to_string(&mut text).await.unwrap();
    text
}

pub(crate) async fn dial(url: &str) -> Option<Connection> {
    dial_as(url, None).await
}

/// The same for a user, who logs in when the member asks for that.
pub(crate) async fn dial_as(url: &str, user: Option<&str>) -> Option<Connection> {
    let flags = StoreFlags {
        user: user.map(|name| format!("{name}:{PASSWORD}")),
        command_timeout: Some(TIMEOUT),
        ..StoreFlags::default()
    };
    kijabi_store_client::Client::new(flags).dial(url).await.ok()
}

/// A source that advertises a relay, so that a standby reaches it in no other way.
pub(crate) async fn behind_a_relay() -> (Cluster, Relay) {
    let mut source = Cluster::prepare(1, &[]);
    let relay = Relay::start(source.url(0)).await;
    source.configs[0].advertise_client_urls = vec![relay.url.clone()];
    source.start().await;
    (source, relay)
}

/// Members of Kijabi that keep their ports across restarts.
pub(crate) struct Cluster {
    pub(crate) configs: Vec<Config>,
    pub(crate) options: Options,
    members: Vec<Option<Member>>,
    pub(crate) dir: TempDir,
}

impl Cluster {
    pub(crate) fn prepare(size: usize, source: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let peers: Vec<String> = (0..size).map(|_| free_url()).collect();
        let pairs: Vec<_> =
            peers.iter().enumerate().map(|(at, url)| format!("m{at}={url}")).collect();
        let config = |(at, url): (usize, &String)| Config {
            name: format!("m{at}"),
            data_dir: dir.path().join(format!("m{at}")),
            listen_client_urls: vec![free_url()],
            listen_peer_urls: vec![url.clone()],
            initial_advertise_peer_urls: vec![url.clone()],
            initial_cluster: pairs.join(","),
            wal_file_bytes: 4 << 20,
            bcrypt_cost: 4,
            ..Config::default()
        };
        let mut options = Options::default();
        options.standby.endpoints = source.iter().map(|url| (*url).to_owned()).collect();
        let configs = peers.iter().enumerate().map(config).collect();
        Self { configs, options, members: (0..size).map(|_| None).collect(), dir }
    }

    pub(crate) async fn primary(size: usize) -> Self {
        let mut cluster = Self::prepare(size, &[]);
        cluster.start().await;
        cluster
    }

    /// Starts a standby, and waits until it follows and agrees.
    pub(crate) async fn standby(size: usize, source: &str) -> Self {
        let mut cluster = Self::prepare(size, &[source]);
        cluster.start().await;
        cluster.reaches(State::Following).await;
        cluster
    }

    pub(crate) fn url(&self, member: usize) -> &str {
        &self.configs[member].listen_client_urls[0]
    }

    /// Starts the members that do not run.
    pub(crate) async fn start(&mut self) {
        let stopped = self.members.iter_mut().zip(&self.configs).filter(|(it, _)| it.is_none());
        let options = &self.options;
        join_all(stopped.map(|(member, config)| async move {
            *member = Some(kijabi_standby::start(config.clone(), options.clone()).await.unwrap());
        }))
        .await;
    }

    /// Why the first member does not start.
    pub(crate) async fn refusal(&self) -> String {
        let started = kijabi_standby::start(self.configs[0].clone(), self.options.clone()).await;
        started.err().expect("it must not start").to_string()
    }

    pub(crate) async fn stop_member(&mut self, member: usize) {
        self.members[member].take().unwrap().shutdown().await;
    }

    pub(crate) async fn stop(&mut self) {
        let members = self.members.iter_mut().filter_map(Option::take);
        join_all(members.map(|member| async move { member.shutdown().await })).await;
    }

    pub(crate) async fn restart(&mut self) {
        self.stop().await;
        self.start().await;
    }

    async fn connect(&self, member: usize) -> Option<Connection> {
        dial_as(self.url(member), Some("root")).await
    }

    /// The leader's number and status.
    pub(crate) async fn leader(&self) -> (usize, StatusResponse) {
        eventually("a leader", async || {
            for member in (0..self.members.len()).filter(|at| self.members[*at].is_some()) {
                let connection = self.connect(member).await?;
                let mut client = StandbyClient::new(connection.channel());
                let status = client.status(StatusRequest {}).await.ok()?.into_inner();
                if status.member_id == status.leader_id {
                    return Some((member, status));
                }
            }
            None
        })
        .await
    }

    /// Waits for a state, and returns the reason for it.
    pub(crate) async fn reaches(&self, state: State) -> String {
        let deadline = clock::now() + TIMEOUT;
        loop {
            let (_, status) = self.leader().await;
            let record = status.record.clone().unwrap_or_default();
            if State::of(&record, status.progress.as_ref()) == state {
                let problem = status.progress.unwrap_or_default().problem;
                return if record.halted.is_empty() { problem } else { record.halted };
            }
            assert!(clock::now() < deadline, "not {state:?}: {status:#?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    pub(crate) async fn send(&self, request: PromoteRequest) -> Result<StatusResponse, String> {
        let connection = self.connect(self.leader().await.0).await.unwrap();
        let answer = StandbyClient::new(connection.channel()).promote(request).await;
        answer.map(tonic::Response::into_inner).map_err(|status| status.message().to_owned())
    }

    pub(crate) async fn step(&self, step: Step) -> Result<StatusResponse, String> {
        self.send(PromoteRequest { step: step.into(), revision: RAISED, ..Default::default() })
            .await
    }

    /// Fences the source, and returns the token.
    pub(crate) async fn fence_source(&self) -> u64 {
        self.step(Step::Prepare).await.unwrap().record.unwrap().promotion.unwrap().token
    }

    /// Returns the members of etcd that it still waits for.
    pub(crate) async fn commit(
        &self,
        token: u64,
        was_stopped: bool,
    ) -> Result<Vec<String>, String> {
        let request =
            PromoteRequest { step: Step::Commit.into(), token, was_stopped, ..Default::default() };
        Ok(self.send(request).await?.progress.unwrap().running)
    }
}

/// The revision after a forced promotion.
pub(crate) const RAISED: i64 = 1_000_000_000;

/// A member of the real etcd: the one in `KIJABI_TEST_ETCD`, or on the path.
pub(crate) struct Etcd {
    pub(crate) url: String,
    pub(crate) peer_url: String,
    flags: Vec<String>,
    process: Option<Child>,
    pub(crate) dir: TempDir,
}

impl Etcd {
    pub(crate) async fn cluster(size: usize) -> Vec<Self> {
        let peers: Vec<String> = (0..size).map(|_| free_url()).collect();
        let pairs: Vec<_> =
            peers.iter().enumerate().map(|(at, url)| format!("e{at}={url}")).collect();
        let member = |(at, peer): (usize, &String)| {
            let (url, dir) = (free_url(), tempfile::tempdir().unwrap());
            let flags = format!(
                "--name=e{at} --data-dir=data --listen-client-urls={url} --advertise-client-urls={url} \
                 --listen-peer-urls={peer} --initial-advertise-peer-urls={peer} --bcrypt-cost=4 \
                 --initial-cluster={}",
                pairs.join(",")
            );
            let flags = flags.split(' ').map(String::from).collect();
            Self { url, peer_url: peer.clone(), flags, process: None, dir }
        };
        let mut members: Vec<_> = peers.iter().enumerate().map(member).collect();
        join_all(members.iter_mut().map(Self::start)).await;
        members
    }

    pub(crate) async fn single() -> Self {
        Self::cluster(1).await.remove(0)
    }

    pub(crate) async fn start(&mut self) {
        let mut etcd = Command::new(std::env::var_os("KIJABI_TEST_ETCD").unwrap_or("etcd".into()));
        etcd.args(&self.flags).current_dir(&self.dir).stdout(Stdio::null()).stderr(Stdio::null());
        self.process = Some(etcd.spawn().unwrap());
        eventually("etcd serves", async || client(&self.url).await.get("k", None).await.ok()).await;
    }

    pub(crate) async fn is_before_3_6(&self) -> bool {
        client(&self.url).await.status().await.unwrap().version() < "3.6"
    }

    pub(crate) fn signal(&self, name: &str) {
        let id = self.process.as_ref().unwrap().id().to_string();
        assert!(Command::new("kill").args(["-s", name, &id]).status().unwrap().success());
    }

    pub(crate) fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        self.kill();
    }
}
