//! Authentication, audit and encryption at rest with kube-apiserver's configuration files.

use std::time::Duration;

use http::HeaderName;
use serde_json::{Value, json};

use super::{Client, Cluster};
use crate::Config;
use crate::backend::storage::Key;

const REVIEWS: &str = "/apis/authentication.k8s.io/v1/selfsubjectreviews";

/// Writes a file beside the certificates.
fn file(config: &Config, name: &str, text: &str) -> std::path::PathBuf {
    let path = config.pki_dir.with_file_name(name);
    std::fs::write(&path, text).unwrap();
    path
}

async fn who(client: &Client) -> Value {
    client.post(REVIEWS, json!({})).await.1["status"]["userInfo"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn users_are_known_by_a_file_of_tokens_and_by_a_front_proxy() {
    let cluster = Cluster::start(|config| {
        let tokens = file(config, "tokens.csv", "s3cret,ada,7,\"devs,ops\"\n");
        config.authentication.token_file = Some(tokens);
    })
    .await;
    let ada = cluster.stranger().with_token("s3cret");
    let known = json!({"username": "ada", "uid": "7",
        "groups": ["devs", "ops", "system:authenticated"]});
    assert_eq!(who(&ada).await, known);
    let reviews = "/apis/authentication.k8s.io/v1/tokenreviews";
    let (_, review) = cluster.admin().post(reviews, json!({"spec": {"token": "s3cret"}})).await;
    assert_eq!(
        (&review["status"]["authenticated"], &review["status"]["user"]),
        (&json!(true), &known)
    );

    let said = HeaderName::from_static("x-remote-user");
    let proxy = Client::new(&cluster.server, Some(&cluster.server.pki().front_proxy().client));
    assert_eq!(who(&proxy.with_header(said.clone(), "grace")).await["username"], "grace");
    let liar = cluster.client("mallory", None).with_header(said, "grace");
    assert_eq!(who(&liar).await["username"], "mallory");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_happens_is_logged_by_policy_and_secrets_are_encrypted_in_the_store() {
    let cluster = Cluster::start(|config| {
        let policy = "{apiVersion: audit.k8s.io/v1, kind: Policy, omitStages: [RequestReceived], rules: [\
            {level: Metadata, verbs: [create], resources: [{group: '', resources: [secrets]}]}, {level: None}]}";
        config.audit.policy_file = Some(file(config, "audit.yaml", policy));
        config.audit.log_path = Some(config.pki_dir.with_file_name("audit.log"));
        let keys = "{apiVersion: apiserver.config.k8s.io/v1, kind: EncryptionConfiguration, resources: [\
            {resources: [secrets], providers: [{aescbc: {keys: [\
            {name: one, secret: MDEyMzQ1Njc4OTAxMjM0NTY3ODkwMTIzNDU2Nzg5MDE=}]}}]}]}";
        config.encryption_provider_config = Some(file(config, "keys.yaml", keys));
    })
    .await;
    let (admin, secrets) = (cluster.admin(), "/api/v1/namespaces/default/secrets");
    let secret = json!({"metadata": {"name": "s"}, "stringData": {"word": "swordfish"}});
    assert_eq!(admin.post(secrets, secret).await.0, 201);
    assert_eq!(admin.get(&format!("{secrets}/s")).await.1["data"]["word"], "c3dvcmRmaXNo");
    let key = Key::object("secrets", "default", "s").unwrap();
    let stored = cluster.etcd.client().get(&key).await.unwrap().0.unwrap().value;
    assert!(stored.starts_with(b"k8s:enc:aescbc:v1:one:"), "{stored:?}");

    let answer = admin.open("GET", secrets, None).await;
    let exempt = admin
        .get("/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas/exempt")
        .await
        .1["metadata"]["uid"]
        .clone();
    assert_eq!(answer.headers()["x-kubernetes-pf-flowschema-uid"], exempt.as_str().unwrap());

    let log = cluster.folder.path().join("audit.log");
    for _ in 0..300 {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        if let Some(line) = text.lines().find(|line| line.contains("secrets")) {
            let event: Value = serde_json::from_str(line).unwrap();
            assert_eq!((&event["level"], &event["verb"]), (&json!("Metadata"), &json!("create")));
            assert_eq!(event["user"]["username"], "kubernetes-admin");
            assert!(!text.contains("swordfish") && !text.contains("\"list\""), "{text}");
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("nothing was logged within 15 s");
}
