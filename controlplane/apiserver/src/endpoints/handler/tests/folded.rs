//! A write that leaves parts as text stores and returns the same bytes as one that parses them.

use futures::future::BoxFuture;
use kijabi_common::clock;
use parking_lot::Mutex;

use super::*;
use crate::backend::objects::Objects;
use crate::backend::storage::{Cas, Key, Revision, encode};
use crate::base::status::ApiError;
use crate::security::admission::{AdmissionConfig, Attributes, Operation, Policies};
use crate::security::authz::Authorizer;

const STRATEGIC: &str = "application/strategic-merge-patch+json";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const POD: &str = "/api/v1/namespaces/g/pods/x";
const PAST: &str = "2020-01-01T00:00:00Z";

/// Method, what follows the object's path, content type and body.
type Request = (Method, &'static str, &'static str, Value);

/// A server with the built-in admission plugins and the namespace `g`.
async fn standard(needs_whole_objects: bool) -> Api {
    let api = Api::with_chain(|registry| {
        let (objects, policies) = (registry.clone() as Arc<dyn Objects>, Policies::default());
        for (group, plural, view) in policies.views() {
            registry.keep(group, plural, view);
        }
        let (config, authorizer) = (AdmissionConfig::default(), Authorizer::fixed(objects.clone()));
        let mut chain = Chain::standard(&config, &objects, &authorizer, &policies, vec![]).unwrap();
        chain.needs_whole_objects = needs_whole_objects;
        chain
    })
    .await;
    let made = api.post("/api/v1/namespaces", json!({"metadata": {"name": "g"}})).await;
    assert_eq!(made.code, 201, "{}", made.text);
    api
}

/// A pod in which the bits of `variant` choose what is set.
fn pod(variant: u32) -> Value {
    let has = |bit: u32| variant >> bit & 1 == 1;
    let probe = json!({"httpGet": {"path": "/", "port": 80}});
    let container = json!({"name": "c", "image": "i", "command": ["sh"], "args": ["\"}]\\\n é"],
        "env": [{"name": "A", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
        "ports": [{"containerPort": 80}], "securityContext": {"runAsUser": 1},
        "livenessProbe": probe, "readinessProbe": probe, "startupProbe": probe,
        "resources": {"limits": {"cpu": "1"}}, "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let term = json!({"topologyKey": "zone", "labelSelector": {}});
    json!({
        "metadata": {"name": "x", "labels": {"a": "b"}, "finalizers": has(0).then_some(["a.io/b"])},
        "spec": {
            "nodeName": has(1).then_some("n1"),
            "restartPolicy": has(2).then_some("Never"),
            "containers": [container],
            "initContainers": has(2).then(|| json!([{"name": "i", "image": "i", "args": [""]}])),
            "volumes": [{"name": "v", "configMap": {"name": "m"}}],
            "tolerations": [{"operator": "Exists"}],
            "affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}},
            "topologySpreadConstraints":
                [{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"}],
        },
    })
}

fn container_status(state: &str) -> Value {
    let statuses = json!([{"name": "c", "image": "i", "state": {state: {"startedAt": PAST}}}]);
    json!({"status": {"phase": "Running", "containerStatuses": statuses}})
}

/// Stored pods with no, few and too many managers, bound or not, some of them terminating.
async fn stored_pods() -> Vec<Value> {
    let (api, mut all) = (Api::start().await, Vec::new());
    for variant in 0..8 {
        let path = format!("/api/v1/namespaces/n{variant}/pods");
        let made = api.post(&path, pod(variant)).await;
        assert_eq!(made.code, 201, "{}", made.text);
        let status = |manager: &str| format!("{path}/x/status?fieldManager={manager}");
        let mut last = api.patch(&status("node"), MERGE, container_status("terminated")).await;
        for other in 0..[1, 0, 11][variant as usize % 3] {
            let condition = json!({"type": format!("c{other}"), "status": "True"});
            let patch = json!({"status": {"conditions": [condition]}});
            last = api.patch(&status(&format!("m{other}")), STRATEGIC, patch).await;
        }
        assert_eq!(last.code, 200, "{}", last.text);
        let metadata = last.body["metadata"].as_object_mut().unwrap();
        if variant == 4 {
            metadata.remove("managedFields");
        } else if variant % 4 == 3 {
            metadata.insert("deletionTimestamp".into(), PAST.into());
            metadata.insert("deletionGracePeriodSeconds".into(), (variant - 3).into());
        }
        all.push(last.body);
    }
    all
}

fn requests(stored: &Value) -> Vec<Request> {
    let patch = |format, body| (Method::PATCH, "/status?fieldManager=node", format, body);
    let put = |field: &str, value: Value| {
        let mut object = stored.clone();
        object["status"]["observedGeneration"] = 1.into();
        object["metadata"][field] = value;
        (Method::PUT, "/status", JSON, object)
    };
    let conditions = |one: Value| json!({"status": {"conditions": [one]}});
    let forged = json!([{"manager": "node", "operation": "Update", "apiVersion": "v1",
        "fieldsType": "FieldsV1", "fieldsV1": "{\"f:a\":{}}]},\"spec\":{"}]);
    let binding =
        json!({"metadata": {"name": "x", "labels": {"z": "1"}}, "target": {"name": "n2"}});
    let test = json!([{"op": "test", "path": "/spec/volumes/0/name", "value": "v"},
        {"op": "add", "path": "/status/message", "value": "m"}]);
    vec![
        patch(STRATEGIC, container_status("running")),
        patch(STRATEGIC, container_status("terminated")),
        patch(STRATEGIC, conditions(json!({"type": "c0", "status": "False"}))),
        patch(STRATEGIC, conditions(json!({"type": "c0", "$patch": "delete"}))),
        patch(STRATEGIC, json!({"spec": {"volumes": [{}]}, "status": {"message": "m"}})),
        patch(MERGE, json!({"spec": {"volumes": "1,"}, "status": {"message": "m"}})),
        patch(MERGE, json!({"spec": {"volumes": null}, "status": {"message": "m"}})),
        patch(MERGE, json!({"status": {"podIP": "10.0.0.1", "unknown": 1, "volumeHealth": [{}]}})),
        patch(MERGE, json!({"status": {"phase": 1}})),
        patch(MERGE, json!({"metadata": {"labels": {"a": "c"}, "finalizers": null}})),
        patch(MERGE, json!({"metadata": {"managedFields": forged}, "status": {"message": "m"}})),
        patch("application/json-patch+json", test),
        put("managedFields", Value::Null),
        put("managedFields", forged),
        put("annotations", json!({"a": "b"})),
        put("resourceVersion", "1".into()),
        (Method::POST, "/binding", JSON, binding),
        (Method::DELETE, "", JSON, json!({})),
        (Method::DELETE, "", JSON, json!({"gracePeriodSeconds": 0})),
        (Method::DELETE, "", JSON, json!({"propagationPolicy": "Foreground"})),
        (Method::DELETE, "", JSON, json!({"preconditions": {"uid": "other"}})),
    ]
}

/// Moves the object to `g`, and its managers' times into the past.
fn settled(mut object: Value) -> Value {
    let metadata = object["metadata"].as_object_mut().unwrap();
    metadata.remove("resourceVersion");
    metadata.insert("namespace".into(), "g".into());
    let entries = metadata.get_mut("managedFields").and_then(Value::as_array_mut);
    entries.into_iter().flatten().for_each(|entry| entry["time"] = PAST.into());
    object
}

/// Stores `object` at `path`, and waits until the cache has it.
async fn seed(api: &Api, path: &str, object: &Value) -> Key {
    let kind = if path == POD {
        Registry::kind("", "v1", "pods").unwrap()
    } else {
        Registry::kind("apps", "v1", "deployments").unwrap()
    };
    let (key, client) = (Registry::key(kind, "g", "x").unwrap(), api.registry.client());
    let before = client.get(&key).await.unwrap().0.map_or(Revision(0), |it| it.revision);
    let written = client.replace(&key, before, encode(object), 0).await.unwrap();
    let Cas::Done(revision) = written else { panic!("{written:?}") };
    api.registry.cache(kind).unwrap().wait_fresh(revision).await.unwrap();
    key
}

/// The code, the response, the warnings, and what is stored afterwards.
async fn outcome(
    api: &Api,
    (path, object): (&str, &Value),
    (method, rest, format, body): &Request,
    accept: &'static str,
) -> (StatusCode, Bytes, Vec<String>, Option<(Revision, Bytes)>) {
    let key = seed(api, path, object).await;
    let headers = [(header::CONTENT_TYPE, *format), (header::ACCEPT, accept)];
    let headers = headers.into_iter().map(|(name, it)| (name, HeaderValue::from_static(it)));
    let (target, body) = (format!("{path}{rest}"), Bytes::from(body.to_string()));
    let (response, warnings) = api.send(method.clone(), &target, headers.collect(), body).await;
    let code = response.status();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    let (stored, _) = api.registry.client().get(&key).await.unwrap();
    (code, body, warnings.take(), stored.map(|it| (it.revision, it.value)))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn folded_and_whole_writes_give_the_same_bytes() {
    let (folded, whole, pods) = tokio::join!(standard(false), standard(true), stored_pods());
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": pod(0)["spec"]});
    let spec = json!({"selector": {"matchLabels": {"a": "b"}}, "template": template});
    let deployment = json!({"metadata": {"name": "x"}, "spec": spec});
    let (made, _) = tokio::join!(
        folded.post(DEPLOYMENTS, deployment.clone()),
        whole.post(DEPLOYMENTS, deployment.clone())
    );
    assert_eq!(made.code, 201, "{}", made.text);
    let deployment = format!("{DEPLOYMENTS}/x");
    let objects = pods.into_iter().map(|it| (POD, it)).chain([(deployment.as_str(), made.body)]);
    let accepts =
        [JSON, PROTOBUF, "application/yaml", "application/json;drop=metadata.managedFields"];
    let (mut accepts, mut succeeded) = (accepts.into_iter().cycle(), 0);
    for (path, object) in objects {
        let object = settled(object);
        for (request, accept) in requests(&object).iter().zip(&mut accepts) {
            // The results hold the time, so a try may fall on both sides of a second.
            for tries_left in (0..10).rev() {
                let (second, at) = (clock::wall_ms() / 1_000, (path, &object));
                let (got, wanted) = tokio::join!(
                    outcome(&folded, at, request, accept),
                    outcome(&whole, at, request, accept)
                );
                if got == wanted || second == clock::wall_ms() / 1_000 || tries_left == 0 {
                    assert_eq!(got, wanted, "{request:?} on {object}");
                    succeeded += usize::from(got.0.is_success());
                    break;
                }
            }
        }
    }
    assert!(succeeded > 100, "only {succeeded} requests succeeded");
}

/// Records for each admission whether the old pod's volumes are text.
#[derive(Clone, Default)]
struct Spy(Arc<Mutex<Vec<bool>>>);

impl Plugin for Spy {
    fn name(&self) -> &'static str {
        "Spy"
    }

    fn handles(&self, _operation: Operation) -> bool {
        true
    }

    fn validate<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        _object: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        self.0.lock().extend(attributes.old.map(|old| old["spec"]["volumes"].is_string()));
        Box::pin(std::future::ready(Ok(())))
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn only_a_try_that_writes_stays_folded_and_other_plugins_get_whole_objects() {
    for is_built_in in [true, false] {
        let spy = Spy::default();
        let mut chain = Chain::new(vec![Box::new(spy.clone())]);
        chain.needs_whole_objects &= !is_built_in;
        let api = Api::with_chain(|_| chain).await;
        let made = api.post(PODS, pod(2)).await;
        seed(&api, POD, &made.body).await;
        for query in ["?dryRun=All", "", ""] {
            api.patch(&format!("{POD}/status{query}"), MERGE, container_status("running")).await;
        }
        api.delete(POD).await;
        let wanted: &[bool] =
            if is_built_in { &[false, true, true, false, true] } else { &[false; 4] };
        assert_eq!(*spy.0.lock(), wanted);
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_policy_sees_the_whole_object() {
    let api = standard(false).await;
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["*"],
        "resources": ["pods", "pods/status"]});
    let check = json!({"expression": "oldObject.spec.volumes[0].name != 'v'", "message": "saw v"});
    let policy = json!({"failurePolicy": "Ignore", "validations": [check],
        "matchConstraints": {"resourceRules": [rule]}});
    let binding = json!({"policyName": "p", "validationActions": ["Deny"]});
    for (plural, spec) in
        [("validatingadmissionpolicies", policy), ("validatingadmissionpolicybindings", binding)]
    {
        let kind = Registry::kind("admissionregistration.k8s.io", "v1", plural).unwrap();
        let object = json!({"metadata": {"name": "p"}, "spec": spec});
        let made = api.post(&format!("/apis/{}/{plural}", kind.api_version()), object).await;
        assert_eq!(made.code, 201, "{}", made.text);
        api.registry.cache(kind).unwrap().wait_fresh(Revision(made.version())).await.unwrap();
    }
    let stored = Api::start().await.post(PODS, pod(2)).await.body;
    seed(&api, POD, &stored).await;
    let patched = api.patch(&format!("{POD}/status"), MERGE, container_status("running")).await;
    for refused in [patched, api.delete(POD).await] {
        assert!(refused.message().ends_with("denied request: saw v"), "{}", refused.text);
    }
}
