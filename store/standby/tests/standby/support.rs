//! Sources and standbys, and the calls of `kijabi standby`.

use std::ops::{Deref, DerefMut};

use etcd_client::{Client, ConnectOptions, GetOptions};
use kijabi_harness::embedded;
use kijabi_harness::member::{Kind, Member};
use kijabi_harness::poll::TIMEOUT;
use kijabi_harness::ports::free_url;
use kijabi_harness::relay::Relay;
use kijabi_proto::standby::promote_request::Step;
use kijabi_proto::standby::standby_client::StandbyClient;
use kijabi_proto::standby::{PromoteRequest, StatusRequest, StatusResponse};
use kijabi_server::config::Options;
use kijabi_standby::State;
use kijabi_store_client::{Connection, StoreFlags};

pub(crate) use kijabi_harness::clients::{PASSWORD, client, enable_auth, put};
pub(crate) use kijabi_harness::poll::eventually;

pub(crate) const LEARNER: &str = "etcdserver: rpc not supported for learner";

pub(crate) async fn log_in(url: &str, user: &str, password: &str) -> Option<Client> {
    Client::connect([url], Some(ConnectOptions::new().with_user(user, password))).await.ok()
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
    kijabi_store_client::Client::new(flags).connect(url).await.ok()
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
    inner: embedded::Cluster,
    pub(crate) options: Options,
}

impl Deref for Cluster {
    type Target = embedded::Cluster;

    fn deref(&self) -> &Self::Target {
        &self.inner
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.inner
    }
}

impl Cluster {
    pub(crate) fn prepare(size: usize, source: &[&str]) -> Self {
        let inner = embedded::Cluster::prepare(size, |config| {
            config.listen_client_urls = vec![free_url()];
            config.wal_file_bytes = 4 << 20;
            config.bcrypt_cost = 4;
        });
        let mut options = Options::default();
        options.standby.endpoints = source.iter().map(|url| (*url).to_owned()).collect();
        Self { inner, options }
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
        let start = |config| kijabi_standby::start(config, self.options.clone());
        self.inner.start_stopped(start).await;
    }

    /// Why the first member does not start.
    pub(crate) async fn refusal(&self) -> String {
        let started = kijabi_standby::start(self.configs[0].clone(), self.options.clone()).await;
        started.err().expect("it must not start").to_string()
    }

    pub(crate) async fn stop_member(&mut self, member: usize) {
        self.inner.stop(member).await;
    }

    pub(crate) async fn stop(&mut self) {
        self.inner.stop_all().await;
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
            for member in self.running() {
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
        eventually(&format!("{state:?}"), async || {
            let (_, status) = self.leader().await;
            let record = status.record.clone().unwrap_or_default();
            if State::of(&record, status.progress.as_ref()) != state {
                return Err(format!("{status:#?}"));
            }
            let problem = status.progress.unwrap_or_default().problem;
            Ok(if record.halted.is_empty() { problem } else { record.halted })
        })
        .await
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

/// Starts a cluster of the real etcd.
pub(crate) fn start_etcds(size: usize) -> Vec<Member> {
    let mut members = Member::prepare(Kind::Etcd, size, &["--bcrypt-cost=4"]);
    Member::start_all(&mut members);
    members
}

pub(crate) fn start_etcd() -> Member {
    start_etcds(1).remove(0)
}

pub(crate) async fn is_before_3_6(etcd: &Member) -> bool {
    etcd.client().await.status().await.unwrap().version() < "3.6"
}
