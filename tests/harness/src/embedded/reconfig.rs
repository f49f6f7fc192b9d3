//! Helpers for membership changes under write load. A member is added before it starts, because it
//! needs the resulting member list.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use etcd_client::{Client, GetOptions, MemberAddOptions};
use kijabi_common::tasks;
use kijabi_server::Config;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::Cluster;

/// Disables `--strict-reconfig-check`, so that changes need not wait for stable connections.
pub fn no_strict_checks(config: &mut Config) {
    config.strict_reconfig_check = false;
}

/// What the member said, without the status code.
pub fn error_message(error: &etcd_client::Error) -> String {
    match error {
        etcd_client::Error::GRpcStatus(status) => status.message().to_owned(),
        other => other.to_string(),
    }
}

/// Adds a member through `via` and starts it, as the last member of `cluster`.
pub async fn add_and_start(cluster: &mut Cluster, via: usize, learner: bool) -> u64 {
    let number = cluster.configs.len();
    let url = add_config(cluster);
    let mut client = cluster.client(via).await;
    let options = MemberAddOptions::new();
    let options = if learner { options.with_is_learner() } else { options };
    let added = client.member_add([url.clone()], Some(options)).await.unwrap();
    let member = added.member().unwrap();
    assert_eq!((member.name(), member.peer_urls()), ("", &[url][..]));
    assert_eq!(member.is_learner(), learner);
    let id = member.id();
    set_initial_cluster(cluster, number, added.member_list());
    cluster.restart(number).await;
    id
}

/// Appends a configuration for one more member, and returns its peer URL.
pub fn add_config(cluster: &mut Cluster) -> String {
    let number = cluster.configs.len();
    let mut config = Cluster::prepare(1, |_| {}).configs.remove(0);
    let template = &cluster.configs[0];
    config.name = format!("m{number}");
    config.data_dir = cluster.dir.path().join(format!("m{number}"));
    config.initial_cluster_existing = true;
    config.strict_reconfig_check = template.strict_reconfig_check;
    config.max_learners = template.max_learners;
    let url = config.listen_peer_urls[0].clone();
    cluster.configs.push(config);
    cluster.members.push(None);
    url
}

/// Sets `--initial-cluster` of a joining member.
pub fn set_initial_cluster(cluster: &mut Cluster, number: usize, members: &[etcd_client::Member]) {
    let name = cluster.configs[number].name.clone();
    let pairs = members.iter().map(|member| {
        let name = if member.name().is_empty() { &name } else { member.name() };
        format!("{name}={}", member.peer_urls()[0])
    });
    cluster.configs[number].initial_cluster = pairs.collect::<Vec<_>>().join(",");
}

/// Each member's id, and whether it is a learner.
pub async fn list_members(cluster: &Cluster, via: usize) -> Vec<(u64, bool)> {
    let list = cluster.client(via).await.member_list().await.unwrap();
    list.members().iter().map(|member| (member.id(), member.is_learner())).collect()
}

/// Clients that keep writing unique keys to the running members, without retries.
pub struct Load {
    urls: Arc<Mutex<Vec<String>>>,
    stop: Arc<AtomicBool>,
    writers: Vec<JoinHandle<BTreeSet<String>>>,
}

impl Load {
    /// Starts four clients on the running members.
    pub fn start(cluster: &Cluster) -> Self {
        Self::on(urls(cluster), 4)
    }

    /// `count` clients, on the members with these client URLs.
    pub fn on(urls: Vec<String>, count: usize) -> Self {
        let urls = Arc::new(Mutex::new(urls));
        let stop = Arc::new(AtomicBool::new(false));
        // No two loads write the same key.
        static WRITERS: AtomicUsize = AtomicUsize::new(0);
        let writer = |_| {
            let writer = WRITERS.fetch_add(1, Ordering::Relaxed);
            tasks::spawn("test", write(writer, urls.clone(), stop.clone()))
        };
        let writers = (0..count).map(writer).collect();
        Self { urls, stop, writers }
    }

    /// Points the clients at the members that are running now.
    pub fn retarget(&self, cluster: &Cluster) {
        self.set_urls(urls(cluster));
    }

    /// Points the clients at these URLs.
    pub fn set_urls(&self, urls: Vec<String>) {
        *self.urls.lock() = urls;
    }

    /// Stops writing, and returns the acknowledged keys.
    pub async fn finish(self) -> BTreeSet<String> {
        self.stop.store(true, Ordering::Relaxed);
        let mut acknowledged = BTreeSet::new();
        for writer in self.writers {
            acknowledged.extend(writer.await.unwrap());
        }
        acknowledged
    }
}

fn urls(cluster: &Cluster) -> Vec<String> {
    cluster.running().into_iter().flat_map(|number| cluster.member(number).client_urls()).collect()
}

async fn write(
    writer: usize,
    urls: Arc<Mutex<Vec<String>>>,
    stop: Arc<AtomicBool>,
) -> BTreeSet<String> {
    let mut acknowledged = BTreeSet::new();
    let mut number = 0;
    while !stop.load(Ordering::Relaxed) {
        let url = {
            let urls = urls.lock();
            urls[number % urls.len()].clone()
        };
        number += 1;
        let Ok(mut client) = Client::connect([url], None).await else {
            tokio::time::sleep(Duration::from_millis(10)).await;
            continue;
        };
        for _ in 0..50 {
            number += 1;
            let key = format!("load/{writer}/{number:06}");
            if client.put(key.clone(), "x", None).await.is_err() {
                break;
            }
            acknowledged.insert(key);
        }
    }
    acknowledged
}

/// The load's stored keys, read through one member.
pub async fn written(cluster: &Cluster, via: usize) -> BTreeSet<String> {
    all_written(cluster.client(via).await).await
}

/// The same through a client.
pub async fn all_written(mut client: Client) -> BTreeSet<String> {
    let options = GetOptions::new().with_prefix().with_keys_only();
    let all = client.get("load/", Some(options)).await.unwrap();
    all.kvs().iter().map(|kv| kv.key_str().unwrap().to_owned()).collect()
}
