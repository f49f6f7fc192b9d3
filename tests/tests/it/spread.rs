//! Quota and preemption on hollow nodes.

use std::path::Path;

use kijabi_tests::cluster::{Cluster, Options};
use kijabi_tests::kubectl::{Kubectl, NEWEST};

#[test]
fn quota_and_priority_decide_which_pods_run() {
    let cluster = Cluster::start(&Options { hollow_nodes: 3, ..Options::default() });
    let kubectl = cluster.kubectl(NEWEST);
    kubectl.until(60, "get nodes --no-headers", |out| out.matches(" Ready ").count() == 3);
    a_quota_is_kept_and_counts_what_is_gone(&kubectl);
    an_important_pod_takes_the_place_of_another(&kubectl, cluster.scratch());
}

fn a_quota_is_kept_and_counts_what_is_gone(kubectl: &Kubectl) {
    kubectl.ok("create namespace team");
    let hard = "pods=2,configmaps=9,count/deployments.apps=1";
    kubectl.ok(&format!("create quota q -n team --hard={hard}"));
    let used = |pods: u32, deployments: u32| {
        let want = format!(
            r#"{{"configmaps":"1","count/deployments.apps":"{deployments}","pods":"{pods}"}}"#
        );
        kubectl.until(30, "get quota q -n team -o jsonpath={.status.used}", |out| out == want);
    };
    used(0, 0);
    kubectl.ok("create deployment web -n team --image=nginx --replicas=4");
    kubectl.until(60, "get pods -n team --no-headers", |out| out.matches(" Running ").count() == 2);
    let refused = "exceeded quota: q, requested: pods=1, used: pods=2, limited: pods=2";
    kubectl.until(30, "get events -n team", |out| out.contains(refused));
    let second = kubectl.fails("create deployment more -n team --image=nginx");
    assert!(second.contains("exceeded quota: q, requested: count/deployments.apps=1,"), "{second}");
    used(2, 1);
    kubectl.ok("delete deployment web -n team");
    used(0, 0);
    kubectl.ok("delete namespace team");
}

fn an_important_pod_takes_the_place_of_another(kubectl: &Kubectl, scratch: &Path) {
    let cpus = kubectl.ok("get nodes -o jsonpath={.items[0].status.allocatable.cpu}");
    let cpus: u32 = cpus.parse().expect("whole processors");
    // More than half a node, so that no two fit on one.
    let container = format!(
        "containers: [{{name: c, image: nginx, resources: {{requests: {{cpu: {}m}}}}}}]",
        cpus * 600
    );
    let manifest = scratch.join("important.yaml");
    let text = format!(
        "apiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: usual}}\nspec:\n  replicas: 3\n  \
         selector: {{matchLabels: {{app: usual}}}}\n  template:\n    metadata: {{labels: {{app: usual}}}}\n    \
         spec: {{{container}}}\n"
    );
    std::fs::write(&manifest, text).expect("a manifest");
    kubectl.ok(&format!("apply -f {}", manifest.display()));
    let running = |count| move |out: &str| out.matches(" Running ").count() == count;
    kubectl.until(60, "get pods -l app=usual --no-headers", running(3));
    kubectl.ok("create priorityclass high --value=1000");
    let text = format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: important}}\nspec: {{priorityClassName: high, \
         {container}}}\n"
    );
    std::fs::write(&manifest, text).expect("a manifest");
    kubectl.ok(&format!("apply -f {}", manifest.display()));
    kubectl.until(60, "get pod important --no-headers", running(1));
    let uid = kubectl.ok("get pod important -o jsonpath={.metadata.uid}");
    let node = kubectl.ok("get pod important -o jsonpath={.spec.nodeName}");
    let told = format!("Preempted by pod {uid} on node {node}");
    kubectl.until(30, "get events", |out| out.contains(&told));
    kubectl.until(60, "get pods -l app=usual --no-headers", |out| {
        out.matches(" Running ").count() == 2 && out.matches(" Pending ").count() == 1
    });
    kubectl.ok("delete pod important");
    kubectl.until(60, "get pods -l app=usual --no-headers", running(3));
    kubectl.ok("delete deployment usual");
}
