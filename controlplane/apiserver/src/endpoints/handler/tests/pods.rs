//! Pods: binding, eviction, grace.

use super::*;

async fn pod(api: &Api, name: &str) {
    let spec = json!({"containers": [{"name": "c", "image": "nginx"}]});
    let made = api.post(PODS, json!({"metadata": {"name": name}, "spec": spec})).await;
    assert_eq!(made.code, 201, "{}", made.text);
}

fn binding(name: &str) -> Value {
    json!({"metadata": {"name": name}, "target": {"kind": "Node", "name": "n1"}})
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_pod_is_bound_once() {
    let api = Api::start().await;
    pod(&api, "p").await;
    let target = format!("{PODS}/p/binding");
    let bound = api.post(&target, binding("p")).await;
    assert_eq!((bound.code, bound.body["status"].as_str()), (201, Some("Success")));
    let now = api.get(&format!("{PODS}/p")).await.body;
    assert_eq!(now["spec"]["nodeName"], "n1");
    assert_eq!(now["status"]["conditions"][0]["type"], "PodScheduled");
    api.post(&target, binding("p")).await.expect(409, "Operation cannot be fulfilled on pods/binding \"p\": pod p is already assigned to node \"n1\"");
    let none = format!("{PODS}/none/binding");
    api.post(&none, binding("none")).await.expect(404, "pods \"none\" not found");
    api.post(&target, json!({"metadata": {"name": "p"}}))
        .await
        .expect(500, "target.name: Required value");
    pod(&api, "q").await;
    let by_collection = api.post("/api/v1/namespaces/g/bindings", binding("q")).await;
    assert_eq!(by_collection.code, 201, "{}", by_collection.text);
    let of_node = api.get(&format!("{PODS}?fieldSelector=spec.nodeName%3Dn1")).await;
    assert_eq!(of_node.names(), ["p", "q"]);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn the_grace_period_is_defaulted_shortened_and_forced_to_zero() {
    let api = Api::start().await;
    for name in ["p", "free"] {
        pod(&api, name).await;
    }
    api.post(&format!("{PODS}/p/binding"), binding("p")).await;
    let unbound = api.delete(&format!("{PODS}/free")).await;
    assert_eq!(unbound.body["metadata"]["deletionGracePeriodSeconds"], 0, "{}", unbound.text);
    assert_eq!(api.get(&format!("{PODS}/free")).await.code, 404);

    let target = format!("{PODS}/p");
    let marked = api.delete(&target).await.body;
    assert_eq!(marked["metadata"]["deletionGracePeriodSeconds"], 30);
    assert_eq!(marked["metadata"]["generation"], 2);
    let longer = api.delete_with(&target, json!({"gracePeriodSeconds": 60})).await.body;
    assert_eq!(longer["metadata"], marked["metadata"], "a second deletion may not lengthen it");
    let shorter = api.delete_with(&target, json!({"gracePeriodSeconds": 5})).await.body;
    assert_eq!(shorter["metadata"]["deletionGracePeriodSeconds"], 5);
    assert!(
        shorter["metadata"]["deletionTimestamp"].as_str()
            < marked["metadata"]["deletionTimestamp"].as_str()
    );
    let forced = api.delete(&format!("{target}?gracePeriodSeconds=0")).await;
    assert_eq!(forced.code, 200, "{}", forced.text);
    assert_eq!(api.get(&target).await.code, 404);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn an_eviction_deletes() {
    let api = Api::start().await;
    pod(&api, "p").await;
    let target = format!("{PODS}/p/eviction");
    let eviction =
        json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "p"}});
    let mut dry = eviction.clone();
    dry["deleteOptions"] = json!({"dryRun": ["All"]});
    assert_eq!(api.post(&target, dry).await.code, 201);
    assert_eq!(api.get(&format!("{PODS}/p")).await.code, 200);
    let mut of_another = eviction.clone();
    of_another["deleteOptions"] = json!({"preconditions": {"uid": "other"}});
    let refused = api.post(&target, of_another).await;
    assert_eq!(refused.code, 409);
    assert!(refused.text.contains("the UID in the precondition (other)"), "{}", refused.text);
    assert_eq!(api.post(&target, eviction.clone()).await.code, 201);
    assert_eq!(api.get(&format!("{PODS}/p")).await.code, 404);
    api.post(&target, eviction).await.expect(404, "pods \"p\" not found");
}

const BUDGETS: &str = "/apis/policy/v1/namespaces/g/poddisruptionbudgets";

/// A pod that runs, ready or not.
async fn running(api: &Api, name: &str, ready: &str) {
    let spec = json!({"containers": [{"name": "c", "image": "nginx"}]});
    let metadata = json!({"name": name, "labels": {"app": "web"}});
    api.post(PODS, json!({"metadata": metadata, "spec": spec})).await;
    let target = format!("{PODS}/{name}");
    let mut pod = api.get(&target).await.body;
    pod["status"] = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]});
    let put = api.put(&format!("{target}/status"), pod).await;
    assert_eq!(put.code, 200, "{}", put.text);
}

/// Makes a budget of this name, as the disruption controller would see it.
async fn budget(api: &Api, name: &str, status: Value) {
    let spec = json!({"minAvailable": 2, "selector": {"matchLabels": {"app": "web"}}});
    let mut made = api.post(BUDGETS, json!({"metadata": {"name": name}, "spec": spec})).await.body;
    made["status"] = status;
    let put = api.put(&format!("{BUDGETS}/{name}/status"), made).await;
    assert_eq!(put.code, 200, "{}", put.text);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn evictions_respect_the_disruption_budget() {
    let api = Api::start().await;
    for (name, ready) in [("a", "True"), ("b", "True"), ("c", "True"), ("sick", "False")] {
        running(&api, name, ready).await;
    }
    let evict = async |name: &str| {
        let eviction =
            json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}});
        api.post(&format!("{PODS}/{name}/eviction"), eviction).await
    };
    const REFUSED: &str = "Cannot evict pod as it would violate the pod's disruption budget.";
    let healthy = |generation: i64| {
        json!({"observedGeneration": generation, "disruptionsAllowed": 1, "currentHealthy": 3,
            "desiredHealthy": 2, "expectedPods": 4})
    };
    budget(&api, "web", healthy(0)).await;
    let early = evict("a").await;
    early.expect(429, REFUSED);
    let causes = &early.body["details"]["causes"][0];
    assert_eq!(causes["reason"], "DisruptionBudget");
    let message = "The disruption budget web is still being processed by the server.";
    assert_eq!(causes["message"], message);
    assert_eq!(early.body["details"]["retryAfterSeconds"], 10);

    api.delete(&format!("{BUDGETS}/web")).await;
    budget(&api, "web", healthy(1)).await;
    assert_eq!(evict("sick").await.code, 201, "who serves nobody takes no disruption");
    assert_eq!(evict("a").await.code, 201);
    let status = api.get(&format!("{BUDGETS}/web")).await.body["status"].clone();
    assert_eq!(status["disruptionsAllowed"], 0);
    assert!(status["disruptedPods"]["a"].is_string(), "{status}");
    assert_eq!(status["conditions"][0]["reason"], "InsufficientPods");
    let late = evict("b").await;
    late.expect(429, REFUSED);
    let message = "The disruption budget web needs 2 healthy pods and has 3 currently";
    assert_eq!(late.body["details"]["causes"][0]["message"], message);
    assert_eq!(api.get(&format!("{PODS}/b")).await.code, 200);

    budget(&api, "second", healthy(1)).await;
    let text = "This pod has more than one PodDisruptionBudget, which the eviction subresource \
                does not support.";
    evict("b").await.expect(500, text);
}
