//! How a Service's clients see a pod that becomes unready or terminates.

use std::fs;

use kijabi_tests::cluster::{Cluster, Options};
use kijabi_tests::kubectl::NEWEST;
use kijabi_tests::registry::Registry;

use crate::walkthrough::push_web_server;

/// Ready while a mounted ConfigMap says `up` and nobody has asked the pod to end.
const POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  terminationGracePeriodSeconds: 600
  volumes: [{name: conf, configMap: {name: conf}}]
  containers:
  - name: c
    image: nginx
    volumeMounts: [{name: conf, mountPath: /conf}]
    readinessProbe:
      periodSeconds: 1
      failureThreshold: 1
      timeoutSeconds: 10
      exec:
        command: [/bin/busybox, sh, -c, "/bin/busybox grep -q up /conf/word && ! [ -e /asked ]"]
    lifecycle:
      preStop:
        exec: {command: [/bin/busybox, sh, -c, "echo > /asked; exec /bin/busybox sleep 600"]}
"#;

#[test]
fn endpoints_follow_a_config_map_and_a_pod_on_its_way_out() {
    let images = tempfile::tempdir().unwrap();
    let registry = Registry::start(images.path());
    push_web_server(&registry, images.path(), "library/nginx", "latest", "nginx/1");
    let cluster = Cluster::start(&Options::default());
    registry.mirror_docker_hub(&cluster.data().join("agent/certs.d"));
    let kubectl = cluster.kubectl(NEWEST);
    kubectl.until(60, "get nodes --no-headers", |out| out.contains(" Ready "));
    kubectl.ok("create configmap conf --from-literal=word=up");
    let file = cluster.scratch().join("pod.yaml");
    fs::write(&file, POD).unwrap();
    kubectl.ok(&format!("create -f {}", file.display()));
    kubectl.ok("expose pod web --port=80");
    // Less than the minute after which volumes are looked at anyway.
    let wait_for = |wanted: &str| {
        let [ready, serving, terminating] = ["ready", "serving", "terminating"]
            .map(|name| format!("{{.items[*].endpoints[*].conditions.{name}}}"));
        let slices = "get endpointslices -l kubernetes.io/service-name=web";
        let query = format!("{slices} -o jsonpath={ready}/{serving}/{terminating}");
        kubectl.until(40, &query, |out| out == wanted);
    };
    wait_for("true/true/false");
    kubectl.ok(r#"patch configmap conf -p {"data":{"word":"down"}}"#);
    wait_for("false/false/false");
    kubectl.ok(r#"patch configmap conf -p {"data":{"word":"up"}}"#);
    wait_for("true/true/false");
    kubectl.ok("delete pod web --wait=false");
    wait_for("false/false/true");
    assert!(kubectl.ok("get pod web --no-headers").contains("Terminating"));
    kubectl.ok("delete pod web --grace-period=1");
    assert!(kubectl.fails("get pod web").contains("pods \"web\" not found"));
}
