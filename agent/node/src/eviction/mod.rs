//! The eviction manager: evicts pods under memory, disk or PID pressure, and pods that exceed their
//! ephemeral storage limits.
//!
//! Under pressure it evicts one pod per period, since that may free enough.

mod containers;
mod images;
pub(crate) mod plan;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kijabi_common::tasks::Shutdown;

use self::images::Images;
use self::plan::{Candidate, Starved};
use crate::events::{EventType, Recorder};
pub(crate) use crate::kill_requests::Order;
pub use crate::kill_requests::Orders;
use crate::node::disks::Disks;
use crate::node::host::Host;
use crate::node::machine::{Pressure, memory_left};
use crate::runtime::DiskUse;
use crate::stats::{Stats, StatsSources};
use crate::volume::trash::Trash;

/// The kubelet's eviction monitoring period.
const POLL_PERIOD: Duration = Duration::from_secs(10);
/// The grace period of evicted pods.
const GRACE: Duration = Duration::from_secs(1);
/// Time for a pod that has filled the disk and exited to be seen as ended.
const SETTLE: Duration = Duration::from_secs(3);
/// Consecutive periods in which reclaimed space postpones an eviction. Short Jobs must not do so
/// forever.
const DEFERRALS_MAX: u32 = 3;
/// What a pod must have on a separate disk for images or logs to be evicted for it. Others may have filled it.
const RELIEF_MIN: DiskUse = DiskUse { bytes: 1 << 20, inodes: 1_000 };

/// The node whose resources are watched.
#[derive(Clone, Copy)]
pub(crate) struct Watched<'a> {
    pub(crate) host: &'a Host,
    pub(crate) pods: StatsSources<'a>,
    pub(crate) stats: &'a Stats,
    pub(crate) orders: &'a Orders,
    pub(crate) events: &'a Recorder,
}

/// Monitors the node until `shutdown`. `data` is a directory on the monitored disk.
pub(crate) async fn run(node: Watched<'_>, data: PathBuf, trash: Trash, shutdown: Shutdown) {
    let mut images = Images::new(node.host.settings.image_gc);
    let mut deferrals = 0;
    loop {
        tokio::select! {
            () = shutdown.wait() => return,
            () = tokio::time::sleep(POLL_PERIOD) => {}
        }
        images.collect_if_due(node.pods.runtime, &node.host.disks.images).await;
        let exceed = allocatable_memory_left(node) < 0;
        if node.host.pods_exceed_memory.swap(exceed, Ordering::Relaxed) != exceed {
            node.host.status_changed.notify_one();
        }
        let pods = node.pods.known.pods();
        if evict_over_limits(node, &pods).await {
            continue;
        }
        node.host.beside_logs.store(bytes_beside_logs(node).await, Ordering::Relaxed);
        let mut pressure = node.host.pressure(&data);
        if pressure.disk {
            let (trash, disk, settings) =
                (trash.clone(), data.join("volumes"), node.host.settings.clone());
            let is_short = move || Pressure::read(&disk, &settings).disk;
            _ = kijabi_common::tasks::blocking(move || trash.free_space(is_short)).await;
            pressure = node.host.pressure(&data);
            node.host.status_changed.notify_one();
        }
        if pressure.disk && !pressure.memory {
            tokio::time::sleep(SETTLE).await;
            let had_containers = containers::remove_ended(node.pods).await;
            let had_images =
                node.host.full_disks().images && images.free(node.pods.runtime, u64::MAX).await > 0;
            // The runtime deletes their files in the background.
            if (had_containers || had_images) && deferrals < DEFERRALS_MAX {
                deferrals += 1;
                continue;
            }
            pressure = node.host.pressure(&data);
        }
        deferrals = 0;
        let starved = [
            (pressure.memory, Starved::Memory),
            (pressure.disk, Starved::Disk),
            (pressure.pid, Starved::Processes),
        ];
        if let Some((_, starved)) = starved.into_iter().find(|(is_short, _)| *is_short) {
            node.host.status_changed.notify_one();
            evict_one(node, &node.pods.known.pods(), starved).await;
        }
    }
}

/// Allocatable memory less what all pods use: the kubelet's signal `allocatableMemory.available`
/// less its threshold. With reservations, pods reach their cgroup's limit while the machine has memory.
fn allocatable_memory_left(node: Watched<'_>) -> i64 {
    node.host.allocatable().1 - node.stats.working_set(node.pods.cgroup) as i64
}

/// Evicts pods that exceed their storage limits. Returns whether there were any.
async fn evict_over_limits(node: Watched<'_>, pods: &[Arc<Pod>]) -> bool {
    let limited: Vec<&Arc<Pod>> =
        pods.iter().filter(|pod| plan::is_evictable(pod) && plan::has_storage_limit(pod)).collect();
    if limited.is_empty() {
        return false;
    }
    let disks = node.stats.disks(node.pods).await;
    let mut any = false;
    for pod in limited {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        if let Some((signal, message)) = disks.get(uid).and_then(|disk| plan::over_limit(pod, disk))
        {
            let order = Order { reason: "Evicted", message, is_disruption: false, grace: GRACE };
            any |= evict(node, pod, signal, order);
        }
    }
    any
}

/// A pod from before a move of the data directory has its volumes on the old disk.
fn has_volumes_on_a_full_disk(node: Watched<'_>, uid: &str) -> bool {
    node.pods.volumes.is_some_and(|volumes| {
        let own = Disks { pods: volumes.pod_folder(uid), ..Disks::default() };
        own.shortage(&node.host.data_dir, &node.host.settings, 0).pods
    })
}

/// What pods have on the file system of the logs, if that is full.
async fn bytes_beside_logs(node: Watched<'_>) -> u64 {
    if !node.host.disks.shortage(&node.host.data_dir, &node.host.settings, u64::MAX).logs {
        return 0;
    }
    let mut bytes = 0;
    for (uid, disk) in &*node.stats.disks(node.pods).await {
        let volumes = disk.volumes.values().filter(|_| has_volumes_on_a_full_disk(node, uid));
        bytes += volumes.chain(disk.logs.values()).map(|it| it.bytes).sum::<u64>();
    }
    bytes
}

/// The pods, with what each has on the file systems that are full.
async fn disk_users(node: Watched<'_>, pods: &[Arc<Pod>]) -> Vec<Candidate> {
    let disks = node.stats.disks(node.pods).await;
    let held = containers::held(node.pods.runtime).await.unwrap_or_else(|error| {
        tracing::warn!(%error, "exited containers do not count in this eviction");
        BTreeMap::new()
    });
    let full = node.host.full_disks();
    let one = |pod: &Arc<Pod>| {
        let uid = pod.metadata.uid.as_deref()?;
        let mut disk = disks.get(uid)?.clone();
        let counts_volumes = has_volumes_on_a_full_disk(node, uid);
        disk.volumes.retain(|_, _| counts_volumes);
        disk.written.retain(|_, _| full.images);
        disk.logs.retain(|_, _| full.logs);
        let total = disk.total().bytes + held.get(uid).filter(|_| full.images).unwrap_or(&0);
        let names = disk.logs.keys().chain(disk.written.keys());
        let used = |name: &String| (name.clone(), disk.of_container(name).bytes as i64);
        let by_container = names.map(used).collect();
        (full.pods || total >= RELIEF_MIN.bytes || disk.total().inodes >= RELIEF_MIN.inodes)
            .then(|| Candidate { pod: pod.clone(), by_container, total: total as i64 })
    };
    pods.iter().filter_map(one).collect()
}

/// Evicts the highest-ranked pod.
async fn evict_one(node: Watched<'_>, pods: &[Arc<Pod>], starved: Starved) {
    let candidates = match starved {
        Starved::Disk => disk_users(node, pods).await,
        Starved::Memory | Starved::Processes => {
            // A cached sample may be older than the pod that causes the shortage.
            let Ok(sample) = node.stats.take(node.pods, None).await else { return };
            let one = |pod: &Arc<Pod>| {
                let uid = pod.metadata.uid.as_deref()?;
                let found = sample.pods.iter().find(|it| it.uid == uid)?;
                if starved == Starved::Processes {
                    let total = found.counted.usage.tasks as i64;
                    return Some(Candidate {
                        pod: pod.clone(),
                        by_container: BTreeMap::new(),
                        total,
                    });
                }
                let used = found
                    .containers
                    .iter()
                    .map(|it| (it.name.clone(), it.counted.usage.working_set_bytes as i64));
                let total = found.counted.usage.working_set_bytes as i64;
                Some(Candidate { pod: pod.clone(), by_container: used.collect(), total })
            };
            pods.iter().filter_map(one).collect()
        }
    };
    let is_evicting = |it: &Candidate| {
        node.orders.of(it.pod.metadata.uid.as_deref().unwrap_or_default()).is_some()
    };
    let candidates: Vec<Candidate> = candidates;
    // An eviction in progress may free enough.
    if candidates.iter().any(|it| plan::is_evictable(&it.pod) && is_evicting(it)) {
        return;
    }
    let Some(first) = plan::first_to_evict(candidates, starved) else { return };
    tracing::warn!(resource = starved.name(), "node pressure, evicting a pod");
    let threshold =
        node.host.settings.threshold("memory.available", node.host.machine.memory_bytes);
    let left = (starved == Starved::Memory).then(|| {
        let for_pods = allocatable_memory_left(node).saturating_add(threshold as i64).max(0);
        (threshold as i64, for_pods.min(memory_left().unwrap_or_default() as i64))
    });
    let message = plan::message(&first, starved, left);
    let signal = match starved {
        Starved::Memory if allocatable_memory_left(node) < 0 => "allocatableMemory.available",
        Starved::Memory => "memory.available",
        Starved::Disk => "nodefs.available",
        Starved::Processes => "pid.available",
    };
    let order = Order { reason: "Evicted", message, is_disruption: true, grace: GRACE };
    evict(node, &first.pod, signal, order);
}

fn evict(node: Watched<'_>, pod: &Pod, signal: &str, order: Order) -> bool {
    let message = order.message.clone();
    let is_new = node.orders.request(pod.metadata.uid.as_deref().unwrap_or_default(), order);
    if is_new {
        crate::metrics::evicted(signal);
        node.events.pod(pod, EventType::Warning, "Evicted", message);
    }
    is_new
}
