//! What a node may create and ask for beyond its own objects.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::{Client, Cluster};

const DEFAULT: &str = "/api/v1/namespaces/default";

/// The agent of the node `n1`, and that Node.
async fn node(cluster: &Cluster) -> (Client, Value) {
    let agent = cluster.client("system:node:n1", Some("system:nodes"));
    let (code, node) = agent.post("/api/v1/nodes", json!({"metadata": {"name": "n1"}})).await;
    assert_eq!(code, 201, "{node}");
    (agent, node)
}

fn pod(metadata: &Value, volume: &Value) -> Value {
    json!({"metadata": metadata, "spec": {"nodeName": "n1", "volumes": [volume],
        "containers": [{"name": "c", "image": "i"}]}})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_pod_belongs_to_its_node_and_refers_to_nothing() {
    let cluster = Cluster::start(|_| {}).await;
    let (agent, node) = node(&cluster).await;
    let metadata = json!({"name": "m", "annotations": {"kubernetes.io/config.mirror": "x"},
        "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": "n1", "controller": true,
            "uid": node["metadata"]["uid"], "blockOwnerDeletion": false}]});
    let good = pod(&metadata, &json!({"name": "v", "emptyDir": {}}));
    let csi = json!({"name": "v", "csi": {"driver": "d", "nodePublishSecretRef": {"name": "s"}}});
    let pods = format!("{DEFAULT}/pods");
    for (pointer, value, why) in [
        ("/spec/volumes/0", csi.clone(), "reference secrets"),
        ("/metadata/ownerReferences", json!([]), "an owner reference set to itself"),
        ("/metadata/ownerReferences/0/uid", json!("other"), "UID mismatch"),
        ("/metadata/ownerReferences/0/controller", json!(false), "controller owner"),
        ("/metadata/ownerReferences/0/blockOwnerDeletion", json!(true), "blockOwnerDeletion"),
    ] {
        let mut bad = good.clone();
        *bad.pointer_mut(pointer).unwrap() = value;
        let (code, status) = agent.post(&pods, bad).await;
        assert!(code == 403 && status["message"].as_str().unwrap().contains(why), "{status}");
    }
    assert_eq!(cluster.admin().post(&pods, pod(&metadata, &csi)).await.0, 403);
    assert_eq!(agent.post(&pods, good).await.0, 201);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_gets_tokens_and_certificates_for_what_is_its_own() {
    let cluster = Cluster::start(|_| {}).await;
    let ((agent, _), admin) = (node(&cluster).await, cluster.admin());
    admin
        .post(&format!("{DEFAULT}/serviceaccounts"), json!({"metadata": {"name": "default"}}))
        .await;
    let driver =
        json!({"metadata": {"name": "d"}, "spec": {"tokenRequests": [{"audience": "csi"}]}});
    assert_eq!(admin.post("/apis/storage.k8s.io/v1/csidrivers", driver).await.0, 201);
    let mine = pod(&json!({"name": "p"}), &json!({"name": "v", "csi": {"driver": "d"}}));
    let (_, mine) = admin.post(&format!("{DEFAULT}/pods"), mine).await;
    let account = format!("{DEFAULT}/serviceaccounts/default");
    agent.get_until(&account, |answer| answer.0 == 200).await;
    let listed = format!("{DEFAULT}/serviceaccounts?fieldSelector=metadata.name%3Ddefault");
    assert_eq!(agent.get(&listed).await.0, 403);
    let bound =
        json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": mine["metadata"]["uid"]});
    for (audiences, code) in [
        (json!([]), 201),
        (json!(["csi"]), 201),
        (json!(["vault"]), 403),
        (json!(["csi", "x"]), 403),
    ] {
        let request = json!({"spec": {"audiences": audiences, "boundObjectRef": bound}});
        let answer = agent.post(&format!("{account}/token"), request).await;
        assert_eq!(answer.0, code, "{audiences}: {}", answer.1);
    }

    for (name, code) in [("n2", 403), ("n1", 201)] {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, format!("system:node:{name}"));
        let pem = params.serialize_request(&rcgen::KeyPair::generate().unwrap()).unwrap().pem();
        let request = json!({"metadata": {"name": name}, "spec": {
            "request": STANDARD.encode(pem.unwrap()), "usages": ["client auth"],
            "signerName": "kubernetes.io/kube-apiserver-client-kubelet"}});
        let path = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
        assert_eq!(agent.post(path, request).await.0, code, "{name}");
    }
}
