//! Admission webhooks as the conformance tests use them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::hook_server::{HookServer, Reply};
use super::{Client, Cluster, custom};

const GROUP: &str = "/apis/admissionregistration.k8s.io/v1";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn verdict(review: &Value, mut response: Value) -> Reply {
    response["uid"] = review["request"]["uid"].clone();
    Reply::Json(json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview",
        "response": response}))
}

fn patch(review: &Value, operations: &Value) -> Reply {
    let patch = STANDARD.encode(operations.to_string());
    verdict(review, json!({"allowed": true, "patchType": "JSONPatch", "patch": patch}))
}

/// Adds the key `/add/KEY/if/OTHER` to a configmap that has the other.
fn add(path: &str, review: &Value) -> Reply {
    let parts: Vec<&str> = path.split('/').collect();
    let data = &review["request"]["object"]["data"];
    if data[parts[4]].is_null() || !data[parts[2]].is_null() {
        return verdict(review, json!({"allowed": true}));
    }
    let path = format!("/data/{}", parts[2]);
    patch(review, &json!([{"op": "add", "path": path, "value": "yes"}]))
}

/// Refuses what has the key `deny`, also if it only had it before.
fn deny(review: &Value) -> Reply {
    let request = &review["request"];
    let object =
        if request["object"].is_null() { &request["oldObject"] } else { &request["object"] };
    let is_allowed = object["data"]["deny"].is_null();
    verdict(
        review,
        json!({"allowed": is_allowed, "status": {"code": 403, "message": "not this one"},
            "warnings": ["looked at"]}),
    )
}

fn hook(name: &str, config: Value, resources: &[&str]) -> Value {
    json!({"name": format!("{name}.example.com"), "clientConfig": config, "sideEffects": "None",
        "admissionReviewVersions": ["v1", "v1beta1"],
        "rules": [{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["v1"],
            "resources": resources}]})
}

async fn configure(admin: &Client, kind: &str, name: &str, hooks: Value) {
    let object = json!({"metadata": {"name": name, "labels": {"of": "test"}}, "webhooks": hooks});
    let (code, made) = admin.post(&format!("{GROUP}/{kind}webhookconfigurations"), object).await;
    assert_eq!(code, 201, "{made}");
}

/// Creates a configmap as a dry run until the answer is as wanted: then the webhooks are in force.
async fn until(admin: &Client, map: &Value, wanted: impl Fn(u16, &Value) -> bool) -> Value {
    let mut last = (0, Value::Null);
    for _ in 0..300 {
        last = admin.post(&format!("{MAPS}?dryRun=All"), map.clone()).await;
        if wanted(last.0, &last.1) {
            return last.1;
        }
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    panic!("not as wanted within 15 s, but {last:?}");
}

fn map(name: &str, key: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {key: "yes"}})
}

#[tokio::test(flavor = "multi_thread")]
async fn mutating_webhooks_run_in_order_and_are_reinvoked() {
    let cluster = Cluster::start(|_| {}).await;
    let admin = cluster.admin();
    let server = HookServer::start(cluster.server.pki(), |path, review| match path {
        "/init" => {
            let container = json!([{"name": "first", "image": "i"}]);
            let path = "/spec/initContainers";
            patch(review, &json!([{"op": "add", "path": path, "value": container}]))
        }
        "/widget" => patch(
            review,
            &json!([{"op": "add", "path": "/spec/mode", "value": "b"},
                {"op": "add", "path": "/spec/unknown", "value": "b"}]),
        ),
        path => add(path, review),
    })
    .await;
    // The first one needs what the second one adds, so it is asked again.
    let mut first = hook("b", server.config("/add/b/if/a"), &["configmaps"]);
    first["reinvocationPolicy"] = "IfNeeded".into();
    let second = hook("a", server.config("/add/a/if/start"), &["configmaps"]);
    let pods = hook("pods", server.config("/init"), &["pods"]);
    let mut widgets = hook("widgets", server.config("/widget"), &["widgets"]);
    widgets["rules"][0]["apiVersions"] = json!(["v1beta1"]);
    widgets["rules"][0]["operations"] = json!(["CREATE"]);
    configure(&admin, "mutating", "all", json!([first, second, pods, widgets])).await;
    let made = until(&admin, &map("x", "start"), |_, made| made["data"]["a"] == "yes").await;
    assert_eq!(made["data"], json!({"a": "yes", "b": "yes", "start": "yes"}));

    let account = json!({"metadata": {"name": "default"}});
    admin.post("/api/v1/namespaces/default/serviceaccounts", account).await;
    let pod =
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let (code, pod) = admin.post("/api/v1/namespaces/default/pods", pod).await;
    assert_eq!(code, 201, "{pod}");
    assert_eq!(pod["spec"]["initContainers"][0]["terminationMessagePolicy"], "File");

    // A mutated custom resource is pruned, and the webhook gets the version that it names.
    custom::define(&admin).await;
    let widget = custom::widget("w", json!({"size": 3}));
    let (code, widget) = admin.post(custom::WIDGETS, widget).await;
    assert_eq!((code, &widget["apiVersion"]), (201, &json!("example.com/v1")), "{widget}");
    assert_eq!(widget["spec"], json!({"mode": "b", "size": 3}));
    let asked = server.asked(|one| one["request"]["resource"]["resource"] == "widgets");
    let request = &asked["request"];
    assert_eq!(request["object"]["apiVersion"], "example.com/v1beta1");
    assert_eq!(
        (&request["kind"]["version"], &request["requestKind"]["version"]),
        (&json!("v1beta1"), &json!("v1"))
    );
    assert_eq!(request["userInfo"]["username"], "kubernetes-admin");
}

#[tokio::test(flavor = "multi_thread")]
async fn validating_webhooks_deny_matching_requests() {
    let cluster = Cluster::start(|_| {}).await;
    let admin = cluster.admin();
    for name in ["there", "fine"] {
        let key = if name == "there" { "deny" } else { "a" };
        assert_eq!(admin.post(MAPS, map(name, key)).await.0, 201);
    }
    let free = json!({"metadata": {"name": "free", "labels": {"free": "yes"}}});
    assert_eq!(admin.post("/api/v1/namespaces", free).await.0, 201);
    let server = HookServer::start(cluster.server.pki(), |path, review| match path {
        "/all" => verdict(review, json!({"allowed": false})),
        _ => deny(review),
    })
    .await;
    let mut maps = hook("maps", server.config("/"), &["configmaps"]);
    maps["namespaceSelector"] =
        json!({"matchExpressions": [{"key": "free", "operator": "DoesNotExist"}]});
    // This webhook could not be deleted if it were called for its own configuration.
    let own = hook("own", server.config("/all"), &["validatingwebhookconfigurations", "nodes"]);
    configure(&admin, "validating", "all", json!([maps, own])).await;

    let refused = until(&admin, &map("x", "deny"), |code, _| code == 403).await;
    let text = r#"admission webhook "maps.example.com" denied the request: not this one"#;
    assert_eq!(refused["message"], text);
    let update = admin.send("PUT", &format!("{MAPS}/fine"), Some(&map("fine", "deny"))).await;
    assert_eq!((update.0, &update.1["message"]), (403, &json!(text)));
    let delete = admin.send("DELETE", &format!("{MAPS}/there"), None).await;
    assert_eq!((delete.0, &delete.1["message"]), (403, &json!(text)));
    let asked = server.asked(|one| one["request"]["operation"] == "DELETE");
    let request = &asked["request"];
    assert_eq!(
        (&request["object"], &request["oldObject"]["metadata"]["name"]),
        (&json!(null), &json!("there"))
    );
    assert_eq!(request["options"]["kind"], "DeleteOptions");
    let elsewhere = "/api/v1/namespaces/free/configmaps";
    assert_eq!(admin.post(elsewhere, map("x", "deny")).await.0, 201);
    let response = admin.open("POST", &format!("{MAPS}?dryRun=All"), Some(&map("y", "a"))).await;
    assert_eq!(response.headers()["warning"], "299 - \"looked at\"");
    let node = admin.post("/api/v1/nodes", json!({"metadata": {"name": "n"}})).await;
    let text = r#"admission webhook "own.example.com" denied the request without explanation"#;
    assert_eq!((node.0, &node.1["message"]), (400, &json!(text)));

    let all = format!("{GROUP}/validatingwebhookconfigurations?labelSelector=of%3Dtest");
    assert_eq!(admin.get(&all).await.1["items"].as_array().map(Vec::len), Some(1));
    assert_eq!(admin.send("DELETE", &all, None).await.0, 200);
    until(&admin, &map("x", "deny"), |code, _| code == 201).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_webhook_call_follows_the_failure_policy() {
    let cluster = Cluster::start(|_| {}).await;
    let admin = cluster.admin();
    let server = HookServer::start(cluster.server.pki(), |path, _| match path {
        "/nonsense" => Reply::Text(200, "<html>"),
        "/broken" => Reply::Text(500, "oops"),
        _ => Reply::Never,
    })
    .await;
    let nobody = format!("127.0.0.1:{}", kijabi_test_ports::free_port());
    let mut stranger = server.config("/");
    stranger["caBundle"] = Value::Null;
    let service = json!({"service": {"namespace": "default", "name": "none"}});
    let cases = [
        (
            server.config("/broken"),
            r#"an error on the server ("oops") has prevented the request from succeeding"#
                .to_owned(),
        ),
        (server.config("/nonsense"), "expected value at line 1 column 1".into()),
        (server.config("/never"), "context deadline exceeded".into()),
        (stranger, "unknown authority".into()),
        (
            json!({"url": format!("https://{nobody}")}),
            format!("dial tcp {nobody}: connect: connection refused"),
        ),
        (
            service,
            r#"Post "https://none.default.svc:443/?timeout=1s": service "none" not found"#.into(),
        ),
    ];
    let mut hooks = Vec::new();
    for (number, (config, _)) in cases.iter().enumerate() {
        for policy in ["Fail", "Ignore"] {
            let mut hook = hook(
                &format!("{}{number}", policy.to_lowercase()),
                config.clone(),
                &["configmaps"],
            );
            hook["failurePolicy"] = policy.into();
            hook["timeoutSeconds"] = 1.into();
            let case = format!("{policy}{number}");
            hook["objectSelector"] = json!({"matchLabels": {"case": case}});
            hooks.push(hook);
        }
    }
    configure(&admin, "validating", "all", hooks.into()).await;
    let map = |case: String| json!({"metadata": {"name": "x", "labels": {"case": case}}});
    until(&admin, &map("Fail0".into()), |code, _| code == 500).await;
    for (number, (_, text)) in cases.iter().enumerate() {
        let refused = until(&admin, &map(format!("Fail{number}")), |_, _| true).await;
        let message = refused["message"].as_str().unwrap();
        let head = format!(
            "Internal error occurred: failed calling webhook \"fail{number}.example.com\": failed to call webhook: "
        );
        assert!(message.starts_with(&head) && message.ends_with(text), "{message}\n{text}");
        until(&admin, &map(format!("Ignore{number}")), |code, _| code == 201).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn paths_are_cleaned_and_redirects_followed() {
    let cluster = Cluster::start(|_| {}).await;
    let (admin, pki) = (cluster.admin(), cluster.server.pki());
    let other = HookServer::start(pki, |_, asked| Reply::Json(asked.clone())).await;
    let keys = format!("https://{}/keys?appid=42", other.address);
    let server = HookServer::start(pki, move |path, review| match path {
        "/old" => Reply::Moved(307, "new".into()),
        "/new" => deny(review),
        "/keys" => Reply::Moved(302, keys.clone()),
        "/plain" => Reply::Moved(302, "http://127.0.0.1/".into()),
        _ => Reply::Moved(302, path.into()),
    })
    .await;
    let hooks = json!([hook("moved", server.config("//old/"), &["configmaps"])]);
    configure(&admin, "validating", "moved", hooks).await;
    until(&admin, &map("x", "deny"), |code, _| code == 403).await;
    assert_eq!(admin.post(MAPS, map("x", "fine")).await.0, 201);

    let get = async |path: &str| {
        let url = format!("https://{}{path}", server.address);
        let destination =
            crate::backend::outbound::Destination::from_url(&url, pki.ca_pem()).unwrap();
        let objects = crate::backend::objects::fixture::Fixture::default();
        destination.get(&objects, std::time::Duration::from_secs(10)).await
    };
    let asked: Value = serde_json::from_slice(&get("/keys").await.unwrap()).unwrap();
    assert_eq!(asked["query"], "appid=42");
    assert!(get("/plain").await.unwrap_err().to_string().contains("is not followed"));
    assert!(get("/circle").await.unwrap_err().to_string().contains("stopped after 10 redirects"));
}
