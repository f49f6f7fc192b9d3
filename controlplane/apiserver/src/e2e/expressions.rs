//! CEL: validation rules of custom resources, admission policies and webhook match conditions.

use serde_json::{Value, json};

use super::{Client, Cluster};

const GROUP: &str = "/apis/admissionregistration.k8s.io/v1";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";

async fn make(admin: &Client, path: &str, object: Value) -> Value {
    let (code, made) = admin.post(path, object).await;
    assert_eq!(code, 201, "{made}");
    made
}

fn map(name: &str, size: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"size": size}})
}

#[tokio::test(flavor = "multi_thread")]
async fn policies_refuse_warn_and_take_parameters() {
    let cluster = Cluster::start(|_| {}).await;
    let admin = cluster.admin();
    make(&admin, MAPS, map("limits", "5")).await;
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE", "UPDATE"],
        "resources": ["configmaps"]});
    let policy = json!({"metadata": {"name": "small.example.com"}, "spec": {
        "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "matchConstraints": {"resourceRules": [rule]},
        "matchConditions": [{"name": "others", "expression": "request.name != 'limits'"}],
        "variables": [{"name": "most", "expression": "int(params.data.size)"}],
        "validations": [{"expression": "int(object.data.size) <= variables.most",
            "messageExpression": "'at most ' + string(variables.most)", "reason": "Forbidden"}],
    }});
    let made = make(&admin, &format!("{GROUP}/validatingadmissionpolicies"), policy.clone()).await;
    assert_eq!(made["spec"]["failurePolicy"], "Fail");
    let binding = |name: &str, action: &str, selector: Value| {
        json!({"metadata": {"name": name}, "spec": {"policyName": "small.example.com",
            "validationActions": [action], "matchResources": {"objectSelector": selector},
            "paramRef": {"name": "limits", "namespace": "default",
                "parameterNotFoundAction": "Deny"}}})
    };
    let bindings = format!("{GROUP}/validatingadmissionpolicybindings");
    let loud = json!({"matchLabels": {"only": "warn"}});
    let others = json!({"matchExpressions": [{"key": "only", "operator": "DoesNotExist"}]});
    make(&admin, &bindings, binding("deny", "Deny", others)).await;
    make(&admin, &bindings, binding("warn", "Warn", loud)).await;

    // A new policy applies to the next request.
    let (code, status) = admin.post(MAPS, map("big", "6")).await;
    let text = "ValidatingAdmissionPolicy 'small.example.com' with binding 'deny' denied request: at most 5";
    assert_eq!(
        (code, &status["message"]),
        (403, &json!(format!("configmaps \"big\" is forbidden: {text}")))
    );
    assert_eq!(status["details"]["causes"], json!([{"message": text}]));
    make(&admin, MAPS, map("small", "5")).await;
    assert_eq!(
        admin.send("PUT", &format!("{MAPS}/limits"), Some(&map("limits", "9"))).await.0,
        200
    );
    make(&admin, MAPS, map("big", "6")).await;
    let mut warned = map("huge", "10");
    warned["metadata"]["labels"] = json!({"only": "warn"});
    let response = admin.open("POST", MAPS, Some(&warned)).await;
    assert_eq!(response.status(), 201);
    assert_eq!(
        response.headers()["warning"],
        "299 - \"Validation failed for ValidatingAdmissionPolicy 'small.example.com' with binding 'warn': at most 9\""
    );

    // A policy's author must be allowed to read its parameters.
    let rights = json!({"metadata": {"name": "author"}, "rules": [{"verbs": ["*"],
        "apiGroups": ["admissionregistration.k8s.io"], "resources": ["*"]}]});
    make(&admin, "/apis/rbac.authorization.k8s.io/v1/clusterroles", rights).await;
    let bound = json!({"metadata": {"name": "author"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "author"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "ada"}]});
    make(&admin, "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", bound).await;
    let ada = cluster.client("ada", None);
    let mut own = policy;
    own["metadata"]["name"] = "own.example.com".into();
    let (code, status) = ada.post(&format!("{GROUP}/validatingadmissionpolicies"), own).await;
    assert_eq!(code, 422, "{status}");
    let cause = status["details"]["causes"][0]["message"].as_str().unwrap();
    assert!(cause.contains("must have \"get\" permission on all objects"), "{cause}");
}

#[tokio::test(flavor = "multi_thread")]
async fn webhooks_are_asked_only_if_their_conditions_hold() {
    let cluster = Cluster::start(|_| {}).await;
    let admin = cluster.admin();
    // Nothing listens there, so any call fails the request.
    let hook = |conditions: Value| {
        json!({"metadata": {"name": "nobody"}, "webhooks": [{"name": "nobody.example.com",
            "clientConfig": {"url": "https://127.0.0.1:1"}, "sideEffects": "None",
            "admissionReviewVersions": ["v1"], "matchConditions": conditions,
            "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"],
                "resources": ["configmaps"]}]}]})
    };
    let hooks = format!("{GROUP}/validatingwebhookconfigurations");
    let (code, status) = admin.post(&hooks, hook(json!([{"name": "a", "expression": "1"}]))).await;
    assert_eq!(code, 422);
    let text = "webhooks[0].matchConditions[0].expression: Invalid value: \"1\": must evaluate to bool but got int";
    assert!(status["message"].as_str().unwrap().ends_with(text), "{status}");
    let conditions = json!([{"name": "big", "expression": "object.data.size == '9'"},
        {"name": "reader", "expression":
            "authorizer.group('').resource('configmaps').namespace('default').check('get').allowed()"}]);
    make(&admin, &hooks, hook(conditions)).await;
    make(&admin, MAPS, map("small", "1")).await;
    assert_eq!(admin.post(MAPS, map("big", "9")).await.0, 500);
    let (code, status) = admin.post(MAPS, json!({"metadata": {"name": "none"}})).await;
    assert_eq!(code, 403, "{status}");
    assert!(status["message"].as_str().unwrap().ends_with("no such key: data"), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn mutating_admission_policies_apply_on_create() {
    let cluster = Cluster::start(|_| {}).await;
    let admin = cluster.admin();
    let policy = |name: &str, again: &str, condition: &str, mutation: Value| {
        json!({"metadata": {"name": name}, "spec": {"reinvocationPolicy": again,
            "matchConstraints": {"resourceRules": [{"apiGroups": [""], "apiVersions": ["v1"],
                "operations": ["CREATE"], "resources": ["configmaps"]}]},
            "matchConditions": [{"name": "c", "expression": condition}],
            "mutations": [mutation]}})
    };
    let apply = json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression":
        "Object{metadata: Object.metadata{labels: {'by': request.userInfo.username}}}"}});
    let patch = json!({"patchType": "JSONPatch", "jsonPatch": {"expression":
        "has(object.metadata.labels) ?          [JSONPatch{op: 'add', path: '/data/' + jsonpatch.escapeKey('c'), value: 'yes'}] : []"}});
    // The first one needs what the second one adds, so it is asked again.
    for (name, again, mutation) in
        [("a.example.com", "IfNeeded", patch), ("b.example.com", "Never", apply)]
    {
        let object = policy(name, again, "!has(object.data.size)", mutation);
        make(&admin, &format!("{GROUP}/mutatingadmissionpolicies"), object).await;
        let binding = json!({"metadata": {"name": name}, "spec": {"policyName": name}});
        make(&admin, &format!("{GROUP}/mutatingadmissionpolicybindings"), binding).await;
    }
    let made = make(&admin, MAPS, json!({"metadata": {"name": "x"}, "data": {"a": "b"}})).await;
    assert_eq!(made["metadata"]["labels"], json!({"by": "kubernetes-admin"}));
    assert_eq!(made["data"], json!({"a": "b", "c": "yes"}));
    assert_eq!(make(&admin, MAPS, map("z", "1")).await["metadata"]["labels"], Value::Null);
    let (code, status) = admin.post(MAPS, json!({"metadata": {"name": "none"}})).await;
    let text = "policy 'a.example.com' with binding 'a.example.com' denied request: ";
    assert_eq!((code, &status["reason"]), (403, &json!("Invalid")), "{status}");
    assert!(status["message"].as_str().unwrap().starts_with(text), "{status}");
}
