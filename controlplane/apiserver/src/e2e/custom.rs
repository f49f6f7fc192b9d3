//! Custom resources from their definition to its end, against the recorded answers of a real API server.

use serde_json::{Value, json};

use super::{Client, Cluster};

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
pub(super) const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";

fn definition() -> Value {
    let schema = json!({"type": "object", "properties": {
        "spec": {"type": "object", "required": ["size"], "properties": {
            "size": {"type": "integer", "minimum": 1, "maximum": 10},
            "mode": {"type": "string", "enum": ["a", "b"], "default": "a"},
            "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}},
        "status": {"type": "object", "properties": {"replicas": {"type": "integer"}}}}});
    let version = |name: &str, storage: bool| {
        json!({"name": name, "served": true, "storage": storage, "schema": {"openAPIV3Schema": schema},
            "subresources": {"status": {}, "scale": {
                "specReplicasPath": ".spec.size", "statusReplicasPath": ".status.replicas"}},
            "additionalPrinterColumns": [{"name": "Size", "type": "integer", "jsonPath": ".spec.size"}],
            "selectableFields": [{"jsonPath": ".spec.mode"}]})
    };
    json!({"metadata": {"name": "widgets.example.com"}, "spec": {
        "group": "example.com", "scope": "Namespaced",
        "names": {"plural": "widgets", "singular": "widget", "kind": "Widget", "shortNames": ["wd"]},
        "versions": [version("v1", true), version("v1beta1", false)]}})
}

pub(super) fn widget(name: &str, spec: Value) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": name}, "spec": spec})
}

pub(super) fn is_established(definition: &Value) -> bool {
    let conditions = definition["status"]["conditions"].as_array();
    let mut conditions = conditions.into_iter().flatten();
    conditions.any(|one| one["type"] == "Established" && one["status"] == "True")
}

/// Defines widgets and waits until they can be used.
pub(super) async fn define(admin: &Client) -> Value {
    let (code, created) = admin.post(DEFINITIONS, definition()).await;
    assert_eq!(code, 201, "{created}");
    assert_eq!(created["status"]["storedVersions"], json!(["v1"]));
    let path = format!("{DEFINITIONS}/widgets.example.com");
    admin.get_until(&path, |(_, one)| is_established(one)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_custom_resource_is_served_until_its_crd_is_deleted() {
    let cluster = Cluster::start(|_| {}).await;
    let admin = cluster.admin();
    let defined = define(&admin).await;
    assert_eq!(defined["status"]["acceptedNames"]["listKind"], "WidgetList");
    // An established CRD is usable and discoverable at once.
    let (_, resources) = admin.get("/apis/example.com/v1").await;
    let names: Vec<_> =
        resources["resources"].as_array().unwrap().iter().map(|one| &one["name"]).collect();
    assert_eq!(names, ["widgets", "widgets/status", "widgets/scale"]);
    let (_, groups) = admin.get("/apis/example.com").await;
    assert_eq!(groups["preferredVersion"]["version"], "v1");
    let (_, schemas) = admin.get("/openapi/v3/apis/example.com/v1").await;
    assert!(schemas["components"]["schemas"]["com.example.v1.Widget"].is_object());

    use_widgets(&admin).await;

    // A watch ends with the kind, after it has told that the objects are gone.
    let path = format!("{DEFINITIONS}/widgets.example.com");
    let (code, marked) = admin.send("DELETE", &path, None).await;
    assert_eq!(
        (code, &marked["metadata"]["finalizers"][0]),
        (200, &json!("customresourcecleanup.apiextensions.k8s.io"))
    );
    admin.get_until(&path, |(code, _)| *code == 404).await;
    admin.get_until(WIDGETS, |(code, _)| *code == 404).await;
    let stored = cluster.etcd.client();
    let range = crate::backend::storage::KeyRange::resource("example.com/widgets", "").unwrap();
    let mut pages = crate::backend::storage::Pages::new(&stored, &range);
    assert!(pages.next().await.unwrap().is_none_or(|page| page.records.is_empty()));

    // The same definition again finds nothing of the first.
    define(&admin).await;
    assert_eq!(admin.get(WIDGETS).await.1["items"], json!([]));
}

async fn use_widgets(admin: &Client) {
    let mut first = widget("a", json!({"size": 3, "junk": 1, "free": {"x": 1}}));
    first["status"] = json!({"replicas": 5});
    let (code, made) = admin.post(WIDGETS, first).await;
    assert_eq!(code, 201, "{made}");
    assert_eq!(made["spec"], json!({"size": 3, "mode": "a", "free": {"x": 1}}));
    assert_eq!((&made["status"], &made["metadata"]["generation"]), (&Value::Null, &json!(1)));
    let fields = &made["metadata"]["managedFields"][0]["fieldsV1"];
    assert_eq!(
        fields["f:spec"],
        json!({".": {}, "f:free": {".": {}, "f:x": {}}, "f:mode": {}, "f:size": {}})
    );
    let strict = format!("{WIDGETS}?fieldValidation=Strict");
    let (code, refused) = admin.post(&strict, widget("c", json!({"size": 1, "junk": 1}))).await;
    assert_eq!(
        (code, refused["message"].as_str().unwrap()),
        (
            400,
            "Widget in version \"v1\" cannot be handled as a Widget: strict decoding error: unknown field \"spec.junk\""
        )
    );
    let (code, refused) = admin.post(WIDGETS, widget("b", json!({"size": 11}))).await;
    assert_eq!(
        (code, refused["message"].as_str().unwrap()),
        (
            422,
            "Widget.example.com \"b\" is invalid: spec.size: Invalid value: 11: spec.size in body should be less than or equal to 10"
        )
    );
    admin.post(WIDGETS, widget("b", json!({"size": 9, "mode": "b"}))).await;
    let (_, selected) = admin.get(&format!("{WIDGETS}?fieldSelector=spec.mode%3Db")).await;
    assert_eq!(selected["items"].as_array().unwrap().len(), 1, "{selected}");
    assert_eq!(
        (&selected["kind"], &selected["items"][0]["kind"]),
        (&json!("WidgetList"), &json!("Widget"))
    );

    let one = format!("{WIDGETS}/a");
    let status =
        json!({"metadata": made["metadata"], "status": {"replicas": 2}, "spec": {"size": 1}});
    let (code, updated) = admin.send("PUT", &format!("{one}/status"), Some(&status)).await;
    assert_eq!(
        (code, &updated["status"], &updated["spec"]["size"]),
        (200, &json!({"replicas": 2}), &json!(3)),
        "{updated}"
    );
    let scale = json!({"metadata": {"name": "a", "namespace": "default"}, "spec": {"replicas": 6}});
    let (code, scaled) = admin.send("PUT", &format!("{one}/scale"), Some(&scale)).await;
    assert_eq!(
        (code, &scaled["spec"], &scaled["status"]),
        (200, &json!({"replicas": 6}), &json!({"replicas": 2})),
        "{scaled}"
    );
    let (_, other) = admin.get("/apis/example.com/v1beta1/namespaces/default/widgets/a").await;
    assert_eq!(
        (&other["apiVersion"], &other["spec"]["size"]),
        (&json!("example.com/v1beta1"), &json!(6))
    );
    assert_eq!(other["metadata"]["generation"], 2);
}
