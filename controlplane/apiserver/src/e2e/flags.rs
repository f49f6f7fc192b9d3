//! The settings that kube-apiserver's flags make: authorizers, given certificates, the store's prefix.

use std::time::Duration;

use serde_json::json;

use super::hook_server::{HookServer, Reply};
use super::{Client, Cluster, config};
use crate::ApiServer;
use crate::backend::storage::Key;
use crate::pki::{Pki, PkiOptions};
use crate::security::authz::{Mode, WebhookConfig};

const DEFAULT: &str = "/api/v1/namespaces/default";

#[tokio::test(flavor = "multi_thread")]
async fn the_first_authorizer_that_allows_or_denies_decides() {
    let folder = tempfile::tempdir().unwrap();
    let pki = Pki::ensure(folder.path(), &PkiOptions::default()).unwrap();
    let hook = HookServer::start(&pki, |_, review| {
        let (user, asked) = (&review["spec"]["user"], &review["spec"]["resourceAttributes"]);
        match asked["resource"].as_str() {
            Some("services") => Reply::Text(500, "broken"),
            resource => Reply::Json(json!({"status": {
                "allowed": user == "alice" && resource == Some("pods"),
                "denied": resource == Some("secrets"), "reason": "so it is"}})),
        }
    })
    .await;
    let kubeconfig = folder.path().join("hook.conf");
    let cluster = json!({"server": format!("https://{}/ask", hook.address),
        "certificate-authority": "ca.crt"});
    let text = json!({"current-context": "c", "clusters": [{"name": "k", "cluster": cluster}],
        "contexts": [{"name": "c", "context": {"cluster": "k"}}]});
    std::fs::write(&kubeconfig, text.to_string()).unwrap();
    let cluster = Cluster::start(|config| {
        let (version, ttl) = ("v1".to_owned(), Duration::from_secs(60));
        config.authorization.modes = vec![Mode::Webhook, Mode::Rbac];
        config.authorization.webhook =
            Some(WebhookConfig { kubeconfig, version, authorized_ttl: ttl, unauthorized_ttl: ttl });
    })
    .await;
    let alice = cluster.client("alice", Some("devs"));
    let admin = cluster.client("bob", Some("kubeadm:cluster-admins"));
    let node = cluster.client("system:node:n", Some("system:nodes"));
    for (who, resource, code) in [
        (&alice, "pods", 200),
        (&alice, "configmaps", 403),
        (&alice, "services", 500),
        (&admin, "services", 200),
        (&admin, "secrets", 403),
        (&node, "pods/gone", 403),
    ] {
        let answer = who.get(&format!("{DEFAULT}/{resource}")).await;
        assert_eq!(answer.0, code, "{resource}: {}", answer.1);
    }
    let asked = hook.asked(|one| one["spec"]["user"] == "alice");
    assert_eq!(asked["spec"]["groups"], json!(["devs", "system:authenticated"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_given_client_ca_replaces_the_servers_own() {
    let cluster = Cluster::start(|_| {}).await;
    let folder = tempfile::tempdir().unwrap();
    let foreign = Pki::ensure(folder.path(), &PkiOptions::default()).unwrap();
    let mut given = config(&cluster.etcd, &cluster.folder);
    given.tls.client_ca_file = Some(folder.path().join("ca.crt"));
    given.authorization.modes = vec![Mode::AlwaysAllow];
    let server = ApiServer::start(given.clone()).await.unwrap();
    for (pki, code) in [(&foreign, 200), (&**server.pki(), 401)] {
        let client = Client::new(&server, Some(&pki.client("anybody", None).unwrap()));
        assert_eq!(client.get(DEFAULT).await.0, code);
    }
    let open = "/api/v1/namespaces/kube-public/configmaps/cluster-info";
    assert_eq!(Client::new(&server, None).send("DELETE", open, None).await.0, 403);
    given.tls.serving = Some((folder.path().join("apiserver.crt"), folder.path().join("ca.key")));
    let error = ApiServer::start(given).await.unwrap_err().to_string();
    assert!(error.contains("ca.key: it is not the key of"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_with_another_prefix_no_limits_and_no_privileges_works() {
    let cluster = Cluster::start(|config| {
        config.etcd_prefix = "other/".into();
        (config.read_only_in_flight_max, config.mutating_in_flight_max) = (0, 0);
        config.admission.forbids_privileged = true;
        config.admission.is_exclusive = true;
    })
    .await;
    let (admin, pods) = (cluster.admin(), format!("{DEFAULT}/pods"));
    for (privileged, code) in [(true, 422), (false, 201)] {
        let container =
            json!({"name": "c", "image": "i", "securityContext": {"privileged": privileged}});
        let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [container]}});
        assert_eq!(admin.post(&pods, pod).await.0, code);
    }
    assert_eq!(admin.get(&pods).await.1["items"][0]["metadata"]["name"], "p");
    let (store, key) = (cluster.etcd.client(), Key::object("pods", "default", "p").unwrap());
    assert!(store.get(&key).await.unwrap().0.is_none());
    assert!(store.below("/other").unwrap().get(&key).await.unwrap().0.is_some());
    assert_eq!(admin.send("DELETE", &format!("{pods}/p"), None).await.0, 200);
    admin
        .get_until(&format!("{pods}?resourceVersion=0"), |list| list.1["items"] == json!([]))
        .await;
}
