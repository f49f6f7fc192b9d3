//! What a server creates by itself, and when it is healthy and ready.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{Client, Cluster, config};
use crate::base::system_fields::meta;
use crate::pki::{Pki, PkiOptions};
use crate::{ApiServer, ClusterDefaults};

const DNS: &str = "/api/v1/namespaces/kube-system/services/kube-dns";
const CLASS: &str = "/apis/storage.k8s.io/v1/storageclasses/local-path";
const ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/clusterroles";

#[tokio::test(flavor = "multi_thread")]
async fn unauthenticated_clients_reach_only_health_endpoints() {
    let cluster = Cluster::start(|_| {}).await;
    let foreign_folder = tempfile::tempdir().unwrap();
    let foreign = Pki::ensure(foreign_folder.path(), &PkiOptions::default()).unwrap();
    let pair = foreign.client("kubernetes-admin", Some("system:masters")).unwrap();
    let foreign = Client::new(&cluster.server, Some(&pair));

    assert_eq!(cluster.admin().get("/api/v1/namespaces").await.0, 200);
    let (code, status) = cluster.stranger().get("/api/v1/namespaces").await;
    assert_eq!((code, &status["message"]), (401, &json!("Unauthorized")));
    assert_eq!(foreign.get("/api/v1/namespaces").await.0, 401);
    let nonsense = cluster.stranger().with_token("nonsense");
    assert_eq!(nonsense.get("/api/v1/namespaces").await.0, 401);
    for open in ["/healthz", "/livez", "/readyz", "/version"] {
        assert_eq!(cluster.stranger().get(open).await.0, 200, "{open}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bare_server_creates_nothing_of_its_own() {
    let cluster = Cluster::start(|config| config.cluster_defaults = ClusterDefaults::Never).await;
    let admin = cluster.admin();
    let metrics = "/apis/apiregistration.k8s.io/v1/apiservices/v1beta1.metrics.k8s.io";
    for path in [DNS, CLASS, metrics, &format!("{ROLES}/kijabi:node-policies")] {
        assert_eq!(admin.get(path).await.0, 404, "{path}");
    }
    assert_eq!(admin.get(&format!("{ROLES}/system:node")).await.0, 200);
    let of_kubeadm = cluster.client("bob", Some("kubeadm:cluster-admins"));
    assert_eq!(of_kubeadm.get(ROLES).await.0, 403, "a binding that is not there gives nothing");
    let slis = admin.get("/metrics/slis").await.1;
    let line = r#"kubernetes_healthcheck{name="etcd",type="readyz"} 1"#;
    assert!(slis.as_str().unwrap().contains(line), "{slis}");
}

/// An object without what differs from one creation to the next, and without a status written later.
fn lasting(mut object: Value) -> Value {
    fn without_times(value: &mut Value) {
        match value {
            Value::Object(fields) => {
                let own =
                    ["uid", "resourceVersion", "creationTimestamp", "time", "lastTransitionTime"];
                fields.retain(|name, _| !own.contains(&name.as_str()));
                fields.values_mut().for_each(without_times);
            }
            Value::Array(items) => {
                items.retain(|item| item["subresource"] != "status");
                items.iter_mut().for_each(without_times);
            }
            _ => {}
        }
    }
    if object["kind"] == "FlowSchema" {
        object["status"] = Value::Null;
    }
    without_times(&mut object);
    object
}

#[tokio::test(flavor = "multi_thread")]
async fn the_objects_of_a_new_cluster_are_what_creates_would_store() {
    let cluster = Cluster::start(|_| {}).await;
    let (admin, client) = (cluster.admin(), cluster.server.loopback());
    for (group, plural) in [
        ("rbac.authorization", "clusterroles"),
        ("rbac.authorization", "clusterrolebindings"),
        ("rbac.authorization", "namespaces/kube-system/roles"),
        ("rbac.authorization", "namespaces/kube-system/rolebindings"),
        ("flowcontrol.apiserver", "flowschemas"),
        ("flowcontrol.apiserver", "prioritylevelconfigurations"),
        ("apiregistration", "apiservices"),
    ] {
        let all = format!("/apis/{group}.k8s.io/v1/{plural}");
        admin.get_until(&all, |answer| answer.1["items"][0].is_object()).await;
        let objects = client.list(&all).await.unwrap();
        let versions: BTreeSet<_> =
            objects.iter().map(|one| meta(one, "resourceVersion")).collect();
        assert!(versions.len() < objects.len() || plural == "flowschemas", "{plural}: one by one");
        for seeded in objects {
            let mut sent = lasting(seeded.clone());
            let manager = sent["metadata"]["managedFields"].take()[0]["manager"].take();
            let path = format!("{all}/{}", meta(&seeded, "name"));
            client.delete(&path).await.unwrap();
            let target = format!("{all}?fieldManager={}", manager.as_str().unwrap());
            client.ensure(&target, &sent).await.unwrap();
            assert_eq!(lasting(client.get(&path).await.unwrap().unwrap()), lasting(seeded));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dns_and_storage_class_come_with_a_controller_manager() {
    let cluster = Cluster::start(|config| config.cluster_defaults = ClusterDefaults::Auto).await;
    let admin = cluster.admin();
    assert_eq!((admin.get(DNS).await.0, admin.get(CLASS).await.0), (404, 404));
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
    admin.post(leases, json!({"metadata": {"name": "kube-controller-manager"}})).await;
    admin.get_until(DNS, |answer| answer.0 == 200).await;
    assert_eq!(admin.get(CLASS).await.0, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_webhook_for_everything_does_not_keep_a_server_unready() {
    let cluster = Cluster::start(|_| {}).await;
    let hooks = json!({"metadata": {"name": "dead"}, "webhooks": [{
        "name": "dead.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": {"service": {"namespace": "default", "name": "gone"}},
        "rules": [{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*"]}],
    }]});
    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    assert_eq!(cluster.admin().post(path, hooks).await.0, 201);
    // The same port, or the Service `kubernetes` would have to change.
    let mut again = config(&cluster.etcd, &cluster.folder);
    again.listen.set_ip([127, 0, 0, 2].into());
    again.extra_names = vec!["127.0.0.2".into()];
    again.listen.set_port(cluster.server.local_addr().port());
    let server = ApiServer::start(again).await.unwrap();
    Cluster::wait_ready(&server).await;
}
