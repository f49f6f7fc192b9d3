//! Clients that write and watch from one lab machine while others fail, and record acknowledged
//! writes and watch events. Only their thread enters the machine's network namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::fs::File;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use k8s_openapi::api::core::v1::ConfigMap;
use kijabi_common::clock::{self, Instant};
use kijabi_common::tasks::Shutdown;
use kube::api::{ListParams, Patch, PatchParams, PostParams, WatchEvent, WatchParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Resource, ResourceExt as _};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::json;
use tokio::sync::watch;

const WRITERS: usize = 4;
/// The delay between writes and before a retry. A restarted API server resumes watches from a few
/// thousand versions back, which must cover a restart.
const PAUSE: Duration = Duration::from_millis(100);
/// Every so many writes make a new object; the others change one.
const CREATE_EVERY: u64 = 16;
/// How long the watch may need at the end to tell the last writes.
const LAST_EVENTS_MAX: Duration = Duration::from_secs(20);

/// Where clients run.
#[derive(Clone, Debug)]
pub struct Place {
    /// The machine's network namespace.
    pub(crate) network: PathBuf,
    /// What kubectl would be given there.
    pub(crate) kubeconfig: PathBuf,
}

/// Clients at work.
#[derive(Debug)]
pub struct Load {
    account: Arc<Account>,
    stop: Shutdown,
    thread: JoinHandle<()>,
}

/// What the clients observed.
#[derive(Clone, Debug, Default)]
pub struct Noticed {
    /// Acknowledged writes.
    pub writes: u64,
    /// The longest time without one.
    pub silence: Duration,
    /// Watches that had to list anew.
    pub relists: u64,
    /// Events of an earlier version than the one before.
    pub out_of_order: u64,
    /// Acknowledged writes that are not there.
    pub lost: Vec<String>,
    /// Versions of acknowledged writes that the watch missed.
    pub untold: Vec<u64>,
}

#[derive(Debug)]
struct Account {
    noticed: parking_lot::Mutex<(Noticed, Instant)>,
    /// The last number that was acknowledged for an object.
    written: parking_lot::Mutex<BTreeMap<String, u64>>,
    acknowledged: parking_lot::Mutex<BTreeSet<u64>>,
    told: watch::Sender<BTreeSet<u64>>,
}

impl Load {
    /// Starts clients; `name` is part of their objects' names.
    ///
    /// # Panics
    /// If there is no such place.
    pub fn start(name: &str, place: &Place) -> Self {
        let account = Arc::new(Account::new());
        let (stop, place, name) = (Shutdown::new(), place.clone(), name.to_owned());
        let network = File::open(&place.network).expect("the machine's network");
        let (theirs, until) = (Arc::clone(&account), stop.clone());
        let thread = std::thread::spawn(move || {
            move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))
                .expect("root may enter a network");
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(work(&name, &place, &theirs, &until));
        });
        Self { account, stop, thread }
    }

    /// What was noticed since the last call.
    pub fn noticed(&self) -> Noticed {
        let mut noticed = self.account.noticed.lock();
        let now = clock::now();
        let silence = noticed.0.silence.max(now - noticed.1);
        noticed.1 = now;
        Noticed { silence, ..std::mem::take(&mut noticed.0) }
    }

    /// Writes acknowledged since then.
    pub fn writes(&self) -> u64 {
        self.account.noticed.lock().0.writes
    }

    /// Ends the clients and compares what they were told with what is there.
    ///
    /// # Panics
    /// If one of them did.
    pub fn end(self) -> Noticed {
        self.stop.trigger();
        self.thread.join().expect("the clients ended well");
        std::mem::take(&mut self.account.noticed.lock().0)
    }
}

impl Account {
    fn new() -> Self {
        Self {
            noticed: parking_lot::Mutex::new((Noticed::default(), clock::now())),
            written: parking_lot::Mutex::default(),
            acknowledged: parking_lot::Mutex::default(),
            told: watch::Sender::default(),
        }
    }

    fn acknowledge(&self, name: &str, number: u64, version: Option<u64>) {
        let mut noticed = self.noticed.lock();
        let now = clock::now();
        noticed.0.silence = noticed.0.silence.max(now - noticed.1);
        noticed.0.writes += 1;
        noticed.1 = now;
        self.written.lock().insert(name.to_owned(), number);
        self.acknowledged.lock().extend(version);
    }

    fn tell(&self, version: u64) {
        self.told.send_modify(|told| {
            if told.last().is_some_and(|last| *last >= version) {
                self.noticed.lock().0.out_of_order += 1;
            }
            told.insert(version);
        });
    }
}

async fn client(place: &Place) -> Client {
    let kubeconfig = Kubeconfig::read_from(&place.kubeconfig).expect("the kubeconfig");
    let options = KubeConfigOptions::default();
    let config = kube::Config::from_custom_kubeconfig(kubeconfig, &options);
    Client::try_from(config.await.expect("a whole kubeconfig")).expect("a client")
}

async fn work(name: &str, place: &Place, account: &Account, until: &Shutdown) {
    let client = client(place).await;
    let maps: Api<ConfigMap> = Api::default_namespaced(client);
    let prefix = format!("load-{name}-");
    let ours = |map: &ConfigMap| version(map).filter(|_| map.name_any().starts_with(&prefix));
    let writes = async {
        join_all((0..WRITERS).map(|writer| write(&maps, &prefix, writer, account, until))).await;
        let wanted = account.acknowledged.lock().clone();
        let mut told = account.told.subscribe();
        let all = told.wait_for(|told| wanted.is_subset(told));
        // What is missing is in the account.
        let _ = tokio::time::timeout(LAST_EVENTS_MAX, all).await;
        let untold = wanted.difference(&account.told.borrow()).copied().collect();
        let lost = lost(&maps, account).await;
        let mut noticed = account.noticed.lock();
        (noticed.0.untold, noticed.0.lost) = (untold, lost);
    };
    // What is written before the first list is told by no watch.
    let from = latest(&maps).await;
    tokio::select! {
        () = follow(&maps, from, account, &ours) => {}
        () = writes => {}
    }
}

/// Writes until it is stopped. What is not acknowledged is tried again.
async fn write(
    maps: &Api<ConfigMap>,
    prefix: &str,
    writer: usize,
    account: &Account,
    until: &Shutdown,
) {
    let changed = format!("{prefix}{writer}");
    let mut number = 0;
    while !until.is_triggered() {
        let is_new = number % CREATE_EVERY == 0;
        let name = if is_new { format!("{changed}-{number}") } else { changed.clone() };
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name},
                            "data": {"number": number.to_string()}});
        let written = if is_new {
            let object = serde_json::from_value(object).expect("a ConfigMap");
            maps.create(&PostParams::default(), &object).await
        } else {
            maps.patch(&name, &PatchParams::apply("load").force(), &Patch::Apply(object)).await
        };
        match written {
            Ok(object) => account.acknowledge(&name, number, version(&object)),
            // An earlier try that was not answered.
            Err(kube::Error::Api(status)) if is_new && status.code == 409 => {
                account.acknowledge(&name, number, None);
            }
            Err(_) => {
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        }
        number += 1;
        tokio::time::sleep(PAUSE).await;
    }
}

/// Objects that are missing or older than what was acknowledged.
async fn lost(maps: &Api<ConfigMap>, account: &Account) -> Vec<String> {
    let all = loop {
        match maps.list(&ListParams::default()).await {
            Ok(all) => break all,
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    };
    let number = |map: &ConfigMap| map.data.as_ref()?.get("number")?.parse::<u64>().ok();
    let there: BTreeMap<String, Option<u64>> =
        all.iter().map(|map| (map.name_any(), number(map))).collect();
    let written = account.written.lock();
    let lost = written.iter().filter(|(name, number)| {
        there.get(*name).copied().flatten().is_none_or(|found| found < **number)
    });
    lost.map(|(name, number)| format!("{name}: {number}")).collect()
}

fn version<K: Resource>(object: &K) -> Option<u64> {
    object.meta().resource_version.as_ref()?.parse().ok()
}

/// The version of a list, from which a watch tells everything.
async fn latest<K>(api: &Api<K>) -> String
where
    K: Resource + Clone + Debug + serde::de::DeserializeOwned,
{
    loop {
        let list = api.list(&ListParams::default()).await;
        match list.ok().and_then(|list| list.metadata.resource_version) {
            Some(version) => return version,
            None => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// Watches for ever, as clients do: a watch that ends goes on where it was.
async fn follow<K>(
    api: &Api<K>,
    mut at: String,
    account: &Account,
    seen: &impl Fn(&K) -> Option<u64>,
) where
    K: Resource + Clone + Debug + serde::de::DeserializeOwned,
{
    loop {
        let from = at.clone();
        let expired = match api.watch(&WatchParams::default(), &from).await {
            Ok(events) => read(events.boxed(), &mut at, account, seen).await,
            Err(kube::Error::Api(status)) => status.code == 410,
            Err(_) => false,
        };
        if expired {
            account.noticed.lock().0.relists += 1;
            at = latest(api).await;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Reads a watch to its end; whether its client has to list anew.
async fn read<K: Resource>(
    mut events: futures::stream::BoxStream<'_, kube::Result<WatchEvent<K>>>,
    at: &mut String,
    account: &Account,
    seen: &impl Fn(&K) -> Option<u64>,
) -> bool {
    while let Some(event) = events.next().await {
        match event {
            Ok(WatchEvent::Added(it) | WatchEvent::Modified(it) | WatchEvent::Deleted(it)) => {
                if let Some(version) = &it.meta().resource_version {
                    at.clone_from(version);
                }
                if let Some(version) = seen(&it) {
                    account.tell(version);
                }
            }
            Ok(WatchEvent::Bookmark(mark)) => *at = mark.metadata.resource_version,
            Ok(WatchEvent::Error(status)) => return status.code == 410,
            Err(_) => return false,
        }
    }
    false
}
