//! The status of this node's `kube-proxy` and `coredns` pods.
//!
//! Both are ready while the kernel has accepted the proxy's last change, because queries reach the DNS
//! server through the proxy's rules. A new `kube-proxy` pod has the proxy write all of its rules anew,
//! which is what that pod is restarted for.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kijabi_common::ip::Dual;
use kijabi_network::proxy::{Control, LocalDns};
use kube::ResourceExt as _;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::{DNS, PROXY, Run, status};
use crate::api::{ApiError, ObjectSource};
use crate::pod_manager::addons::{Addons, NAMESPACE};
use crate::pod_spec::app_containers;
use crate::pod_state::{has_ended, is_ready};
use crate::time;

const RETRY_EVERY: Duration = Duration::from_secs(5);

/// What writes the add-on pods of a node.
pub(crate) struct Reporter<'a> {
    pub(crate) addons: &'a Addons,
    pub(crate) source: &'a dyn ObjectSource,
    pub(crate) ip: Dual<IpAddr>,
    pub(crate) forwards_services: bool,
}

/// Keeps the add-on pods' status up to date until dropped. `dns` is the DNS server, if it runs.
pub(crate) async fn report(node: Reporter<'_>, proxy: Arc<Control>, dns: Option<LocalDns>) {
    let agent_started = time::time(time::now());
    let (mut pods, mut synced) = (node.addons.0.subscribe(), proxy.is_synced.subscribe());
    let mut resynced_for = None;
    loop {
        let current: Vec<_> = pods.borrow_and_update().values().cloned().collect();
        let is_synced = *synced.borrow_and_update();
        let mut has_failed = false;
        for pod in current {
            let is_proxy = app_containers(&pod).iter().any(|it| it.name == PROXY);
            if is_proxy && container(&pod).is_none() && resynced_for != pod.metadata.uid {
                resynced_for = pod.uid();
                proxy.resync.notify_one();
            }
            let is_ready =
                is_synced && if is_proxy { node.forwards_services } else { dns.is_some() };
            let address = dns
                .and_then(|it| it.standby.or(it.address.filter(|_| has_standby_port(&pod))))
                .filter(|_| !is_proxy);
            if let Err(ApiError::Other(error)) =
                sync(&node, &pod, is_ready, address, &agent_started).await
            {
                tracing::warn!(error, pod = pod.name_any(), "cannot update an add-on's pod");
                has_failed = true;
            }
        }
        tokio::select! {
            _ = pods.changed() => {}
            _ = synced.changed() => {}
            () = tokio::time::sleep(RETRY_EVERY), if has_failed => {}
        }
    }
}

/// Deletes a second `coredns` pod of this node, so that the scheduler moves it: the first node of a
/// cluster gets both. It happens once for each number of `nodes`, in case the pod comes back.
pub(crate) async fn spread(node: Reporter<'_>, mut nodes: watch::Receiver<usize>) {
    let (mut pods, mut tried) = (node.addons.0.subscribe(), 1);
    let is_running_dns = |pod: &Arc<Pod>| {
        container(pod).is_some_and(|it| it.name == DNS) && pod.metadata.deletion_timestamp.is_none()
    };
    loop {
        let count = *nodes.borrow_and_update();
        tried = tried.min(count).max(1);
        let second =
            pods.borrow_and_update().values().filter(|it| is_running_dns(it)).nth(1).cloned();
        if let Some(pod) = second.filter(|_| count > tried) {
            tried = count;
            let (name, uid) = (pod.name_any(), pod.uid().unwrap_or_default());
            if let Err(ApiError::Other(error)) =
                node.source.delete_pod(NAMESPACE, &name, &uid).await
            {
                tracing::warn!(error, pod = name, "cannot move an add-on's pod to another node");
            }
        }
        tokio::select! {
            _ = pods.changed() => {}
            Ok(()) = nodes.changed() => {}
        }
    }
}

async fn sync(
    node: &Reporter<'_>,
    pod: &Pod,
    is_ready: bool,
    address: Option<IpAddr>,
    agent_started: &Time,
) -> Result<(), ApiError> {
    let (name, uid) = (pod.name_any(), pod.uid().unwrap_or_default());
    if pod.metadata.deletion_timestamp.is_some() {
        return node.source.delete_pod(NAMESPACE, &name, &uid).await;
    }
    let now = time::time(time::now());
    let has_moved = has_other_address(pod, node.ip.first(), address);
    let Some(run) = changed_run(pod, is_ready, has_moved, agent_started, &now) else {
        return Ok(());
    };
    // The precondition makes a concurrent change cause another sync.
    let metadata = json!({"uid": uid, "resourceVersion": pod.metadata.resource_version});
    let mut status = json!(status(pod, &run, node.ip, &now));
    if let Some(ip) = address.filter(|_| status.get("podIP").is_none()) {
        status["podIP"] = json!(ip);
        status["podIPs"] = json!([{"ip": ip}]);
    }
    drop_former_addresses(&mut status, &json!(pod.status));
    let patch = json!({"metadata": metadata, "status": status});
    let _turn = node.source.status_turn(NAMESPACE, false).await;
    node.source.patch_pod_status(NAMESPACE, &name, patch).await.map(drop)
}

/// Lists merge by their key, so a patch must name the addresses that the pod had before: the node's
/// own, or one of a pod range that the node had before it joined again.
fn drop_former_addresses(status: &mut Value, before: &Value) {
    for field in ["hostIPs", "podIPs"] {
        let Some(list) = status.get_mut(field).and_then(Value::as_array_mut) else { continue };
        for former in before[field].as_array().into_iter().flatten() {
            if !list.contains(former) {
                list.push(json!({"$patch": "delete", "ip": former["ip"]}));
            }
        }
    }
}

/// Whether the Service would lead to the port at which the node's own address answers.
fn has_standby_port(pod: &Pod) -> bool {
    let mut ports = app_containers(pod).iter().flat_map(|it| it.ports.iter().flatten());
    ports.any(|it| it.container_port == i32::from(kijabi_network::dns::STANDBY_PORT))
}

fn container(pod: &Pod) -> Option<&ContainerStatus> {
    pod.status.as_ref()?.container_statuses.as_ref()?.first()
}

/// Whether the pod shows an address that the node or its DNS server no longer has.
fn has_other_address(pod: &Pod, node: IpAddr, dns: Option<IpAddr>) -> bool {
    let Some(status) = &pod.status else { return false };
    let differs = |shown: &Option<String>, own: Option<IpAddr>| {
        shown.as_ref().zip(own).is_some_and(|(shown, own)| shown.parse() != Ok(own))
    };
    let is_on_host = pod.spec.as_ref().and_then(|it| it.host_network) == Some(true);
    differs(&status.host_ip, Some(node)) || differs(&status.pod_ip, dns.filter(|_| !is_on_host))
}

/// The run to report, unless the pod shows it already. A run from before the agent's start has ended,
/// and so has one at another address: start times are whole seconds, and the clock may have gone back.
fn changed_run(
    pod: &Pod,
    ready: bool,
    has_moved: bool,
    agent_started: &Time,
    now: &Time,
) -> Option<Run> {
    if has_ended(pod) {
        return None;
    }
    let started_at = now.max(agent_started).clone();
    let Some(shown) = container(pod) else {
        return Some(Run { started_at, restarts: 0, is_ready: ready });
    };
    let restarts = shown.restart_count;
    match shown.state.as_ref().and_then(|it| it.running.as_ref()?.started_at.clone()) {
        Some(started_at) if started_at >= *agent_started && !has_moved => {
            // The node lifecycle controller changes the condition alone.
            let is_current = |status: &PodStatus| {
                is_ready(status) == ready && status.observed_generation == pod.metadata.generation
            };
            let is_shown = shown.ready == ready && pod.status.as_ref().is_some_and(is_current);
            (!is_shown).then_some(Run { started_at, restarts, is_ready: ready })
        }
        _ => Some(Run { started_at, restarts: restarts.saturating_add(1), is_ready: ready }),
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::jiff::Timestamp;
    use kijabi_network::dns::POD_IMAGE;

    use super::*;
    use crate::pod_manager::addons::is_addon;

    fn pod(namespace: &str, container: &str, image: &str) -> Pod {
        serde_json::from_value(json!({
            "metadata": {"namespace": namespace},
            "spec": {"containers": [{"name": container, "image": image}]},
        }))
        .unwrap()
    }

    fn at(second: i64) -> Time {
        Time(Timestamp::from_second(second).unwrap())
    }

    #[test]
    fn other_namespaces_and_images_are_ordinary_pods() {
        assert!(is_addon(&pod(NAMESPACE, DNS, POD_IMAGE)));
        assert!(!is_addon(&pod("default", DNS, POD_IMAGE)));
        assert!(!is_addon(&pod(NAMESPACE, DNS, "coredns:1.13.1")));
        assert!(!is_addon(&pod(NAMESPACE, "etcd", POD_IMAGE)));
    }

    #[test]
    fn an_address_of_a_former_pod_range_is_deleted() {
        let host = json!([{"ip": "192.0.2.1"}]);
        let before = json!({"hostIPs": host, "podIPs": [{"ip": "172.16.1.0"}]});
        let mut status = json!({"hostIPs": host, "podIPs": [{"ip": "172.16.0.0"}]});
        drop_former_addresses(&mut status, &before);
        let own = json!([{"ip": "172.16.0.0"}, {"$patch": "delete", "ip": "172.16.1.0"}]);
        assert_eq!(status, json!({"hostIPs": host, "podIPs": own}));
    }

    #[test]
    fn a_new_address_is_reported_within_the_second_of_the_last_start() {
        let (node, dns) = (IpAddr::from([192, 0, 2, 1]), IpAddr::from([172, 16, 1, 0]));
        let mut pod = pod(NAMESPACE, DNS, POD_IMAGE);
        let run = Run { started_at: at(10), restarts: 0, is_ready: true };
        let shown = status(&pod, &run, node.into(), &at(10));
        pod.status.insert(shown).pod_ip = Some(dns.to_string());
        let restarts = |node, dns| {
            let has_moved = has_other_address(&pod, node, dns);
            changed_run(&pod, true, has_moved, &at(10), &at(10)).map(|it| it.restarts)
        };
        assert_eq!(restarts(node, Some(dns)), None);
        assert_eq!(restarts(node, None), None);
        assert_eq!(restarts([192, 0, 2, 2].into(), Some(dns)), Some(1));
        assert_eq!(restarts(node, Some(IpAddr::from([172, 16, 2, 0]))), Some(1));
    }

    #[test]
    fn a_new_generation_is_reported_once_in_every_condition() {
        let mut pod = pod(NAMESPACE, PROXY, POD_IMAGE);
        for generation in [Some(1), Some(2)] {
            pod.metadata.generation = generation;
            let run = changed_run(&pod, true, false, &at(10), &at(10)).unwrap();
            let shown = status(&pod, &run, "192.0.2.1".parse().unwrap(), &at(10));
            assert!(
                shown.conditions.iter().flatten().all(|it| it.observed_generation == generation)
            );
            pod.status = Some(shown);
            assert_eq!(changed_run(&pod, true, false, &at(10), &at(10)), None);
        }
    }

    #[test]
    fn only_a_restart_or_a_change_of_readiness_is_reported() {
        let mut pod = pod(NAMESPACE, PROXY, POD_IMAGE);
        let mut report = |is_ready, agent_started, now| {
            let run = changed_run(&pod, is_ready, false, &at(agent_started), &at(now))?;
            pod.status = Some(status(&pod, &run, "192.0.2.1".parse().unwrap(), &at(now)));
            Some((run.started_at.0.as_second(), run.restarts, run.is_ready))
        };
        assert_eq!(report(true, 10, 11), Some((11, 0, true)));
        assert_eq!(report(true, 10, 12), None);
        assert_eq!(report(false, 10, 13), Some((11, 0, false)));
        assert_eq!(report(true, 20, 21), Some((21, 1, true)));
        // The clock is set back after a start.
        assert_eq!(report(true, 30, 5), Some((30, 2, true)));
        assert_eq!(report(true, 30, 6), None);
    }
}
