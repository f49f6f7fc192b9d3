//! What admission sees of requests: the operation, the object's kind, the options, the old object.

use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::*;
use crate::base::status::ApiError;
use crate::security::admission::{Attributes, Operation, Plugin};

/// Records each admission, and sets the label `seen` on the object.
#[derive(Clone, Default)]
struct Recorder(Arc<Mutex<Vec<Value>>>);

impl Plugin for Recorder {
    fn name(&self) -> &'static str {
        "Recorder"
    }

    fn handles(&self, _operation: Operation) -> bool {
        true
    }

    fn admit<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        let resource = format!("{}/{}", attributes.kind.plural, attributes.subresource);
        self.0.lock().push(json!([
            attributes.operation.as_str(),
            resource,
            attributes.object_kind().2,
            attributes.old.map(|old| old["kind"].clone()),
            object["kind"],
            attributes.options,
        ]));
        if object["kind"] == "Scale" {
            object["spec"]["replicas"] = 7.into();
        }
        Box::pin(std::future::ready(Ok(())))
    }
}

impl Recorder {
    fn last(&self) -> Value {
        self.0.lock().pop().unwrap()
    }
}

fn options(kind: &str) -> Value {
    json!({"kind": kind, "apiVersion": "meta.k8s.io/v1"})
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn plugins_see_the_request_as_it_was_made() {
    let recorder = Recorder::default();
    let api = Api::with(vec![Box::new(recorder.clone())]).await;
    api.config_map("x", json!({})).await;
    let created = options("CreateOptions");
    let wanted = json!(["CREATE", "configmaps/", "ConfigMap", null, "ConfigMap", created]);
    assert_eq!(recorder.last(), wanted);

    let object = format!("{CONFIG_MAPS}/x");
    let patched = format!("{object}?fieldManager=me&fieldValidation=Strict&dryRun=All");
    api.patch(&patched, MERGE, json!({"data": {"a": "b"}})).await;
    let mut given = options("PatchOptions");
    given["fieldManager"] = "me".into();
    given["fieldValidation"] = "Strict".into();
    given["dryRun"] = json!(["All"]);
    let wanted = json!(["UPDATE", "configmaps/", "ConfigMap", "ConfigMap", "ConfigMap", given]);
    assert_eq!(recorder.last(), wanted);

    api.delete_with(&object, json!({"gracePeriodSeconds": 3})).await;
    let mut given = options("DeleteOptions");
    given["gracePeriodSeconds"] = 3.into();
    let wanted = json!(["DELETE", "configmaps/", "ConfigMap", "ConfigMap", null, given]);
    assert_eq!(recorder.last(), wanted);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn plugins_see_what_a_subresource_takes() {
    let recorder = Recorder::default();
    let api = Api::with(vec![Box::new(recorder.clone())]).await;
    let labels = json!({"app": "x"});
    let pod = json!({"metadata": {"name": "x", "labels": labels},
        "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let deployment = json!({"metadata": {"name": "x"},
        "spec": {"selector": {"matchLabels": labels}, "template": pod}});
    assert_eq!(api.post(DEPLOYMENTS, deployment).await.code, 201);
    let scale = format!("{DEPLOYMENTS}/x/scale");
    let answer = api.patch(&scale, MERGE, json!({"spec": {"replicas": 2}})).await;
    let given = options("PatchOptions");
    let wanted = json!(["UPDATE", "deployments/scale", "Scale", "Scale", "Scale", given]);
    assert_eq!(recorder.last(), wanted);
    assert_eq!(answer.body["spec"]["replicas"], 7, "{}", answer.text);

    assert_eq!(api.post(PODS, pod).await.code, 201);
    let eviction = json!({"metadata": {"name": "x"}});
    assert_eq!(api.post(&format!("{PODS}/x/eviction"), eviction).await.code, 201);
    let given = options("CreateOptions");
    let wanted = json!(["CREATE", "pods/eviction", "Eviction", null, "Eviction", given]);
    assert_eq!(recorder.last(), wanted);
}
