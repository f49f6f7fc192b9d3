//! Enforces NetworkPolicies for this node's pods, with one nftables table per IP family.
//!
//! A pod is isolated before its first container starts. The tables outlive the agent, and a
//! starting agent writes nothing until its caches have synced. The cluster's pods are watched only
//! once a policy exists.

// Differs from Kubernetes: this is part of the node agent.

mod copy;
mod plan;
mod pod_view;
mod rule_set;
mod table;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kijabi_client::cache::{Cache, Key, spawn_watch, spawn_watch_of};
use kijabi_client::events::{EventType, Recorder};
use kijabi_common::clock::{self, Instant};
use kijabi_common::ip::{Family, OfFamily as _};
use kijabi_common::tasks::{self, Shutdown};
use kube::runtime::watcher;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use self::copy::OwnedCopy;
use self::plan::{Inputs, Rules, plan};
use self::pod_view::{Member, PodView};
use self::rule_set::{RuleSet, removal};
use self::table::Leftovers;
use crate::limits::NAMESPACE_POLICY_RULES_MAX;
use crate::links::{self, Change, Setting};
use crate::nft::{TableId, nft};
use crate::proxy::kernel::filter_bridges;
use crate::ruleset::TableStamp;
use crate::services::Directory;
use crate::{Error, Monitor, Names, views};

/// The minimum time between transactions, which batches changes.
const PAUSE: Duration = Duration::from_millis(50);
/// Planning may use at most one part in this many of the time, whatever the cluster's size.
const SHARE: u32 = 10;
/// The period of full rewrites, which undo edits by others.
const REWRITE_PERIOD: Duration = Duration::from_secs(300);
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// How long the API may take to show the address of a pod that has started.
const STARTING_MAX: Duration = Duration::from_secs(60);
/// How long a pod that starts waits for its rules.
const RULES_WAIT_MAX: Duration = Duration::from_secs(10);

/// The rules of one node's pods.
#[derive(Debug)]
pub struct Isolation {
    node: String,
    names: Names,
    /// The service address of the cluster DNS.
    dns: Option<IpAddr>,
    policies: Arc<Cache<NetworkPolicy>>,
    pods: Arc<Cache<PodView>>,
    namespaces: Arc<Cache<Namespace>>,
    /// Pods that have an address which the API does not show yet, by uid and family.
    starting: Mutex<BTreeMap<(String, Family), (Instant, Member)>>,
    /// Numbers the requests of starting pods; `written` is the last one whose rules are in force.
    requested: AtomicU64,
    written: watch::Sender<u64>,
    wake: Notify,
    /// Where the built-in ingress connects from, by node.
    ingress: Mutex<BTreeMap<Key, Vec<IpAddr>>>,
    /// The pods that the table has rules for.
    isolated: Mutex<BTreeSet<IpAddr>>,
}

/// What the kernel has besides the rules.
struct Tables {
    /// The first table of each family that has one.
    written: Vec<TableStamp>,
    leftovers: [Leftovers; 2],
    copy: OwnedCopy,
}

// === impl Isolation ===

impl Isolation {
    /// Enforces nothing until it [runs](Self::run). `dns` is the address of the cluster DNS.
    pub fn with_dns(node: &str, names: &Names, dns: Option<IpAddr>) -> Arc<Self> {
        Arc::new(Self {
            node: node.to_owned(),
            names: names.clone(),
            dns,
            policies: Cache::new(&[]),
            pods: Cache::new(&[]),
            namespaces: Cache::new(&[]),
            starting: Mutex::default(),
            requested: AtomicU64::new(0),
            written: watch::Sender::new(0),
            wake: Notify::new(),
            ingress: Mutex::default(),
            isolated: Mutex::default(),
        })
    }

    /// Has the built-in ingress count as a pod of `kube-system`. `directory` must still be empty.
    pub fn admit_ingress(self: &Arc<Self>, directory: &Directory) {
        let this = self.clone();
        directory.nodes.subscribe(move |change| {
            let [old, new] = [&change.old, &change.new]
                .map(|it| it.as_ref().map(|node| node.ingress_sources()).unwrap_or_default());
            if old != new {
                let mut all = this.ingress.lock();
                all.insert(Key::of(&**change.latest()), new);
                all.retain(|_, sources| !sources.is_empty());
                this.wake.notify_one();
            }
        });
    }

    /// Waits until the rules for a pod's new addresses are in force.
    pub async fn isolate_all(&self, pod: &Pod, addresses: &[String]) -> Result<(), String> {
        let addresses: Vec<IpAddr> = addresses.iter().filter_map(|it| it.parse().ok()).collect();
        if addresses.is_empty() {
            return Ok(());
        }
        if tokio::time::timeout(RULES_WAIT_MAX, self.policies.wait_synced()).await.is_err() {
            return Err("the pod's network policies are not known: the node has not been able to \
                        list NetworkPolicies"
                .to_owned());
        }
        if self.policies.is_empty() {
            return Ok(());
        }
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let mut is_known = true;
        for address in &addresses {
            let (key, member) = ((uid.clone(), address.family()), Member::starting(pod, *address));
            let mut starting = self.starting.lock();
            if starting.get(&key).is_none_or(|(_, known)| *known != member) {
                starting.insert(key, (clock::now(), member));
                is_known = false;
            }
        }
        if is_known {
            // An earlier container has waited.
            return Ok(());
        }
        let number = self.requested.fetch_add(1, Ordering::SeqCst) + 1;
        self.wake.notify_one();
        let mut written = self.written.subscribe();
        let written = written.wait_for(|written| *written >= number);
        if tokio::time::timeout(RULES_WAIT_MAX, written).await.is_err() {
            self.starting.lock().retain(|key, _| key.0 != uid);
            return Err("the pod's network policies are not in force".to_owned());
        }
        let is_isolated = addresses.iter().any(|it| self.isolated.lock().contains(it));
        if is_isolated && !filter_bridges().await {
            self.starting.lock().retain(|key, _| key.0 != uid);
            let why = "without the kernel module br_netfilter, network policies do not apply between \
                       the pods of a node";
            return Err(why.to_owned());
        }
        Ok(())
    }

    /// Maintains the tables until `shutdown`, and leaves them in place for the running containers.
    pub async fn run(
        self: Arc<Self>,
        client: kube::Client,
        monitor: Arc<Monitor>,
        events: Recorder,
        shutdown: Shutdown,
    ) {
        let (this, api) = (self.clone(), kube::Api::all(client.clone()));
        self.policies.subscribe(move |_| this.wake.notify_one());
        let (config, cache) = (watcher::Config::default(), self.policies.clone());
        spawn_watch("agent-networkpolicies", api, config, cache, shutdown.clone());
        tokio::select! {
            () = shutdown.wait() => {}
            () = self.keep_table(&client, &monitor, &events, &shutdown) => {}
        }
    }

    async fn keep_table(
        self: &Arc<Self>,
        client: &kube::Client,
        monitor: &Monitor,
        events: &Recorder,
        shutdown: &Shutdown,
    ) {
        self.policies.wait_synced().await;
        let (mut is_following, mut changes) = (false, monitor.rules());
        let (mut rules, copy) = (None, OwnedCopy::new(&self.names));
        let mut tables = Tables { written: Vec::new(), leftovers: Default::default(), copy };
        let mut anew = clock::now() + REWRITE_PERIOD;
        loop {
            // One list for both steps: rules must not be planned for policies whose pods are unknown.
            let requested = self.requested.load(Ordering::SeqCst);
            let policies = self.policies.all();
            if !is_following && !policies.is_empty() {
                is_following = true;
                self.watch_pods(client, shutdown).await;
                continue;
            }
            let began = clock::now();
            if began >= anew {
                (rules, anew) = (None, began + REWRITE_PERIOD);
            }
            let this = self.clone();
            let planning = move || RuleSet(Family::ALL.map(|it| this.rules(&policies, it)));
            let Ok(wanted) = tasks::blocking(planning).await else { return };
            self.report_over_budget(rules.as_ref(), &wanted, events);
            // No event marks the end of a pod that the API has never shown with an address.
            let is_starting = !self.starting.lock().is_empty();
            let mut due = if is_starting { anew.min(clock::now() + STARTING_MAX) } else { anew };
            match self.write(rules.take(), &wanted, &mut tables).await {
                Ok(()) => {
                    let pods = wanted.0.iter().flat_map(|it| it.pods.keys());
                    *self.isolated.lock() = pods.map(|(_, pod)| *pod).collect();
                    rules = Some(wanted);
                    self.written.send_replace(requested);
                }
                Err(error) => {
                    tracing::error!(%error, "network policies are not in force as they should be");
                    due = clock::now() + RETRY_AFTER;
                }
            }
            let pause = PAUSE.max((clock::now() - began) * SHARE);
            let woken = self.wait_for_change(began, pause, requested);
            tokio::select! {
                () = tokio::time::sleep_until(due) => {}
                () = woken => {}
                () = lost(&tables.written, &mut changes) => {
                    tracing::warn!("the table of network policies was removed; restoring it");
                    rules = None;
                }
            }
        }
    }

    /// Waits for a change and for the end of the pause. A pod that starts cuts the pause short, or
    /// one namespace's large policies would keep the pods of all others waiting.
    async fn wait_for_change(&self, began: Instant, pause: Duration, requested: u64) {
        self.wake.notified().await;
        tokio::time::sleep_until(began + PAUSE).await;
        while clock::now() < began + pause && self.requested.load(Ordering::SeqCst) == requested {
            tokio::time::sleep_until((clock::now() + PAUSE).min(began + pause)).await;
        }
    }

    /// Records an event for each policy that has just exceeded its budget.
    fn report_over_budget(&self, old: Option<&RuleSet>, new: &RuleSet, events: &Recorder) {
        let over = |rules: &RuleSet| -> BTreeSet<Key> {
            rules.0.iter().flat_map(|it| it.over_budget.iter().cloned()).collect()
        };
        let (old, new) = (old.map(over).unwrap_or_default(), over(new));
        for policy in new.difference(&old).filter_map(|key| self.policies.get(key)) {
            let why = format!(
                "some of its rules allow nothing on node {}: the pods of its namespace there need more \
                 than {NAMESPACE_POLICY_RULES_MAX} pairs of a peer and a port",
                self.node
            );
            events.note(&*policy, EventType::Warning, "TooManyRules", "Enforce", why);
        }
    }

    /// Starts to watch all pods and namespaces, and returns once they are listed.
    async fn watch_pods(self: &Arc<Self>, client: &kube::Client, shutdown: &Shutdown) {
        let (config, this) = (watcher::Config::default, self.clone());
        self.pods.subscribe(move |_| this.wake.notify_one());
        let (cache, stop) = (self.pods.clone(), shutdown.clone());
        spawn_watch_of("agent-all-pods", client.clone(), views::pods(), cache, stop);
        let this = self.clone();
        self.namespaces.subscribe(move |change| {
            let labels = |it: &Option<Arc<Namespace>>| Some(it.as_ref()?.metadata.labels.clone());
            if labels(&change.old) != labels(&change.new) {
                this.wake.notify_one();
            }
        });
        let api = kube::Api::all(client.clone());
        spawn_watch("agent-namespaces", api, config(), self.namespaces.clone(), shutdown.clone());
        self.pods.wait_synced().await;
        self.namespaces.wait_synced().await;
    }

    /// The rules of one family as they should be now.
    fn rules(&self, policies: &[Arc<NetworkPolicy>], family: Family) -> Rules {
        if policies.is_empty() {
            return Rules::default();
        }
        let mut starting = self.starting.lock().clone();
        starting.retain(|key, _| key.1 == family);
        let mut pods = Vec::new();
        for pod in self.pods.all() {
            let Some(member) = pod.member(&self.node, family) else { continue };
            let key = (kube::Resource::meta(&*pod).uid.clone().unwrap_or_default(), family);
            // The API may still show the address that the pod had before.
            if starting.get(&key).is_some_and(|(_, it)| it.address == member.address) {
                starting.remove(&key);
            }
            pods.push(member);
        }
        starting.retain(|_, (since, _)| since.elapsed() < STARTING_MAX);
        self.starting.lock().retain(|_, (since, _)| since.elapsed() < STARTING_MAX);
        pods.extend(starting.into_values().map(|(_, member)| member));
        let is_of_it = |address: &IpAddr| address.family() == family;
        let ingress = self.ingress.lock().values().flatten().copied().filter(is_of_it).collect();
        let (policies, dns) = (policies.to_vec(), self.dns.filter(is_of_it));
        plan(&Inputs { family, policies, ingress, namespaces: self.namespaces.all(), pods, dns })
    }

    /// Writes the rules. `old` is what the kernel has, if known.
    async fn write(
        &self,
        old: Option<RuleSet>,
        new: &RuleSet,
        tables: &mut Tables,
    ) -> Result<(), Error> {
        let (Tables { written, leftovers, copy }, name) = (tables, table_name(&self.names));
        if old.as_ref() == Some(new) && leftovers.iter().all(|it| *it == Leftovers::default()) {
            return Ok(());
        }
        match old.filter(|old| !new.is_empty() && old.families().eq(new.families())) {
            None => {
                written.clear();
                nft(&new.whole(&name)).await?;
                for family in new.families() {
                    written.push(TableStamp::note(&TableId::new(family, &name), "to-pods").await);
                }
                if !new.is_empty() {
                    self.filter_own_bridge().await;
                }
                copy.replace(new).await?;
                *leftovers = Default::default();
            }
            Some(old) => {
                nft(&new.change_from(&old, &name)).await?;
                copy.change(&old, new).await?;
                for (family, left) in Family::ALL.into_iter().zip(&mut *leftovers) {
                    left.follow(old.of(family), new.of(family));
                }
            }
        }
        match nft(&removal(leftovers, &name)).await {
            Ok(()) => copy.remove(&std::mem::take(leftovers)).await,
            Err(error) => tracing::debug!(%error, "rules that nothing uses stay for now"),
        }
        Ok(())
    }

    /// Has the bridge's packets pass the tables also while `sysctl --system` has turned that off for
    /// all bridges.
    async fn filter_own_bridge(&self) {
        if let Err(error) =
            links::apply([Change::Set(self.names.bridge(), Setting::Filtered)]).await
        {
            tracing::debug!(%error, "policies depend on bridge-nf-call-iptables");
        }
    }
}

/// Resolves when one of the tables has been removed or replaced.
async fn lost(tables: &[TableStamp], changes: &mut watch::Receiver<()>) {
    // It checks first: an earlier call may have been cancelled after it had seen a change.
    while !tables.is_empty() {
        for table in tables {
            if table.is_lost().await {
                return;
            }
        }
        let _ = changes.changed().await;
    }
    std::future::pending::<()>().await;
}

/// Removes the tables, once no agent runs here any more.
pub async fn remove(names: &Names) -> Result<(), Error> {
    OwnedCopy::new(names).replace(&RuleSet::default()).await?;
    nft(&RuleSet::default().whole(&table_name(names))).await
}

fn table_name(names: &Names) -> String {
    format!("{}-policies", names.nft_table())
}
