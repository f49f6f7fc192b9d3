//! What a server creates by itself, and when it is healthy and ready.

use std::collections::BTreeSet;

use serde_json::json;

use super::{Client, Cluster, config};
use crate::authz::defaults;
use crate::handler::meta;
use crate::pki::{Pki, PkiOptions};
use crate::{ApiServer, ClusterDefaults};

const DNS: &str = "/api/v1/namespaces/kube-system/services/kube-dns";
const CLASS: &str = "/apis/storage.k8s.io/v1/storageclasses/local-path";
const ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/clusterroles";

#[tokio::test(flavor = "multi_thread")]
async fn who_has_no_or_a_foreign_certificate_sees_health_only() {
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

#[tokio::test(flavor = "multi_thread")]
async fn the_policy_of_a_new_cluster_is_what_creates_would_store() {
    let cluster = Cluster::start(|_| {}).await;
    let client = cluster.server.loopback();
    let mut versions = BTreeSet::new();
    for object in defaults::objects() {
        let (kind, name) = (object["kind"].as_str().unwrap(), meta(&object, "name"));
        let within = match meta(&object, "namespace") {
            "" => String::new(),
            namespace => format!("namespaces/{namespace}/"),
        };
        let all = format!("/apis/{}/v1/{within}{}s", defaults::GROUP, kind.to_lowercase());
        let path = format!("{all}/{name}");
        let mut seeded = client.get(&path).await.unwrap().unwrap();
        client.delete(&path).await.unwrap();
        client.ensure(&all, &object).await.unwrap();
        let created = client.get(&path).await.unwrap().unwrap();
        versions.insert(meta(&seeded, "resourceVersion").to_owned());
        for own in ["uid", "resourceVersion", "creationTimestamp", "managedFields/0/time"] {
            let at = format!("/metadata/{own}");
            *seeded.pointer_mut(&at).unwrap() = created.pointer(&at).unwrap().clone();
        }
        assert_eq!(seeded, created);
    }
    assert!(versions.len() < 10, "written one by one: {versions:?}");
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
