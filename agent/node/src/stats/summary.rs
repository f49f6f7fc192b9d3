//! Renders `/stats/summary` in Kubernetes' `stats/v1alpha1` format.

use std::path::Path;

use procfs::{CurrentSI as _, KernelStats};
use serde_json::{Value, json};

use super::cgroup::Usage;
use super::disk::{DiskUse, PodDisk};
use super::{Counters, Disks, Interface, PodSample, Sample};
use crate::time;

/// The capacity and usage of a file system.
struct FsStats {
    available: u64,
    capacity: u64,
    used: u64,
    inodes_free: u64,
    inodes: u64,
}

impl FsStats {
    fn at(path: &Path) -> Option<Self> {
        let found = rustix::fs::statvfs(path).ok()?;
        Some(Self {
            available: found.f_bavail * found.f_frsize,
            capacity: found.f_blocks * found.f_frsize,
            used: found.f_blocks.saturating_sub(found.f_bfree) * found.f_frsize,
            inodes_free: found.f_ffree,
            inodes: found.f_files,
        })
    }

    /// The file system's statistics with one consumer's usage.
    fn with(&self, at: &str, used: DiskUse) -> Value {
        json!({
            "time": at,
            "availableBytes": self.available,
            "capacityBytes": self.capacity,
            "usedBytes": used.bytes,
            "inodesFree": self.inodes_free,
            "inodes": self.inodes,
            "inodesUsed": used.inodes,
        })
    }
}

/// The whole document. Without `disks` it has only CPU and memory.
pub(crate) fn summary(
    node: &str,
    data: Option<&Path>,
    images: &Path,
    sample: &Sample,
    disks: Option<&Disks>,
) -> Value {
    let at = sample.at.to_string();
    let fs_stats = disks.and(data).and_then(FsStats::at);
    let mut of_node = json!({
        "nodeName": node,
        "startTime": started(0),
        "cpu": cpu(&at, &sample.node),
        "memory": memory(&at, &sample.node.usage),
        "swap": swap(&at, &sample.node.usage),
    });
    add_pressure(&mut of_node, &at, &sample.node.usage);
    if let Some(fs_stats) = &fs_stats {
        let whole = |it: &FsStats| {
            it.with(
                &at,
                DiskUse { bytes: it.used, inodes: it.inodes.saturating_sub(it.inodes_free) },
            )
        };
        let images = whole(FsStats::at(images).as_ref().unwrap_or(fs_stats));
        of_node["network"] = network(&at, &sample.network);
        of_node["runtime"] = json!({"imageFs": images, "containerFs": images});
        of_node["fs"] = whole(fs_stats);
    }
    let pods: Vec<Value> = sample
        .pods
        .iter()
        .map(|pod| {
            let disk = disks.map(|them| them.get(&pod.uid).cloned().unwrap_or_default());
            pod_item(&at, pod, fs_stats.as_ref().zip(disk.as_ref()))
        })
        .collect();
    json!({"node": of_node, "pods": pods})
}

fn pod_item(at: &str, pod: &PodSample, disk: Option<(&FsStats, &PodDisk)>) -> Value {
    let containers: Vec<Value> = pod
        .containers
        .iter()
        .filter(|it| !it.name.is_empty())
        .map(|it| {
            let mut item = json!({
                "name": it.name,
                "startTime": started(it.created_at),
                "cpu": cpu(at, &it.counted),
                "memory": memory(at, &it.counted.usage),
                "swap": swap(at, &it.counted.usage),
            });
            add_pressure(&mut item, at, &it.counted.usage);
            if let Some((fs_stats, disk)) = disk {
                let used = |them: &std::collections::BTreeMap<String, DiskUse>| {
                    them.get(&it.name).copied().unwrap_or_default()
                };
                item["rootfs"] = fs_stats.with(at, used(&disk.written));
                item["logs"] = fs_stats.with(at, used(&disk.logs));
            }
            item
        })
        .collect();
    let mut item = json!({
        "podRef": {"name": pod.name, "namespace": pod.namespace, "uid": pod.uid},
        "startTime": started(pod.created_at),
        "containers": containers,
        "cpu": cpu(at, &pod.counted),
        "memory": memory(at, &pod.counted.usage),
        "swap": swap(at, &pod.counted.usage),
        "process_stats": {"process_count": pod.counted.usage.tasks},
    });
    add_pressure(&mut item, at, &pod.counted.usage);
    if let Some((fs_stats, disk)) = disk {
        if !pod.network.is_empty() {
            item["network"] = network(at, &pod.network);
        }
        let volumes = disk.volumes.iter().map(|(name, used)| {
            let mut volume = fs_stats.with(at, *used);
            volume["name"] = name.as_str().into();
            volume
        });
        item["volume"] = volumes.collect();
        item["ephemeral-storage"] = fs_stats.with(at, disk.total());
    }
    item
}

/// A start in nanoseconds since the epoch; 0 is the machine's.
fn started(nanos: i64) -> String {
    let at = time::from_nanos(nanos).unwrap_or_else(|| {
        let started = KernelStats::current().map_or(0, |it| it.btime as i64);
        k8s_openapi::jiff::Timestamp::from_second(started).unwrap_or_default()
    });
    time::time(at).0.to_string()
}

fn cpu(at: &str, counted: &Counters) -> Value {
    let mut cpu = json!({"time": at, "usageCoreNanoSeconds": counted.usage.cpu_nanos});
    if let Some(rate) = counted.nano_cores {
        cpu["usageNanoCores"] = rate.into();
    }
    cpu
}

fn memory(at: &str, usage: &Usage) -> Value {
    let mut memory = json!({
        "time": at,
        "usageBytes": usage.memory_bytes,
        "workingSetBytes": usage.working_set_bytes,
        "rssBytes": usage.rss_bytes,
        "pageFaults": usage.page_faults,
        "majorPageFaults": usage.major_page_faults,
    });
    if let Some(limit) = usage.memory_limit {
        memory["availableBytes"] = limit.saturating_sub(usage.working_set_bytes).into();
    }
    memory
}

fn add_pressure(item: &mut Value, at: &str, usage: &Usage) {
    let all = usage.pressure;
    for (name, stalls) in [("cpu", all.cpu), ("memory", all.memory), ("io", all.io)] {
        if let Some(stalls) = stalls {
            item[name]["time"] = at.into();
            item[name]["psi"] = stalls.summary();
        }
    }
}

fn swap(at: &str, usage: &Usage) -> Value {
    json!({"time": at, "swapUsageBytes": usage.swap_bytes})
}

/// All interfaces; the first one's figures stand for the whole.
fn network(at: &str, interfaces: &[Interface]) -> Value {
    let one = |it: &Interface| {
        json!({
            "name": it.name,
            "rxBytes": it.received[0],
            "rxErrors": it.received[2],
            "txBytes": it.sent[0],
            "txErrors": it.sent[2],
        })
    };
    let main = interfaces.iter().find(|it| it.name == "eth0").or(interfaces.first());
    let mut network = main.map_or_else(|| json!({"name": ""}), one);
    network["time"] = at.into();
    network["interfaces"] = interfaces.iter().map(one).collect();
    network
}
