//! Resource usage of the node, its pods and their containers.
//!
//! Samples are taken on demand and cached briefly. Rates are computed from the previous sample.

mod block_io;
pub mod cgroup;
pub mod disk;
mod host;
mod pressure;
mod prometheus;
mod summary;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use kijabi_common::clock::{self, Instant};

use self::cgroup::{Groups, Usage};
use self::disk::PodDisk;
pub(crate) use self::host::Interface;
pub(crate) use self::prometheus::{cadvisor, resource};
pub(crate) use self::summary::summary;
use crate::pod_manager::Known;
use crate::runtime::{PodRecord, RunState, Runtime, RuntimeError};
use crate::volume::Volumes;
use crate::{pod_resources, time};

/// How long a sample is cached.
const SAMPLE_TTL: Duration = Duration::from_secs(5);
/// The oldest sample that a rate is counted from.
const BEFORE_MAX: Duration = Duration::from_secs(120);
/// How long the first rates are measured.
const FIRST_RATE: Duration = Duration::from_millis(500);
/// The longest time for which disk usage is cached.
const DISK_TTL: Duration = Duration::from_secs(60);

/// Usage counters with the CPU rate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counters {
    pub(crate) usage: Usage,
    /// CPU usage since the previous sample.
    pub(crate) nano_cores: Option<u64>,
}

/// One container that runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ContainerSample {
    /// Its name in the pod; empty for the sandbox.
    pub(crate) name: String,
    pub(crate) id: String,
    pub(crate) image: String,
    pub(crate) group: String,
    /// Nanoseconds since the epoch.
    pub(crate) created_at: i64,
    pub(crate) counted: Counters,
}

/// One pod that runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PodSample {
    pub(crate) uid: String,
    pub(crate) name: String,
    pub(crate) namespace: String,
    pub(crate) group: String,
    /// Nanoseconds since the epoch.
    pub(crate) created_at: i64,
    pub(crate) counted: Counters,
    /// Its network interfaces; none with the host's network.
    pub(crate) network: Vec<Interface>,
    /// Its containers, the sandbox first.
    pub(crate) containers: Vec<ContainerSample>,
}

/// All counters at one moment.
#[derive(Clone, Debug)]
pub(crate) struct Sample {
    pub(crate) at: Timestamp,
    taken: Instant,
    pub(crate) node: Counters,
    pub(crate) network: Vec<Interface>,
    pub(crate) pods: Vec<PodSample>,
}

/// What pods have written to the disk, by uid.
pub(crate) type Disks = BTreeMap<String, PodDisk>;

/// Transfers of block devices, by cgroup and then by device file.
pub(crate) type Transfers = BTreeMap<String, Vec<(String, block_io::Transfers)>>;

/// The node whose pods are measured.
#[derive(Clone, Copy)]
pub(crate) struct StatsSources<'a> {
    pub(crate) runtime: &'a dyn Runtime,
    pub(crate) known: &'a Known,
    /// The cgroup above all pods.
    pub(crate) cgroup: &'a str,
    pub(crate) volumes: Option<&'a Volumes>,
}

/// Takes samples when they are asked for.
#[derive(Debug, Default)]
pub struct Stats {
    groups: Groups,
    last: tokio::sync::Mutex<Option<Arc<Sample>>>,
    disks: tokio::sync::Mutex<Option<(Instant, Arc<Disks>)>>,
}

impl Stats {
    /// A sample that is at most a few seconds old.
    pub(crate) async fn sample(&self, node: StatsSources<'_>) -> Result<Arc<Sample>, RuntimeError> {
        // Concurrent callers wait here and share the result.
        let mut last = self.last.lock().await;
        if let Some(sample) = last.as_ref().filter(|it| it.taken.elapsed() < SAMPLE_TTL) {
            return Ok(sample.clone());
        }
        let before = last.clone().filter(|it| it.taken.elapsed() < BEFORE_MAX);
        let before = match before {
            Some(before) => before,
            None => {
                let first = Arc::new(self.take(node, None).await?);
                tokio::time::sleep(FIRST_RATE).await;
                first
            }
        };
        let sample = Arc::new(self.take(node, Some(&before)).await?);
        *last = Some(sample.clone());
        Ok(sample)
    }

    /// The working set of a cgroup now, in bytes; 0 if there is no such group.
    pub(crate) fn working_set(&self, group: &str) -> u64 {
        self.groups.usage(group).map_or(0, |usage| usage.working_set_bytes)
    }

    /// What the cgroups of a sample have transferred, by cgroup and then by device file.
    pub(crate) async fn transfers(&self, sample: Arc<Sample>) -> Transfers {
        let groups = self.groups.clone();
        let read = kijabi_common::tasks::blocking(move || {
            let of_pod = |pod: &PodSample| {
                let containers = pod.containers.iter().map(|it| it.group.clone());
                containers.chain([pod.group.clone()]).collect::<Vec<_>>()
            };
            let named = |(number, it): (String, _)| Some((block_io::device_path(&number)?, it));
            let read = |group: String| {
                let devices = groups.block_io(&group).into_iter().filter_map(named).collect();
                (group, devices)
            };
            sample.pods.iter().flat_map(of_pod).chain(["/".to_owned()]).map(read).collect()
        });
        read.await.unwrap_or_default()
    }

    /// What pods have written to the disk, at most a minute ago.
    pub(crate) async fn disks(&self, node: StatsSources<'_>) -> Arc<Disks> {
        let mut last = self.disks.lock().await;
        if let Some((_, disks)) = last.as_ref().filter(|(expiry, _)| clock::now() < *expiry) {
            return disks.clone();
        }
        let begun = clock::now();
        let disks = Arc::new(disk::measure(node).await);
        // Small volumes are cheap to measure, so one that fills up is noticed soon.
        let lifetime = (begun.elapsed() * 50).clamp(SAMPLE_TTL, DISK_TTL);
        *last = Some((clock::now() + lifetime, disks.clone()));
        disks
    }

    /// Takes a new sample, with rates if there is one `before`.
    pub(crate) async fn take(
        &self,
        node: StatsSources<'_>,
        before: Option<&Arc<Sample>>,
    ) -> Result<Sample, RuntimeError> {
        let records = node.runtime.list().await?;
        let mut pods = Vec::new();
        for known in node.known.pods() {
            let uid = known.metadata.uid.as_deref().unwrap_or_default();
            if let Some(record) = records.get(uid) {
                let mut pod = named(uid, pod_resources::cgroup(node.cgroup, &known), record);
                name_images(&mut pod, &known);
                pods.push(pod);
            }
        }
        let (groups, before) = (self.groups.clone(), before.cloned());
        let counted =
            kijabi_common::tasks::blocking(move || count(&groups, pods, before.as_deref()));
        counted
            .await
            .map_err(|error| RuntimeError::Refused { code: "Internal", message: error.to_string() })
    }
}

/// A pod and its running containers, without usage.
fn named(uid: &str, group: String, record: &PodRecord) -> PodSample {
    let sandboxes = record.observed.sandboxes.iter().filter(|it| it.ready);
    let sandboxes = sandboxes.map(|it| ContainerSample {
        id: it.id.clone(),
        created_at: it.created_at,
        ..ContainerSample::default()
    });
    let containers = record.observed.containers.iter().filter(|it| it.state == RunState::Running);
    let containers = containers.map(|it| ContainerSample {
        name: it.name.clone(),
        id: it.id.clone(),
        image: it.image.clone(),
        created_at: it.created_at,
        ..ContainerSample::default()
    });
    let containers: Vec<_> = sandboxes.chain(containers).collect();
    PodSample {
        uid: uid.to_owned(),
        name: record.name.clone(),
        namespace: record.namespace.clone(),
        created_at: containers.first().map_or(0, |it| it.created_at),
        group,
        containers,
        ..PodSample::default()
    }
}

/// The runtime lists containers with their images' ids; dashboards select by the names.
fn name_images(sample: &mut PodSample, pod: &Pod) {
    let Some(status) = &pod.status else { return };
    let statuses = status.container_statuses.iter().chain(&status.init_container_statuses);
    for status in statuses.chain(&status.ephemeral_container_statuses).flatten() {
        if let Some(container) = sample.containers.iter_mut().find(|it| it.name == status.name) {
            container.image.clone_from(&status.image);
        }
    }
}

/// Reads the counters, and drops pods whose cgroup is gone.
fn count(groups: &Groups, mut pods: Vec<PodSample>, before: Option<&Sample>) -> Sample {
    let (at, taken) = (time::now(), clock::now());
    let since = before.map(|it| (taken.duration_since(it.taken), times_of(it)));
    let with_rate = |group: &str, created_at: i64, usage: Usage| {
        let since = since.as_ref().and_then(|(elapsed, times)| {
            let known = times.get(group).copied();
            let age = (at.as_nanosecond() as i64).saturating_sub(created_at);
            let is_new = known.is_none() && created_at > 0;
            let elapsed = elapsed.as_nanos() as u64;
            let elapsed = if is_new { elapsed.min(age.max(0) as u64) } else { elapsed };
            known.or(is_new.then_some(0)).map(|nanos| (nanos, elapsed))
        });
        Counters {
            usage,
            nano_cores: since.and_then(|(old, time)| rate(old, usage.cpu_nanos, time)),
        }
    };
    for pod in &mut pods {
        pod.containers.retain_mut(|it| {
            let mut places = crate::cgroup_names::of_container(&pod.group, &it.id).into_iter();
            let found = places.find_map(|group| Some((groups.usage(&group)?, group)));
            let Some((usage, group)) = found else { return false };
            (it.counted, it.group) = (with_rate(&group, it.created_at, usage), group);
            true
        });
        let usage = groups.usage(&pod.group).unwrap_or_default();
        pod.counted = with_rate(&pod.group, pod.created_at, usage);
        let process = pod.containers.iter().find_map(|it| groups.process(&it.group));
        pod.network = process.map(host::interfaces_of_pod).unwrap_or_default();
    }
    pods.retain(|pod| !pod.containers.is_empty());
    let node = with_rate("", 0, host::usage());
    Sample { at, taken, node, network: host::interfaces(), pods }
}

/// CPU times by cgroup.
fn times_of(sample: &Sample) -> BTreeMap<&str, u64> {
    let mut times = BTreeMap::from([("", sample.node.usage.cpu_nanos)]);
    for pod in &sample.pods {
        times.insert(&pod.group, pod.counted.usage.cpu_nanos);
        let containers = pod.containers.iter();
        times.extend(containers.map(|it| (it.group.as_str(), it.counted.usage.cpu_nanos)));
    }
    times
}

/// Nanocores, from the CPU time used in `elapsed` nanoseconds.
fn rate(before: u64, now: u64, elapsed: u64) -> Option<u64> {
    let used = u128::from(now.checked_sub(before)?);
    let rate = (used * 1_000_000_000).checked_div(u128::from(elapsed))?;
    u64::try_from(rate).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_cpu_time_by_time() {
        assert_eq!(rate(1_000, 501_000, 1_000_000), Some(500_000_000), "half a CPU");
        assert_eq!(rate(2, 1, 10), None, "the counter began anew");
        assert_eq!(rate(1, 2, 0), None);
    }

    #[test]
    fn a_container_started_since_the_last_sample_has_a_cpu_rate() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        write("cgroup.controllers", "");
        for group in ["p", "p/old", "p/new"] {
            write(&format!("{group}/cpu.stat"), "usage_usec 1000000");
        }
        let groups = Groups::at(root.path());
        let container = |id: &str, created_at| ContainerSample {
            id: id.to_owned(),
            group: format!("p/{id}"),
            created_at,
            ..ContainerSample::default()
        };
        let pod =
            |containers| PodSample { group: "p".to_owned(), containers, ..PodSample::default() };
        let mut first = count(&groups, vec![pod(vec![container("old", 1)])], None);
        assert_eq!(first.pods[0].containers[0].counted.nano_cores, None);
        first.taken = first.taken.checked_sub(Duration::from_secs(10)).unwrap();
        let now = time::now().as_nanosecond() as i64;
        let both = pod(vec![
            container("old", 1),
            container("new", now - 2_000_000_000),
            container("gone", 1),
        ]);
        let second = count(&groups, vec![both], Some(&first));
        let rates: Vec<_> =
            second.pods[0].containers.iter().map(|it| it.counted.nano_cores.unwrap()).collect();
        assert_eq!((rates.len(), rates[0]), (2, 0));
        assert!((400_000_000..=500_000_000).contains(&rates[1]), "a second of two: {rates:?}");
    }
}
