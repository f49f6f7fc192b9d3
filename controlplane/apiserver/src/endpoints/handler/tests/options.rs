//! Options of requests at their edges, with the answers of kube-apiserver.

use http::Method;
use serde_json::json;

use super::{Api, CONFIG_MAPS, JSON, MERGE, PODS};

#[tokio::test]
#[ignore = "needs etcd"]
async fn an_empty_dry_run_is_refused_by_every_verb() {
    let api = Api::start().await;
    let version = api.config_map("kept", json!({})).await;
    let (all, one) = (format!("{CONFIG_MAPS}?dryRun="), format!("{CONFIG_MAPS}/kept?dryRun="));
    let changed = json!({"metadata": {"name": "kept"}, "data": {"a": "b"}});
    for answer in [
        api.post(&all, json!({"metadata": {"name": "new"}})).await,
        api.put(&one, changed.clone()).await,
        api.patch(&one, MERGE, changed).await,
        api.delete(&one).await,
        api.delete(&all).await,
        api.delete_with(&format!("{CONFIG_MAPS}/kept"), json!({"dryRun": [""]})).await,
    ] {
        assert_eq!(answer.code, 422, "{}", answer.text);
    }
    assert_eq!(api.get(CONFIG_MAPS).await.names(), ["kept"]);
    assert_eq!(api.get(&format!("{CONFIG_MAPS}/kept")).await.version(), version);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_job_is_deleted_without_its_pods_unless_a_policy_says_otherwise() {
    let api = Api::start().await;
    let jobs = "/apis/batch/v1/namespaces/g/jobs";
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]});
    for name in ["plain", "background"] {
        let job = json!({"metadata": {"name": name}, "spec": {"template": {"spec": pod}}});
        assert_eq!(api.post(jobs, job).await.code, 201);
    }
    let plain = api.delete(&format!("{jobs}/plain")).await;
    assert_eq!(plain.body["metadata"]["finalizers"], json!(["orphan"]));
    assert!(plain.warnings[0].starts_with("child pods are preserved"), "{:?}", plain.warnings);
    api.delete(&format!("{jobs}/background?propagationPolicy=Background")).await;
    assert_eq!(api.get(jobs).await.names(), ["plain"]);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn huge_periods_give_times_that_clients_can_read() {
    let api = Api::start().await;
    let spec = json!({"nodeName": "n", "containers": [{"name": "c", "image": "i"}]});
    api.post(PODS, json!({"metadata": {"name": "p"}, "spec": spec})).await;
    for (grace, wanted) in [(i64::MAX, 9_223_372_036), (320_000_000_000, 9_223_372_036), (300, 300)]
    {
        let pod = api.delete(&format!("{PODS}/p?gracePeriodSeconds={grace}")).await.body;
        let time = |field: &str| -> jiff::Timestamp {
            pod["metadata"][field].as_str().unwrap().parse().unwrap()
        };
        let after = time("deletionTimestamp").as_second() - time("creationTimestamp").as_second();
        assert!((wanted..wanted + 60).contains(&after), "{grace}: {pod}");
    }
    let mut watch = api.watch(&format!("{PODS}?watch=1&timeoutSeconds={}", i64::MAX)).await;
    assert_eq!(watch.told().await, "ADDED p");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_version_on_a_new_object_is_refused_last() {
    let api = Api::start().await;
    for (name, version, query, code) in [
        ("a", "5", "?dryRun=All", 201),
        ("R_V", "5", "", 422),
        ("b", "abc", "", 201),
        ("c", "5", "", 500),
    ] {
        let map = json!({"metadata": {"name": name, "resourceVersion": version}});
        assert_eq!(api.post(&format!("{CONFIG_MAPS}{query}"), map).await.code, code, "{name}");
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_storage_class_is_selected_and_deleted_as_in_kubernetes() {
    let api = Api::start().await;
    let classes = "/apis/storage.k8s.io/v1/storageclasses";
    let class = json!({"metadata": {"name": "c"}, "provisioner": "a/b"}).to_string();
    assert_eq!(api.ask(Method::POST, classes, "Application/JSON", JSON, class).await.code, 201);
    let selected = api.get(&format!("{classes}?fieldSelector=metadata.namespace!%3Dx")).await;
    assert_eq!(selected.names(), ["c"]);
    assert_eq!(api.delete(&format!("{classes}/c")).await.body["kind"], "StorageClass");
}
