//! RBAC: grants, escalation prevention, and an administrator's changes across a restart.

use serde_json::{Value, json};

use super::{Client, Cluster, config};
use crate::{ApiServer, Config};

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const PODS: &str = "/api/v1/namespaces/default/pods";

fn role(name: &str, verbs: &[&str]) -> Value {
    json!({"metadata": {"name": name},
        "rules": [{"verbs": verbs, "apiGroups": [""], "resources": ["pods"]}]})
}

fn binding(name: &str, kind: &str, role: &str, user: &str) -> Value {
    json!({"metadata": {"name": name}, "roleRef": {"kind": kind, "name": role},
        "subjects": [{"kind": "User", "name": user}]})
}

#[tokio::test(flavor = "multi_thread")]
async fn rights_come_with_a_binding_and_cannot_be_given_away_without_them() {
    let cluster = Cluster::start(|_| {}).await;
    let (admin, alice) = (cluster.admin(), cluster.client("alice", None));
    assert_eq!(alice.get(PODS).await.0, 403);
    let (roles, bindings) = (
        format!("{RBAC}/namespaces/default/roles"),
        format!("{RBAC}/namespaces/default/rolebindings"),
    );
    assert_eq!(admin.post(&roles, role("reader", &["get", "list"])).await.0, 201);
    let to_alice = binding("alice", "Role", "reader", "alice");
    let (code, made) = admin.post(&bindings, to_alice).await;
    assert_eq!((code, &made["roleRef"]["apiGroup"]), (201, &json!("rbac.authorization.k8s.io")));
    alice.get_until(PODS, |(code, _)| *code == 200).await;
    assert_eq!(alice.get("/api/v1/namespaces/kube-system/pods").await.0, 403);
    assert_eq!(alice.post(&bindings, binding("b", "Role", "reader", "bob")).await.0, 403);

    // With the right to write roles and bindings, she can pass on what she has and nothing more.
    let writer = json!({"metadata": {"name": "writer"}, "rules": [{"verbs": ["create"],
        "apiGroups": ["rbac.authorization.k8s.io"], "resources": ["roles", "rolebindings"]}]});
    assert_eq!(admin.post(&roles, writer).await.0, 201);
    assert_eq!(admin.post(&bindings, binding("w", "Role", "writer", "alice")).await.0, 201);
    let rules = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";
    for _ in 0..300 {
        let (_, mine) = alice.post(rules, json!({"spec": {"namespace": "default"}})).await;
        if mine.to_string().contains("rolebindings") {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    assert_eq!(alice.post(&bindings, binding("b", "Role", "reader", "bob")).await.0, 201);
    let (code, refused) = alice.post(&roles, role("more", &["get", "delete"])).await;
    assert_eq!(
        (code, refused["message"].as_str().unwrap()),
        (
            403,
            "roles.rbac.authorization.k8s.io \"more\" is forbidden: user \"alice\" \
             (groups=[\"system:authenticated\"]) is attempting to grant RBAC permissions not currently \
             held:\n{APIGroups:[\"\"], Resources:[\"pods\"], Verbs:[\"delete\"]}"
        )
    );
    let everything = binding("c", "ClusterRole", "cluster-admin", "alice");
    assert_eq!(alice.post(&bindings, everything).await.0, 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_an_administrator_takes_from_a_component_stays_taken_after_a_restart() {
    let cluster = Cluster::start(|_| {}).await;
    let (admin, scheduler) = (cluster.admin(), cluster.client("system:kube-scheduler", None));
    assert_eq!(scheduler.get("/api/v1/nodes").await.0, 200);
    let (_, all) = admin.get(&format!("{RBAC}/clusterroles")).await;
    let all = all["items"].as_array().unwrap();
    assert!(all.len() >= 70, "{}", all.len());
    assert!(all.iter().all(|one| {
        one["metadata"]["labels"]["kubernetes.io/bootstrapping"] == "rbac-defaults"
    }));

    let path = format!("{RBAC}/clusterroles/system:kube-scheduler");
    let (_, mut own) = admin.get(&path).await;
    own["rules"] = json!([]);
    own["metadata"]["annotations"]["rbac.authorization.kubernetes.io/autoupdate"] = "false".into();
    let (code, answer) = admin.send("PUT", &path, Some(&own)).await;
    assert_eq!(code, 200, "{answer}");
    // A bootstrap role regains a removed rule.
    let dns = format!("{RBAC}/clusterroles/system:kube-dns");
    let (_, mut less) = admin.get(&dns).await;
    less["rules"] = json!([]);
    assert_eq!(admin.send("PUT", &dns, Some(&less)).await.0, 200);

    let restarted = ApiServer::start(Config { ..config(&cluster.etcd, &cluster.folder) });
    let restarted = restarted.await.unwrap();
    let pair = restarted.pki().client("system:kube-scheduler", None).unwrap();
    assert_eq!(Client::new(&restarted, Some(&pair)).get("/api/v1/nodes").await.0, 403);
    Cluster::wait_ready(&restarted).await;
    assert_eq!(admin.get(&path).await.1["rules"], json!([]));
    assert_eq!(admin.get(&dns).await.1["rules"][0]["resources"], json!(["endpoints"]));
}
