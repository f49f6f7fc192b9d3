//! Custom resources in several versions, between which a webhook converts.

use http_body_util::BodyExt as _;
use serde_json::{Value, json};

use super::hook_server::{HookServer, Reply};
use super::{Client, Cluster, custom};

const DEFINITION: &str =
    "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/hosts.example.com";

fn hosts(version: &str) -> String {
    format!("/apis/example.com/{version}/namespaces/default/hosts")
}

/// In v1 a host and its port are one text, in v2 they are two.
fn converted(object: &Value, wanted: &str) -> Value {
    let mut object = object.clone();
    let spec = &object["spec"];
    object["spec"] = if wanted == "example.com/v2" {
        let (host, port) = spec["hostPort"].as_str().unwrap().split_once(':').unwrap();
        json!({"host": host, "port": port})
    } else {
        let text = |field: &str| spec[field].as_str().unwrap().to_owned();
        json!({"hostPort": format!("{}:{}", text("host"), text("port"))})
    };
    object["apiVersion"] = wanted.into();
    object
}

fn answer(review: &Value) -> Reply {
    let request = &review["request"];
    let wanted = request["desiredAPIVersion"].as_str().unwrap();
    let objects = request["objects"].as_array().unwrap();
    let is_bad = objects.iter().any(|one| one["metadata"]["name"] == "bad");
    let response = if is_bad {
        json!({"uid": request["uid"], "result": {"status": "Failure", "message": "no way"}})
    } else {
        let objects: Vec<_> = objects.iter().map(|one| converted(one, wanted)).collect();
        json!({"uid": request["uid"], "result": {"status": "Success"}, "convertedObjects": objects})
    };
    Reply::Json(json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "ConversionReview",
        "response": response}))
}

async fn define(admin: &Client, server: &HookServer) {
    let text = json!({"type": "string"});
    let version = |name: &str, is_stored: bool, fields: Value| {
        let paths = fields.as_object().unwrap().keys().map(|key| format!(".spec.{key}"));
        let selectable: Vec<Value> = paths.map(|path| json!({"jsonPath": path})).collect();
        let spec = json!({"type": "object", "properties": fields});
        json!({"name": name, "served": true, "storage": is_stored, "selectableFields": selectable,
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}})
    };
    let webhook = json!({"clientConfig": server.config("/"), "conversionReviewVersions": ["v1"]});
    let definition = json!({"metadata": {"name": "hosts.example.com"}, "spec": {
        "group": "example.com", "scope": "Namespaced",
        "names": {"plural": "hosts", "singular": "host", "kind": "Host"},
        "conversion": {"strategy": "Webhook", "webhook": webhook},
        "versions": [version("v1", true, json!({"hostPort": text})),
            version("v2", false, json!({"host": text, "port": text}))]}});
    let (all, _) = DEFINITION.rsplit_once('/').unwrap();
    let (code, made) = admin.post(all, definition).await;
    assert_eq!(code, 201, "{made}");
    admin.get_until(DEFINITION, |(_, one)| custom::is_established(one)).await;
}

fn host(name: &str, spec: Value) -> Value {
    json!({"kind": "Host", "metadata": {"name": name}, "spec": spec})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_webhook_converts_between_versions() {
    let cluster = Cluster::start(|_| {}).await;
    let admin = cluster.admin();
    let server = HookServer::start(cluster.server.pki(), |_, review| answer(review)).await;
    define(&admin, &server).await;
    let (v1, v2) = (hosts("v1"), hosts("v2"));
    assert_eq!(admin.post(&v1, host("a", json!({"hostPort": "a:1"}))).await.0, 201);
    let (_, a) = admin.get(&format!("{v2}/a")).await;
    let wanted = (json!("example.com/v2"), json!({"host": "a", "port": "1"}));
    assert_eq!((a["apiVersion"].clone(), a["spec"].clone()), wanted);

    // What is written in one version is there in the other; metadata is not the webhook's.
    let mut changed = a.clone();
    changed["spec"]["port"] = "2".into();
    let (code, changed) = admin.send("PUT", &format!("{v2}/a"), Some(&changed)).await;
    assert_eq!((code, &changed["metadata"]["generation"]), (200, &json!(2)), "{changed}");
    assert_eq!(admin.get(&format!("{v1}/a")).await.1["spec"]["hostPort"], "a:2");

    // Objects of both versions are in the store, and in a list of either.
    let (_, mut definition) = admin.get(DEFINITION).await;
    definition["spec"]["versions"][0]["storage"] = false.into();
    definition["spec"]["versions"][1]["storage"] = true.into();
    let (code, definition) = admin.send("PUT", DEFINITION, Some(&definition)).await;
    assert_eq!((code, &definition["status"]["storedVersions"]), (200, &json!(["v1", "v2"])));
    assert_eq!(admin.post(&v2, host("b", json!({"host": "b", "port": "1"}))).await.0, 201);
    for (path, wanted) in [
        (&v1, json!([{"hostPort": "a:2"}, {"hostPort": "b:1"}])),
        (&v2, json!([{"host": "a", "port": "2"}, {"host": "b", "port": "1"}])),
    ] {
        let (_, all) = admin.get(path).await;
        let specs: Value =
            all["items"].as_array().unwrap().iter().map(|one| one["spec"].clone()).collect();
        assert_eq!(specs, wanted, "{all}");
    }
    let watch = admin.open("GET", &format!("{v1}?watch=1&timeoutSeconds=1"), None).await;
    let events = watch.into_body().collect().await.unwrap().to_bytes();
    let events = String::from_utf8_lossy(&events).into_owned();
    assert!(
        events.contains(r#""hostPort":"a:2""#) && events.contains(r#""hostPort":"b:1""#),
        "{events}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn fields_are_selected_in_the_version_that_is_asked_for() {
    let cluster = Cluster::start(|_| {}).await;
    let admin = cluster.admin();
    let server = HookServer::start(cluster.server.pki(), |_, review| answer(review)).await;
    define(&admin, &server).await;
    let (v1, v2) = (hosts("v1"), hosts("v2"));
    for name in ["a", "b", "c"] {
        let spec = json!({"hostPort": format!("{name}:1")});
        assert_eq!(admin.post(&v1, host(name, spec)).await.0, 201);
    }
    let (_, selected) = admin.get(&format!("{v2}?fieldSelector=spec.host%3Db")).await;
    let names: Vec<_> = selected["items"].as_array().unwrap().iter().map(name_of).collect();
    assert_eq!(names, ["b"]);
    let since = selected["metadata"]["resourceVersion"].as_str().unwrap();
    // One comes to be selected, changes, and is no longer selected.
    for host_port in ["b:2", "b:3", "a:4"] {
        let path = format!("{v1}/c");
        let (_, mut changed) = admin.get(&path).await;
        changed["spec"]["hostPort"] = host_port.into();
        assert_eq!(admin.send("PUT", &path, Some(&changed)).await.0, 200);
    }
    let path = format!("{v2}?watch=1&timeoutSeconds=1&resourceVersion={since}");
    let watch = admin.open("GET", &format!("{path}&fieldSelector=spec.host%3Db"), None).await;
    let events = watch.into_body().collect().await.unwrap().to_bytes();
    let lines = events.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    let events: Vec<Value> = lines.map(|line| serde_json::from_slice(line).unwrap()).collect();
    let seen: Vec<_> = events
        .iter()
        .map(|event| (event["type"].as_str().unwrap(), event["object"]["spec"]["port"].as_str()))
        .collect();
    assert_eq!(seen, [("ADDED", Some("2")), ("MODIFIED", Some("3")), ("DELETED", Some("3"))]);
}

fn name_of(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_webhook_that_fails_troubles_only_other_versions() {
    let cluster = Cluster::start(|_| {}).await;
    let admin = cluster.admin();
    let server = HookServer::start(cluster.server.pki(), |_, review| answer(review)).await;
    define(&admin, &server).await;
    let (v1, v2) = (hosts("v1"), hosts("v2"));
    assert_eq!(admin.post(&v1, host("bad", json!({"hostPort": "a:1"}))).await.0, 201);
    let text = "conversion webhook for example.com/v1, Kind=Host failed: no way";
    for path in [format!("{v2}/bad"), v2.clone()] {
        let (code, status) = admin.get(&path).await;
        assert_eq!((code, &status["message"]), (500, &json!(text)), "{path}");
    }
    let (code, status) = admin.post(&v2, host("bad", json!({"host": "a", "port": "1"}))).await;
    let text = "conversion webhook for example.com/v2, Kind=Host failed: no way";
    assert_eq!((code, &status["message"]), (500, &json!(text)));
    assert_eq!(admin.get(&v1).await.1["items"][0]["spec"]["hostPort"], "a:1");
    // The definition goes, though nothing can be converted.
    assert_eq!(admin.send("DELETE", DEFINITION, None).await.0, 200);
    admin.get_until(DEFINITION, |(code, _)| *code == 404).await;
}
