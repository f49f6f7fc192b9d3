//! A lost worker: its pods are rescheduled, and its leftovers are removed when it returns.

use kijabi_tests::lab::Lab;
use serde_json::json;

use super::machines::until;

/// How long a node may be silent here. They report every 10 s.
pub(super) const GRACE: &str = "--node-monitor-grace-period=16s";
const RUNNING: &str = "get pods -l app=moves --no-headers -o custom-columns=:.spec.nodeName,:.status.phase,:.metadata.deletionTimestamp,:.metadata.name";

/// Two pods of a Deployment that may stay no moment on a lost node, one on each worker.
fn deployment() -> String {
    let at_once = ["not-ready", "unreachable"].map(|state| {
        json!({"key": format!("node.kubernetes.io/{state}"), "operator": "Exists",
               "effect": "NoExecute", "tolerationSeconds": 0})
    });
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "moves"},
        "spec": {
            "selector": {"matchLabels": {"app": "moves"}},
            "template": {
                "metadata": {"labels": {"app": "moves"}},
                "spec": {
                    "tolerations": at_once,
                    "nodeSelector": {"demo": "there"},
                    "containers": [{"name": "web", "image": "localhost/echo-hname:v1",
                                    "imagePullPolicy": "Never"}],
                },
            },
        },
    })
    .to_string()
}

/// Cuts off a worker, with a pod that may go at once, and lets it come back.
pub(super) fn pods_of_a_lost_node_move(lab: &Lab) {
    let ok = |arguments: &str| lab.kubectl("m-k8s", arguments).unwrap();
    ok("label node w1-k8s w2-k8s demo=there");
    let file = format!("{}.moves.json", lab.data("m-k8s"));
    std::fs::write(&file, deployment()).unwrap();
    ok(&format!("apply -f {file}"));
    let pods = || lab.kubectl("m-k8s", RUNNING);
    let first = until("a pod runs", pods, |pods| pods.contains(" Running "));
    let [node, _, _, name] = first.split_whitespace().collect::<Vec<_>>()[..] else {
        panic!("one pod: {first}");
    };
    let other = if node == "w1-k8s" { "w2-k8s" } else { "w1-k8s" };
    let containers = || {
        let (data, find) = (lab.data(node), "io.kubernetes.pod.name");
        let socket = format!("{data}/agent/containerd/c.sock");
        let filter = format!("labels.\"{find}\"=={name}");
        let list = ["ctr", "-a", &socket, "-n", "k8s.io", "containers", "list", "-q", &filter];
        let output = lab.run(node, &list);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    assert!(!containers().is_empty());

    lab.ok(&["cut", node]);
    let moved = until("the pod runs on the other worker", pods, |pods| {
        pods.lines().any(|pod| pod.starts_with(other) && pod.contains(" Running "))
    });
    let old = moved.lines().find(|pod| pod.ends_with(name));
    assert!(
        old.is_some_and(|old| !old.contains("<none>")),
        "it stays until its node says so: {moved}"
    );
    assert!(!containers().is_empty(), "nobody could tell the worker");

    lab.ok(&["mend", node]);
    until("one pod is left", pods, |pods| pods.lines().count() == 1 && pods.starts_with(other));
    assert_eq!(containers(), "", "the old pod's containers are gone");
    ok("delete deployment moves --wait=false");
    until(
        "the worker is back",
        || lab.kubectl("m-k8s", &format!("get node {node}")),
        |node| node.contains(" Ready "),
    );
    until(
        "no taint is left",
        || lab.kubectl("m-k8s", &format!("get node {node} -o jsonpath={{.spec.taints}}")),
        str::is_empty,
    );
}
