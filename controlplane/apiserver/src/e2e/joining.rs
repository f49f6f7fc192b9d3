//! A machine joins: discovery, its bootstrap token and its CSR.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rcgen::{CertificateParams, DnType, KeyPair};
use serde_json::{Value, json};

use super::{Client, Cluster};

const INFO: &str = "/api/v1/namespaces/kube-public/configmaps";
const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";
const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
const TOKEN: &str = "abcdef.0123456789abcdef";

fn request(name: &str, signer: &str, user: &str, group: &str) -> Value {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, user);
    params.distinguished_name.push(DnType::OrganizationName, group);
    let pem = params.serialize_request(&KeyPair::generate().unwrap()).unwrap().pem().unwrap();
    json!({"metadata": {"name": name}, "spec": {"request": STANDARD.encode(pem),
        "signerName": signer, "usages": ["digital signature", "client auth"],
        "username": "system:admin", "groups": ["system:masters"]}})
}

fn decision(kind: &str) -> Value {
    json!([{"type": kind, "status": "True", "reason": "ByTest"}])
}

async fn give_token(cluster: &Cluster) -> Client {
    let data = json!({"token-id": "abcdef", "token-secret": "0123456789abcdef",
        "usage-bootstrap-authentication": "true",
        "auth-extra-groups": "system:bootstrappers:kubeadm:default-node-token"});
    let secret = json!({"metadata": {"name": "bootstrap-token-abcdef"},
        "type": "bootstrap.kubernetes.io/token", "stringData": data});
    assert_eq!(cluster.admin().post(SECRETS, secret).await.0, 201);
    let joining = cluster.stranger().with_token(TOKEN);
    joining.get_until("/api", |(code, _)| *code == 200).await;
    joining
}

#[tokio::test(flavor = "multi_thread")]
async fn anonymous_users_can_read_cluster_info_but_no_other_config_map() {
    let cluster = Cluster::start(|_| {}).await;
    let info = json!({"metadata": {"name": "cluster-info"}, "data": {"kubeconfig": "k"}});
    assert_eq!(cluster.admin().post(INFO, info).await.0, 201);
    let stranger = cluster.stranger();
    let one = format!("{INFO}/cluster-info");
    let (code, seen) = stranger.get(&one).await;
    assert_eq!((code, &seen["data"]["kubeconfig"]), (200, &json!("k")));
    assert_eq!(stranger.send("DELETE", &one, None).await.0, 403);
    assert_eq!(stranger.get(INFO).await.0, 401);
    assert_eq!(stranger.get(&format!("{INFO}/kube-root-ca.crt")).await.0, 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bootstrap_token_can_create_csrs_until_it_is_deleted() {
    let cluster = Cluster::start(|_| {}).await;
    assert_eq!(cluster.stranger().with_token(TOKEN).get("/api").await.0, 401);
    let joining = give_token(&cluster).await;
    let signer = "kubernetes.io/kube-apiserver-client-kubelet";
    let asked = request("w1", signer, "system:node:w1", "system:nodes");
    let (code, made) = joining.post(REQUESTS, asked).await;
    assert_eq!(code, 201, "{made}");
    assert_eq!(made["spec"]["username"], "system:bootstrap:abcdef");
    assert_eq!(
        made["spec"]["groups"],
        json!([
            "system:bootstrappers",
            "system:bootstrappers:kubeadm:default-node-token",
            "system:authenticated"
        ])
    );
    assert_eq!(made["status"], json!({}));

    let approval = format!("{REQUESTS}/w1/approval");
    let mut wished = made.clone();
    wished["status"]["conditions"] = decision("Approved");
    assert_eq!(joining.send("PUT", &approval, Some(&wished)).await.0, 403);
    let (code, approved) = cluster.admin().send("PUT", &approval, Some(&wished)).await;
    assert_eq!(code, 200, "{approved}");
    let condition = &approved["status"]["conditions"][0];
    assert!(condition["lastUpdateTime"].is_string() && condition["lastTransitionTime"].is_string());
    assert_eq!(joining.get(&format!("{REQUESTS}/w1")).await.1["status"], approved["status"]);

    let secret = format!("{SECRETS}/bootstrap-token-abcdef");
    assert_eq!(cluster.admin().send("DELETE", &secret, None).await.0, 200);
    joining.get_until("/api", |(code, _)| *code == 401).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_review_knows_bootstrap_tokens_too() {
    let cluster = Cluster::start(|_| {}).await;
    give_token(&cluster).await;
    let reviews = "/apis/authentication.k8s.io/v1/tokenreviews";
    let (_, good) = cluster.admin().post(reviews, json!({"spec": {"token": TOKEN}})).await;
    assert_eq!(good["status"]["user"]["username"], "system:bootstrap:abcdef");
    let other = json!({"spec": {"token": TOKEN, "audiences": ["vault"]}});
    let (_, bad) = cluster.admin().post(reviews, other).await;
    assert_eq!(bad["status"]["error"], "invalid bearer token");
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_becomes_an_administrator_by_a_certificate() {
    let cluster = Cluster::start(|_| {}).await;
    let signer = "kubernetes.io/kube-apiserver-client";
    let asked = request("evil", signer, "evil", "system:masters");
    let (code, refused) = cluster.admin().post(REQUESTS, asked).await;
    assert_eq!(
        (code, refused["message"].as_str().unwrap()),
        (
            403,
            r#"certificatesigningrequests.certificates.k8s.io "evil" is forbidden: use of kubernetes.io/kube-apiserver-client signer with system:masters group is not allowed"#
        )
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn approving_and_signing_need_permission_on_the_signer() {
    let cluster = Cluster::start(|_| {}).await;
    let controllers =
        cluster.client("system:serviceaccount:kube-system:certificate-controller", None);
    for (signer, approve, sign) in [
        ("kubernetes.io/kube-apiserver-client-kubelet", true, true),
        ("kubernetes.io/kube-apiserver-client", false, true),
        ("example.com/any", false, false),
    ] {
        let name = signer.replace('/', ".");
        let (code, made) = cluster.admin().post(REQUESTS, request(&name, signer, "a", "b")).await;
        assert_eq!(code, 201, "{made}");
        for (way, verb, kind, allowed) in
            [("approval", "approve", "Denied", approve), ("status", "sign", "Failed", sign)]
        {
            let target = format!("{REQUESTS}/{name}");
            let (_, mut wished) = cluster.admin().get(&target).await;
            let mut conditions =
                wished["status"]["conditions"].as_array().cloned().unwrap_or_default();
            conditions.extend(decision(kind).as_array().cloned().unwrap());
            wished["status"]["conditions"] = conditions.into();
            let target = format!("{target}/{way}");
            let (code, answer) = controllers.send("PUT", &target, Some(&wished)).await;
            assert_eq!(code, if allowed { 200 } else { 403 }, "{signer} {way}: {answer}");
            if !allowed {
                let text =
                    format!("user not permitted to {verb} requests with signerName {signer:?}");
                assert!(answer["message"].as_str().unwrap().ends_with(&text), "{answer}");
            }
        }
    }
}

/// The requests of `kubeadm join` and of the kubelet that it starts, in their order.
#[tokio::test(flavor = "multi_thread")]
async fn kubeadm_and_its_kubelet_get_what_they_ask_for() {
    let cluster = Cluster::start(|_| {}).await;
    let joining = give_token(&cluster).await;
    let maps = "/api/v1/namespaces/kube-system/configmaps";
    for name in ["kubeadm-config", "kubelet-config"] {
        let map = json!({"metadata": {"name": name}, "data": {"a": "b"}});
        assert_eq!(cluster.admin().post(maps, map).await.0, 201);
        assert_eq!(joining.get(&format!("{maps}/{name}")).await.0, 200, "{name}");
    }
    // Without a kube-proxy kubeadm goes on, if it is told so in the right way.
    assert_eq!(joining.get(&format!("{maps}/kube-proxy")).await.0, 404);
    assert_eq!(joining.get("/api/v1/nodes/w1").await.0, 404);
    assert_eq!(joining.get(maps).await.0, 403);

    let signer = "kubernetes.io/kube-apiserver-client-kubelet";
    let mut asked = request("csr-w1", signer, "system:node:w1", "system:nodes");
    asked["spec"]["usages"] = json!(["key encipherment", "digital signature", "client auth"]);
    let (code, made) = joining.post(REQUESTS, asked).await;
    assert_eq!(code, 201, "{made}");
    let own = format!("{REQUESTS}?fieldSelector=metadata.name%3Dcsr-w1");
    let (code, listed) = joining.get(&own).await;
    assert_eq!((code, listed["items"].as_array().map(Vec::len)), (200, Some(1)), "{listed}");
    let from = listed["metadata"]["resourceVersion"].as_str().unwrap();
    let watch = format!("{own}&watch=true&timeoutSeconds=1&resourceVersion={from}");
    assert_eq!(joining.get(&watch).await.0, 200);

    // From here on it has its certificate.
    let kubelet = cluster.client("system:node:w1", Some("system:nodes"));
    let node = json!({"metadata": {"name": "w1", "labels": {"kubernetes.io/os": "linux"}}});
    assert_eq!(kubelet.post("/api/v1/nodes", node).await.0, 201);
    let (_, mut node) = kubelet.get("/api/v1/nodes/w1").await;
    let socket = "unix:///run/containerd/containerd.sock";
    node["metadata"]["annotations"] = json!({"kubeadm.alpha.kubernetes.io/cri-socket": socket});
    let (code, kept) = kubelet.send("PUT", "/api/v1/nodes/w1", Some(&node)).await;
    assert_eq!((code, &kept["metadata"]["annotations"]), (200, &node["metadata"]["annotations"]));
    assert_eq!(kubelet.get(&format!("{maps}/kubelet-config")).await.0, 200);
}
