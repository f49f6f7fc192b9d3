//! Tests of DaemonSet plans, including rollouts interrupted at every step.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::*;
use crate::daemonset::pod::new_pod;
use crate::daemonset::status::status;
use crate::testing::{at, time};

fn set(rolling: Value) -> DaemonSet {
    serde_json::from_value(json!({
        "metadata": {"name": "agent", "namespace": "default", "uid": "ds", "generation": 2},
        "spec": {"selector": {"matchLabels": {"app": "agent"}}, "updateStrategy": rolling,
            "template": {"metadata": {"labels": {"app": "agent"}}, "spec": {"containers": []}}}}))
    .unwrap()
}

fn rolling(unavailable: Value, surge: Value) -> DaemonSet {
    set(json!({"type": "RollingUpdate",
        "rollingUpdate": {"maxUnavailable": unavailable, "maxSurge": surge}}))
}

fn node(name: &str) -> Arc<Node> {
    Arc::new(serde_json::from_value(json!({"metadata": {"name": name}})).unwrap())
}

fn nodes(count: usize) -> Vec<Arc<Node>> {
    (0..count).map(|number| node(&format!("w{number}"))).collect()
}

/// A pod of `hash` on its node. `state`: a phase, or `Ready`.
fn pod(set: &DaemonSet, name: &str, node: &str, hash: &str, state: &str) -> Arc<PodView> {
    let mut pod = crate::testing::view(&new_pod(set, hash, node));
    pod.metadata.name = Some(name.to_owned());
    pod.metadata.uid = Some(name.to_owned());
    pod.spec.as_mut().unwrap().node_name = Some(node.to_owned());
    let ready = json!([{"type": "Ready", "status": "True", "lastTransitionTime": time(0)}]);
    let is_ready = state == "Ready";
    pod.status = serde_json::from_value(json!({
        "phase": if is_ready { "Running" } else { state },
        "conditions": if is_ready { ready } else { json!([]) }}))
    .unwrap();
    Arc::new(pod)
}

fn names(pods: &[Arc<PodView>]) -> Vec<String> {
    pods.iter().filter_map(|pod| pod.metadata.name.clone()).collect()
}

/// (nodes that get a pod, pods that go) for these pods on three nodes.
fn steps(set: &DaemonSet, pods: &[Arc<PodView>]) -> (Vec<String>, Vec<String>) {
    let view = View::new(set, "new", &nodes(3), pods, at(100));
    let steps = plan(&view, |_| None);
    (steps.create, names(&steps.delete))
}

#[test]
fn each_fit_node_has_one_pod() {
    let set = rolling(json!(1), json!(0));
    let pod = |name: &str, node: &str, state: &str| pod(&set, name, node, "new", state);
    let of = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
    let full = || vec![pod("a", "w0", "Ready"), pod("b", "w1", "Ready"), pod("c", "w2", "Ready")];
    assert_eq!(steps(&set, &[]), (of(&["w0", "w1", "w2"]), of(&[])));
    assert_eq!(steps(&set, &full()), (of(&[]), of(&[])));
    // A duplicate, a failed pod and a terminating pod.
    let mut more = full();
    more.push(pod("d", "w1", "Ready"));
    assert_eq!(steps(&set, &more), (of(&[]), of(&["d"])));
    more = full();
    more[2] = pod("c", "w2", "Failed");
    assert_eq!(steps(&set, &more), (of(&[]), of(&["c"])));
    let mut going = (*more[2]).clone();
    going.metadata.deletion_timestamp = Some(kijabi_client::time::whole_seconds(at(5)));
    more[2] = Arc::new(going);
    assert_eq!(steps(&set, &more), (of(&["w2"]), of(&[])), "what is over holds no place");
    // One that waits for a node that is gone.
    let mut stray = crate::testing::view(&new_pod(&set, "new", "w9"));
    stray.metadata.name = Some("stray".to_owned());
    more = full();
    more.push(Arc::new(stray));
    assert_eq!(steps(&set, &more), (of(&[]), of(&["stray"])));
}

#[test]
fn a_node_that_fails_pods_gets_them_ever_more_slowly() {
    for set in [rolling(json!(1), json!(0)), rolling(json!(0), json!(1))] {
        let failed = [pod(&set, "a", "w0", "new", "Failed")];
        let view = View::new(&set, "new", &nodes(1), &failed, at(100));
        let steps = plan(&view, |_| Some(Duration::from_secs(4)));
        assert!(steps.create.is_empty() && steps.delete.is_empty());
        assert_eq!(steps.requeue_after, Some(Duration::from_secs(4)));
        let steps = plan(&view, |_| None);
        assert_eq!((names(&steps.delete), steps.ended.len()), (vec!["a".to_owned()], 1));
    }
}

#[test]
fn old_pods_stay_until_somebody_deletes_them() {
    let set = set(json!({"type": "OnDelete"}));
    let pods: Vec<_> =
        (0..3).map(|at| pod(&set, &at.to_string(), &format!("w{at}"), "old", "Ready")).collect();
    assert_eq!(steps(&set, &pods), (vec![], vec![]));
    let view = View::new(&set, "new", &nodes(3), &pods, at(100));
    let status = status(&view, true);
    assert_eq!((status.number_ready, status.updated_number_scheduled), (3, None));
    assert_eq!((status.number_available, status.observed_generation), (Some(3), Some(2)));
}

/// SYNC-1: the controller restarts after every request. Pods start and terminate instantly.
#[test]
fn a_rollout_ends_whatever_the_last_request_was_and_never_takes_too_many() {
    for (unavailable, surge, down, extra) in [
        (json!(1), json!(0), 1, 0),
        (json!(3), json!(0), 3, 0),
        (json!("50%"), json!(0), 4, 0),
        (json!(0), json!(2), 0, 2),
        (json!(0), json!("100%"), 0, 7),
    ] {
        let set = rolling(unavailable, surge);
        let nodes = nodes(7);
        let mut pods: Vec<_> = (0..7)
            .map(|at| pod(&set, &format!("old{at}"), &format!("w{at}"), "old", "Ready"))
            .collect();
        let mut made = 0;
        loop {
            let view = View::new(&set, "new", &nodes, &pods, at(100));
            let steps = plan(&view, |_| None);
            let served: BTreeSet<_> = pods.iter().map(|pod| target_node(pod).to_owned()).collect();
            assert!(7 - served.len() <= down, "{} nodes without", 7 - served.len());
            assert!(pods.len() - served.len() <= extra, "{} too many", pods.len() - 7);
            if let Some(node) = steps.create.first() {
                made += 1;
                pods.push(pod(&set, &format!("new{made}"), node, "new", "Ready"));
            } else if let Some(gone) = steps.delete.first() {
                pods.retain(|pod| pod.metadata.name != gone.metadata.name);
            } else {
                break;
            }
            assert!(made <= 7, "does not end");
        }
        assert!(pods.len() == 7 && pods.iter().all(|pod| is_updated(pod, &set, "new")));
    }
}

#[test]
fn a_broken_old_pod_uses_up_max_unavailable() {
    let set = rolling(json!(1), json!(0));
    let pods = [("w0", "Ready"), ("w1", "Pending"), ("w2", "Ready")]
        .map(|(node, state)| pod(&set, node, node, "old", state));
    assert_eq!(steps(&set, &pods).1, ["w1"]);
}
