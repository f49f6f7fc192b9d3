//! Ranks pods for eviction, checks ephemeral storage limits, and builds the kubelet's messages.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::pod_resources::peak;
use crate::pod_spec::{app_containers, init_containers, is_sidecar};
use crate::pod_state::{has_ended, is_critical};
use crate::quantity::{binary, units};
use crate::stats::disk::{DiskUse, PodDisk};

const STORAGE: &str = "ephemeral-storage";

/// The resource under pressure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Starved {
    Memory,
    Disk,
    Processes,
}

impl Starved {
    /// Its name in messages.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Disk => STORAGE,
            Self::Processes => "pids",
        }
    }
}

/// A pod with its usage of the starved resource.
#[derive(Clone, Debug)]
pub(crate) struct Candidate {
    pub(crate) pod: Arc<Pod>,
    pub(crate) by_container: BTreeMap<String, i64>,
    pub(crate) total: i64,
}

fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    let spec = pod.spec.iter();
    spec.flat_map(|it| it.containers.iter().chain(it.init_containers.iter().flatten()))
}

fn amount<'a>(container: &'a Container, of_limit: bool, name: &str) -> Option<&'a Quantity> {
    let resources = container.resources.as_ref()?;
    let amounts = if of_limit { &resources.limits } else { &resources.requests };
    amounts.as_ref()?.get(name)
}

fn request(container: &Container, name: &str) -> i64 {
    amount(container, false, name).and_then(units).unwrap_or(0)
}

/// Whether a pod may be evicted at all.
pub(crate) fn is_evictable(pod: &Pod) -> bool {
    !is_critical(pod) && pod.metadata.deletion_timestamp.is_none() && !has_ended(pod)
}

/// Ranks by whether usage exceeds the request, then by priority, then by usage.
pub(crate) fn first_to_evict(candidates: Vec<Candidate>, starved: Starved) -> Option<Candidate> {
    let mut candidates: Vec<_> =
        candidates.into_iter().filter(|it| is_evictable(&it.pod)).collect();
    candidates.sort_by_key(|it| {
        let asked = containers(&it.pod)
            .map(|one| request(one, starved.name()))
            .fold(0, i64::saturating_add);
        let asked = if starved == Starved::Processes { 0 } else { asked };
        let priority = it.pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
        let exceeds = it.total > asked && starved != Starved::Processes;
        (!exceeds, priority, std::cmp::Reverse(it.total - asked))
    });
    candidates.into_iter().next()
}

/// The eviction message. `left` is the threshold and the available amount.
pub(crate) fn message(one: &Candidate, starved: Starved, left: Option<(i64, i64)>) -> String {
    let name = starved.name();
    let mut text = format!("The node was low on resource: {name}. ");
    if let Some((threshold, available)) = left {
        let (threshold, available) = (binary(threshold), binary(available));
        let _ = write!(text, "Threshold quantity: {threshold}, available: {available}. ");
    }
    for container in containers(&one.pod) {
        let used = one.by_container.get(&container.name).copied().unwrap_or(0);
        if used > request(container, name) {
            let asked = amount(container, false, name).map_or("0", |it| &it.0);
            let (container, used) = (&container.name, binary(used));
            let _ = write!(
                text,
                "Container {container} was using {used}, request is {asked}, has larger consumption of {name}. "
            );
        }
    }
    text
}

/// Whether a pod has an ephemeral storage or `emptyDir` limit.
pub(crate) fn has_storage_limit(pod: &Pod) -> bool {
    let volumes = pod.spec.iter().flat_map(|it| it.volumes.iter().flatten());
    let mut empty = volumes.filter_map(|it| it.empty_dir.as_ref());
    empty.any(|it| it.size_limit.is_some())
        || containers(pod).any(|it| amount(it, true, STORAGE).is_some())
}

/// The kubelet's signal and message, if a pod exceeds a storage limit.
pub(crate) fn over_limit(pod: &Pod, disk: &PodDisk) -> Option<(&'static str, String)> {
    let exceeds = |used: DiskUse, limit: &Quantity| {
        units(limit).is_some_and(|limit| limit > 0 && used.bytes > limit as u64)
    };
    for volume in pod.spec.iter().flat_map(|it| it.volumes.iter().flatten()) {
        let limit = volume.empty_dir.as_ref().and_then(|it| it.size_limit.as_ref());
        if let (Some(limit), Some(used)) = (limit, disk.volumes.get(&volume.name))
            && exceeds(*used, limit)
        {
            let name = &volume.name;
            let why =
                format!("Usage of EmptyDir volume {name:?} exceeds the limit {:?}. ", limit.0);
            return Some(("emptydirfs.limit", why));
        }
    }
    let sidecars = init_containers(pod).iter().filter(|it| is_sidecar(it));
    let mut lasting = app_containers(pod).iter().chain(sidecars);
    let limit = |it: &Container| amount(it, true, STORAGE).and_then(units);
    // As in Kubernetes, containers without a limit add nothing to the pod's.
    let sum = peak(pod, |it| limit(it).or(Some(0))).unwrap_or(0);
    if lasting.clone().any(|it| limit(it).is_some()) && disk.total().bytes > sum as u64 {
        let sum = binary(sum);
        let why = format!(
            "Pod ephemeral local storage usage exceeds the total limit of containers {sum}. "
        );
        return Some(("ephemeralpodfs.limit", why));
    }
    let why = lasting.find_map(|it| {
        let limit = amount(it, true, STORAGE)?;
        let name = &it.name;
        exceeds(disk.of_container(name), limit).then(|| {
            format!("Container {name} exceeded its local ephemeral storage limit {:?}. ", limit.0)
        })
    })?;
    Some(("ephemeralcontainerfs.limit", why))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::pod_state::CRITICAL;

    fn candidate(name: &str, priority: i32, request: &str, used: i64) -> Candidate {
        let pod = json!({"metadata": {"name": name}, "spec": {"priority": priority,
            "containers": [{"name": "c", "resources": {"requests": {"memory": request}}}]}});
        let by_container = BTreeMap::from([("c".to_owned(), used)]);
        Candidate { pod: Arc::new(serde_json::from_value(pod).unwrap()), by_container, total: used }
    }

    #[test]
    fn pods_that_exceed_their_requests_are_evicted_first() {
        let first = |them: Vec<Candidate>| {
            first_to_evict(them, Starved::Memory).map(|it| it.pod.metadata.name.clone().unwrap())
        };
        let modest = || candidate("modest", 0, "100Mi", 90 << 20);
        let greedy = || candidate("greedy", 10, "1Mi", 50 << 20);
        assert_eq!(first(vec![modest(), greedy()]).unwrap(), "greedy");
        let greedier = candidate("greedier", 10, "0", 60 << 20);
        assert_eq!(first(vec![greedy(), greedier]).unwrap(), "greedier");
        assert_eq!(first(vec![candidate("critical", CRITICAL, "0", 1 << 40)]), None);
    }

    #[test]
    fn absurd_limits_do_not_overflow() {
        let greedy = json!({"name": "c", "resources": {"limits": {STORAGE: "7Ei"}}});
        let pod =
            serde_json::from_value(json!({"spec": {"containers": [greedy, greedy]}})).unwrap();
        assert_eq!(over_limit(&pod, &PodDisk::default()), None);
    }

    #[test]
    fn the_eviction_message_names_the_resource_and_container() {
        let one = candidate("p", 0, "1Mi", 5 << 20);
        assert_eq!(
            message(&one, Starved::Memory, Some((100 << 20, 3_000 << 10))),
            "The node was low on resource: memory. Threshold quantity: 100Mi, available: 3000Ki. Container c was using 5Mi, request is 1Mi, has larger consumption of memory. "
        );
    }

    #[test]
    fn a_sidecar_has_a_limit_of_its_own_and_adds_it_to_that_of_later_init_containers() {
        let limited = |name: &str, policy: Value, limit: &str| json!({"name": name, "restartPolicy": policy, "resources": {"limits": {STORAGE: limit}}});
        let inits =
            [limited("sidecar", json!("Always"), "2Mi"), limited("init", Value::Null, "4Mi")];
        let spec = json!({"initContainers": inits, "containers": [{"name": "main"}]});
        let pod = serde_json::from_value(json!({"spec": spec})).unwrap();
        let verdict = |name: &str, mebibytes: u64| {
            let written = [(name.to_owned(), DiskUse { bytes: mebibytes << 20, inodes: 1 })].into();
            over_limit(&pod, &PodDisk { written, ..PodDisk::default() }).map(|it| it.1)
        };
        assert_eq!(verdict("sidecar", 2), None);
        assert_eq!(
            verdict("sidecar", 3).unwrap(),
            "Container sidecar exceeded its local ephemeral storage limit \"2Mi\". "
        );
        assert_eq!(verdict("init", 6), None);
        assert!(verdict("init", 7).unwrap().ends_with("total limit of containers 6Mi. "));
    }

    #[test]
    fn limits_of_volumes_pods_and_containers() {
        let pod = |limits: Value, size: Value| -> Pod {
            serde_json::from_value(json!({"spec": {
                "containers": [{"name": "a", "resources": {"limits": limits}}, {"name": "b"}],
                "volumes": [{"name": "v", "emptyDir": {"sizeLimit": size}}]}}))
            .unwrap()
        };
        let used = |bytes| BTreeMap::from([("v".to_owned(), DiskUse { bytes, inodes: 1 })]);
        let disk = PodDisk { volumes: used(2 << 20), ..PodDisk::default() };
        let small = pod(json!({}), json!("1Mi"));
        assert!(has_storage_limit(&small));
        assert_eq!(
            over_limit(&small, &disk).unwrap(),
            (
                "emptydirfs.limit",
                "Usage of EmptyDir volume \"v\" exceeds the limit \"1Mi\". ".into()
            )
        );
        assert_eq!(over_limit(&pod(json!({}), json!("3Mi")), &disk), None);
        assert_eq!(
            over_limit(&pod(json!({STORAGE: "1Mi"}), Value::Null), &disk).unwrap(),
            (
                "ephemeralpodfs.limit",
                "Pod ephemeral local storage usage exceeds the total limit of containers 1Mi. "
                    .into()
            )
        );
        assert!(!has_storage_limit(&pod(json!({}), Value::Null)));
    }
}
