//! The controllers of workloads behind stock clients: one cluster with simulated nodes for all.

use std::fs;

use kijabi_tests::cluster::{Cluster, Options};
use kijabi_tests::kubectl::Kubectl;

/// A workload whose pods run for ever.
fn workload(kind: &str, name: &str, more: &str) -> String {
    format!(
        "apiVersion: apps/v1
kind: {kind}
metadata: {{name: {name}}}
spec:
  {more}
  selector: {{matchLabels: {{app: {name}}}}}
  template:
    metadata: {{labels: {{app: {name}}}}}
    spec: {{terminationGracePeriodSeconds: 0, containers: [{{name: c, image: web:1}}]}}
"
    )
}

fn create(cluster: &Cluster, kubectl: &Kubectl, text: &str) {
    let file = cluster.scratch().join("object.yaml");
    fs::write(&file, text).unwrap();
    kubectl.ok(&format!("create -f {}", file.display()));
}

const IMAGES: &str = "-o jsonpath={.items[*].spec.containers[0].image}";

#[test]
fn workloads_run_roll_out_and_end() {
    let cluster = Cluster::start(&Options { hollow_nodes: 3, ..Options::default() });
    let kubectl = cluster.kubectl("1.36");
    kubectl.until(60, "get nodes --no-headers", |out| out.matches(" Ready ").count() == 3);
    daemon_sets(&cluster, &kubectl);
    stateful_sets(&cluster, &kubectl);
    jobs(&cluster, &kubectl);
    budgets(&cluster, &kubectl);
}

fn daemon_sets(cluster: &Cluster, kubectl: &Kubectl) {
    create(cluster, kubectl, &workload("DaemonSet", "agent", "minReadySeconds: 0"));
    // A Ready node may still have its startup taint, and a rollout to no nodes is complete.
    let desired = "get daemonset agent -o jsonpath={.status.desiredNumberScheduled}";
    kubectl.until(60, desired, |out| out == "3");
    kubectl.ok("rollout status daemonset agent --timeout=60s");
    let nodes = kubectl.ok("get pods -l app=agent -o jsonpath={.items[*].spec.nodeName}");
    let mut nodes: Vec<_> = nodes.split(' ').collect();
    nodes.sort_unstable();
    assert_eq!(nodes, ["hollow-0", "hollow-1", "hollow-2"]);
    kubectl.ok("set image daemonset agent c=web:2");
    kubectl.ok("rollout status daemonset agent --timeout=60s");
    let images = format!("get pods -l app=agent {IMAGES}");
    kubectl.until(30, &images, |out| out == "web:2 web:2 web:2");
    let history = kubectl.ok("rollout history daemonset agent");
    assert!(history.contains("\n1 ") && history.contains("\n2 "), "{history}");
    assert_eq!(kubectl.ok("rollout undo daemonset agent"), "daemonset.apps/agent rolled back\n");
    kubectl.until(60, &images, |out| out == "web:1 web:1 web:1");
    // Drained nodes keep their daemons, whatever the version of kubectl.
    for kubectl in [cluster.kubectl("1.20"), cluster.kubectl("1.36")] {
        let refused = kubectl.fails("drain hollow-0");
        let text = "cannot delete DaemonSet-managed Pods (use --ignore-daemonsets to ignore)";
        assert!(refused.contains(text) && refused.contains("default/agent-"), "{refused}");
        kubectl.ok("drain hollow-0 --ignore-daemonsets");
        let there = kubectl.ok("get pods --field-selector spec.nodeName=hollow-0 -o name");
        assert!(there.starts_with("pod/agent-"), "{there}");
        kubectl.ok("uncordon hollow-0");
    }
    kubectl.ok("delete daemonset agent");
    kubectl.until(60, "get pods,controllerrevisions -o name", str::is_empty);
}

fn stateful_sets(cluster: &Cluster, kubectl: &Kubectl) {
    create(cluster, kubectl, &workload("StatefulSet", "db", "replicas: 2\n  serviceName: db"));
    kubectl.ok("rollout status statefulset db --timeout=60s");
    assert_eq!(kubectl.ok("get pods -o name"), "pod/db-0\npod/db-1\n");
    kubectl.ok("scale statefulset db --replicas=3");
    kubectl.until(60, "get statefulset db --no-headers", |out| out.contains(" 3/3 "));
    kubectl.ok("set image statefulset db c=web:2");
    kubectl.ok("rollout status statefulset db --timeout=60s");
    let images = format!("get pods {IMAGES}");
    assert_eq!(kubectl.ok(&images), "web:2 web:2 web:2");
    kubectl.ok("rollout undo statefulset db");
    kubectl.until(60, &images, |out| out == "web:1 web:1 web:1");
    kubectl.ok("scale statefulset db --replicas=1");
    kubectl.until(60, "get pods -o name", |out| out == "pod/db-0\n");
    kubectl.ok("delete statefulset db");
    kubectl.until(60, "get pods -o name", str::is_empty);
}

fn jobs(cluster: &Cluster, kubectl: &Kubectl) {
    kubectl.ok("create job good --image=web:1 -- true");
    kubectl.ok("wait --for=condition=complete job/good --timeout=60s");
    assert!(kubectl.ok("get job good --no-headers").contains(" 1/1 "));
    let bad = "apiVersion: batch/v1
kind: Job
metadata: {name: bad}
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 0
  template:
    spec:
      restartPolicy: Never
      containers: [{name: c, image: 'web:1', command: ['false']}]
";
    create(cluster, kubectl, bad);
    // It goes with its pods as soon as it has failed.
    kubectl.until(60, "get events -o name --field-selector reason=BackoffLimitExceeded", |out| {
        !out.is_empty()
    });
    kubectl.until(60, "get pods -l job-name=bad -o name", str::is_empty);
    let schedule = "--schedule=0 0 1 1 *";
    let cron = ["create", "cronjob", "tick", "--image=web:1", schedule, "--", "true"];
    let made = kubectl.run_arguments(&cron);
    assert!(made.success, "{}", made.err);
    kubectl.ok("create job by-hand --from=cronjob/tick");
    kubectl.ok("wait --for=condition=complete job/by-hand --timeout=60s");
    kubectl.ok("delete cronjob tick");
    kubectl.ok("delete job good");
    kubectl.until(60, "get jobs,pods -o name", str::is_empty);
}

fn budgets(cluster: &Cluster, kubectl: &Kubectl) {
    create(cluster, kubectl, &workload("Deployment", "web", "replicas: 3"));
    kubectl.ok("rollout status deployment web --timeout=60s");
    kubectl.ok("create poddisruptionbudget web --selector=app=web --min-available=3");
    let allowed = "get pdb web -o jsonpath={.status.currentHealthy}/{.status.disruptionsAllowed}";
    kubectl.until(30, allowed, |out| out == "3/0");
    let refused = kubectl.fails("drain hollow-1 --timeout=1s");
    let text = "Cannot evict pod as it would violate the pod's disruption budget.";
    assert!(refused.contains(text), "{refused}");
    kubectl.ok(r#"patch pdb web -p {"spec":{"minAvailable":2}}"#);
    kubectl.until(30, allowed, |out| out == "3/1");
    kubectl.ok("drain hollow-1 --timeout=60s");
    let there = "get pods --field-selector spec.nodeName=hollow-1 -o name";
    assert_eq!(kubectl.ok(there), "");
}
