//! RBAC with stock kubectl: creation, access reviews, reconciliation, and aggregation into `edit`.

use std::fs;

use kijabi_tests::cluster::{Cluster, Options};
use kijabi_tests::kubectl::NEWEST;

/// What charts bring along: an account with rights of its own, in the cluster and in its namespace.
const CHART: &str = "apiVersion: v1\nkind: ServiceAccount\nmetadata: {name: operator}\n---\napiVersion: rbac.authorization.k8s.io/v1\nkind: ClusterRole\nmetadata:\n  name: operator\n  labels: {rbac.authorization.k8s.io/aggregate-to-view: 'true'}\nrules:\n- {apiGroups: [''], resources: [nodes], verbs: [get, list, watch]}\n---\napiVersion: rbac.authorization.k8s.io/v1\nkind: ClusterRoleBinding\nmetadata: {name: operator}\nroleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: operator}\nsubjects:\n- {kind: ServiceAccount, name: operator, namespace: default}\n";

#[test]
fn kubectl_gives_rights_and_tells_them() {
    let cluster = Cluster::start(&Options { hollow_nodes: 1, ..Options::default() });
    let kubectl = cluster.kubectl(NEWEST);
    let yes = |out: &str| out.trim() == "yes";
    kubectl.ok("create role reader --verb=get,list --resource=pods,pods/log");
    kubectl.ok("create rolebinding alice --role=reader --user=alice");
    kubectl.until(20, "auth can-i list pods --as alice", yes);
    let no = kubectl.run("auth can-i delete pods --as alice");
    assert_eq!((no.success, no.out.trim()), (false, "no"));
    let list = kubectl.ok("auth can-i --list --as alice");
    assert!(list.lines().any(|line| line.starts_with("pods/log ")), "{list}");
    assert_eq!(kubectl.ok("get pods --as alice"), "");
    let refused = kubectl.fails("get pods --as alice -n kube-system");
    assert!(refused.contains("(Forbidden)"), "{refused}");

    let chart = cluster.scratch().join("chart.yaml");
    fs::write(&chart, CHART).expect("write the manifest");
    kubectl.ok(&format!("apply -f {}", chart.display()));
    let operator = "--as system:serviceaccount:default:operator";
    let asked = format!("auth can-i list nodes {operator}");
    kubectl.until(20, &asked, yes);
    let reconciled = kubectl.ok(&format!("auth reconcile -f {}", chart.display()));
    assert_eq!(reconciled.matches(" reconciled").count(), 2, "{reconciled}");

    // `edit` aggregates `view`, and thus the chart's rules.
    kubectl.ok("create clusterrolebinding bob --clusterrole=edit --user=bob");
    kubectl.until(20, "auth can-i create deployments.apps --as bob", yes);
    kubectl.until(20, "auth can-i list nodes --as bob", yes);
    assert!(!kubectl.run("auth can-i create roles --as bob").success);
}
