//! DefaultTolerationSeconds and TaintNodesByCondition: pods survive a short outage of their node,
//! and a new node gets no pods before it is ready.
//!
//! A toleration with an empty key or effect matches all of them, so no default is added beside it.

use futures::future::BoxFuture;
use kijabi_model::well_known::{NOT_READY, UNREACHABLE};
use serde_json::{Value, json};

use super::{Attributes, Operation, Plugin};
use crate::base::status::ApiError;

const SECONDS: i64 = 300;

pub(super) struct DefaultTolerationSeconds;

pub(super) struct TaintNodesByCondition;

impl Plugin for DefaultTolerationSeconds {
    fn name(&self) -> &'static str {
        "DefaultTolerationSeconds"
    }

    fn admit<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        let writes = attributes.operation != Operation::Delete;
        if writes && attributes.is_object("", "pods") && object["spec"].is_object() {
            for key in [NOT_READY, UNREACHABLE] {
                tolerate(&mut object["spec"], key);
            }
        }
        Box::pin(std::future::ready(Ok(())))
    }
}

impl Plugin for TaintNodesByCondition {
    fn name(&self) -> &'static str {
        "TaintNodesByCondition"
    }

    fn admit<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        let creates = attributes.operation == Operation::Create;
        if creates && attributes.is_object("", "nodes") {
            taint(object);
        }
        Box::pin(std::future::ready(Ok(())))
    }
}

fn tolerate(spec: &mut Value, key: &str) {
    let covers = |toleration: &Value| {
        let text = |field: &str| toleration[field].as_str().unwrap_or_default().to_owned();
        let (its_key, its_effect) = (text("key"), text("effect"));
        (its_key.is_empty() || its_key == key)
            && (its_effect.is_empty() || its_effect == "NoExecute")
    };
    if spec["tolerations"].as_array().into_iter().flatten().any(covers) {
        return;
    }
    let added = json!({
        "key": key,
        "operator": "Exists",
        "effect": "NoExecute",
        "tolerationSeconds": SECONDS,
    });
    match spec.get_mut("tolerations").and_then(Value::as_array_mut) {
        Some(list) => list.push(added),
        None => spec["tolerations"] = json!([added]),
    }
}

fn taint(node: &mut Value) {
    if node["spec"].is_null() {
        node["spec"] = json!({});
    }
    let Some(spec) = node["spec"].as_object_mut() else { return };
    let taints = spec.entry("taints").or_insert_with(|| json!([]));
    if taints.is_null() {
        *taints = json!([]);
    }
    let Some(list) = taints.as_array_mut() else { return };
    let has = list.iter().any(|t| t["key"] == NOT_READY && t["effect"] == "NoSchedule");
    if !has {
        list.push(json!({"key": NOT_READY, "effect": "NoSchedule"}));
    }
}
