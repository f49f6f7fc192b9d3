//! In-process clusters for the crate's tests: `mod support;`.
//!
//! `Member::start` returns only once there is a leader, so the members of a new cluster start
//! concurrently.
#![allow(dead_code, reason = "each test uses what it needs")]
#![allow(unreachable_pub, reason = "it is a module of several tests")]
#![allow(clippy::unwrap_used, reason = "a test may")]

pub(crate) mod authority;
pub(crate) mod process;
pub(crate) mod raw;
pub(crate) mod reconfig;
pub(crate) mod tls_client;

use std::time::Duration;

use etcd_client::Client;
use kijabi_common::clock;
use kijabi_server::{Config, Member};

/// Timeout for anything that must eventually happen.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Members that can be stopped and restarted individually.
pub struct Cluster {
    pub configs: Vec<Config>,
    pub members: Vec<Option<Member>>,
    pub dir: tempfile::TempDir,
}

impl Cluster {
    /// Starts a new cluster.
    pub async fn start(size: usize) -> Self {
        Self::start_with(size, |_| {}).await
    }

    /// Starts a new cluster with adjusted settings.
    pub async fn start_with(size: usize, adjust: impl Fn(&mut Config)) -> Self {
        let mut cluster = Self::prepare(size, adjust);
        let starting = cluster.configs.iter().cloned().map(Member::start);
        let started = futures::future::join_all(starting).await;
        cluster.members = started.into_iter().map(|member| Some(member.unwrap())).collect();
        cluster
    }

    /// Configures a new cluster without starting it.
    pub fn prepare(size: usize, adjust: impl Fn(&mut Config)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let urls: Vec<String> = (0..size).map(|_| kijabi_test_ports::free_url()).collect();
        let pairs: Vec<String> =
            urls.iter().enumerate().map(|(number, url)| format!("m{number}={url}")).collect();
        let config = |(number, url): (usize, &String)| {
            let mut config = Config {
                name: format!("m{number}"),
                data_dir: dir.path().join(format!("m{number}")),
                listen_client_urls: vec!["http://127.0.0.1:0".into()],
                listen_peer_urls: vec![url.clone()],
                initial_advertise_peer_urls: vec![url.clone()],
                initial_cluster: pairs.join(","),
                ..Config::default()
            };
            adjust(&mut config);
            config
        };
        let configs = urls.iter().enumerate().map(config).collect();
        Self { configs, members: (0..size).map(|_| None).collect(), dir }
    }

    /// A running member.
    pub fn member(&self, number: usize) -> &Member {
        self.members[number].as_ref().unwrap()
    }

    /// A client of one member only.
    pub async fn client(&self, number: usize) -> Client {
        Client::connect(self.member(number).client_urls(), None).await.unwrap()
    }

    /// Stops a member gracefully.
    pub async fn stop(&mut self, number: usize) {
        if let Some(member) = self.members[number].take() {
            member.shutdown().await;
        }
    }

    /// Starts a member that was stopped.
    pub async fn restart(&mut self, number: usize) {
        let config = self.configs[number].clone();
        self.members[number] = Some(Member::start(config).await.unwrap());
    }

    /// Stops all members and starts them again.
    pub async fn restart_all(&mut self) {
        let running = self.running();
        self.stop_all().await;
        let starting = running.iter().map(|number| Member::start(self.configs[*number].clone()));
        let started = futures::future::join_all(starting).await;
        for (number, member) in running.into_iter().zip(started) {
            self.members[number] = Some(member.unwrap());
        }
    }

    /// The numbers of the running members.
    pub fn running(&self) -> Vec<usize> {
        (0..self.members.len()).filter(|number| self.members[*number].is_some()).collect()
    }

    /// Waits until the running members agree on a leader, and returns its number.
    pub async fn leader(&self) -> usize {
        let deadline = clock::now() + TIMEOUT;
        loop {
            let mut ids = Vec::new();
            let mut leaders = Vec::new();
            for number in self.running() {
                let status = self.client(number).await.status().await.unwrap();
                ids.push((status.header().unwrap().member_id(), number));
                leaders.push(status.leader());
            }
            let agreed = leaders.iter().all(|leader| *leader == leaders[0]);
            if agreed && let Some((_, number)) = ids.iter().find(|(id, _)| *id == leaders[0]) {
                return *number;
            }
            assert!(clock::now() < deadline, "no leader: {leaders:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Stops all members.
    pub async fn shutdown(mut self) {
        self.stop_all().await;
    }

    async fn stop_all(&mut self) {
        let members = self.members.iter_mut().filter_map(Option::take);
        let stopping = members.map(|member| async move { member.shutdown().await });
        futures::future::join_all(stopping).await;
    }
}

/// Waits until `condition` holds.
pub async fn eventually<F: Future<Output = bool>>(
    description: &str,
    mut condition: impl FnMut() -> F,
) {
    let deadline = clock::now() + TIMEOUT;
    while !condition().await {
        assert!(clock::now() < deadline, "in vain: {description}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
