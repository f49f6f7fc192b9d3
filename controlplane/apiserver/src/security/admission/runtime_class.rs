//! RuntimeClass: merges a class's overhead, node selector and tolerations into a pod. A client
//! cannot set another overhead.

use std::collections::HashMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use kijabi_model::quota::{Amounts, amounts};
use parking_lot::RwLock;
use serde_json::{Map, Value};

use super::{Attributes, ObjectAt, Objects, Operation, Plugin};
use crate::backend::cache::View;
use crate::base::status::ApiError;

const OVERHEAD_MISMATCH: &str =
    "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead";
const OVERHEAD_WITHOUT_CLASS: &str =
    "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead";

/// All classes.
#[derive(Debug, Default)]
pub(crate) struct RuntimeClasses(RwLock<HashMap<Box<str>, Arc<Class>>>);

/// The fields that a class sets on its pods.
#[derive(Debug, Default)]
struct Class {
    /// `overhead.podFixed`, or null.
    overhead: Value,
    selector: Map<String, Value>,
    tolerations: Vec<Value>,
}

impl Class {
    fn of(object: &Value) -> Self {
        let scheduling = &object["scheduling"];
        Self {
            overhead: object["overhead"]["podFixed"].clone(),
            selector: scheduling["nodeSelector"].as_object().cloned().unwrap_or_default(),
            tolerations: scheduling["tolerations"].as_array().cloned().unwrap_or_default(),
        }
    }
}

impl View for RuntimeClasses {
    fn replace(&self, objects: &[(&str, Value)]) {
        let all = objects.iter().map(|(name, object)| ((*name).into(), Class::of(object).into()));
        *self.0.write() = all.collect();
    }

    fn change(&self, place: &str, object: Option<&Value>) {
        let mut classes = self.0.write();
        match object {
            Some(object) => drop(classes.insert(place.into(), Class::of(object).into())),
            None => drop(classes.remove(place)),
        }
    }
}

pub(super) struct RuntimeClass {
    classes: Arc<RuntimeClasses>,
    objects: Arc<dyn Objects>,
}

impl RuntimeClass {
    pub(super) fn new(classes: Arc<RuntimeClasses>, objects: Arc<dyn Objects>) -> Self {
        Self { classes, objects }
    }

    /// The class of a pod, if it names one.
    async fn class(
        &self,
        attributes: &Attributes<'_>,
        pod: &Value,
    ) -> Result<Option<Arc<Class>>, ApiError> {
        let name = pod["spec"]["runtimeClassName"].as_str().unwrap_or_default();
        if name.is_empty() {
            return Ok(None);
        }
        if let Some(class) = self.classes.0.read().get(name).cloned() {
            return Ok(Some(class));
        }
        let at = ObjectAt { group: "node.k8s.io", plural: "runtimeclasses", namespace: "", name };
        match self.objects.get_live(at).await? {
            Some(object) => Ok(Some(Class::of(&object).into())),
            None => {
                let why = format!("pod rejected: RuntimeClass {name:?} not found");
                Err(attributes.refused(pod, &why))
            }
        }
    }

    async fn merge(&self, attributes: &Attributes<'_>, pod: &mut Value) -> Result<(), ApiError> {
        let Some(class) = self.class(attributes, pod).await? else { return Ok(()) };
        match merged(&mut pod["spec"], &class) {
            Ok(()) => Ok(()),
            Err(why) => Err(attributes.refused(pod, &why)),
        }
    }

    async fn check(&self, attributes: &Attributes<'_>, pod: &Value) -> Result<(), ApiError> {
        let class = self.class(attributes, pod).await?;
        let wanted = class.map(|class| class.overhead.clone()).filter(|one| !one.is_null());
        let overhead = amounts(&pod["spec"]["overhead"]);
        match wanted {
            Some(wanted) if amounts(&wanted) != overhead => {
                Err(attributes.forbidden(OVERHEAD_MISMATCH))
            }
            None if !overhead.is_empty() => Err(attributes.forbidden(OVERHEAD_WITHOUT_CLASS)),
            _ => Ok(()),
        }
    }
}

impl Plugin for RuntimeClass {
    fn name(&self) -> &'static str {
        "RuntimeClass"
    }

    fn handles(&self, operation: Operation) -> bool {
        operation == Operation::Create
    }

    fn admit<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        if attributes.is_object("", "pods") && object["spec"].is_object() {
            return Box::pin(self.merge(attributes, object));
        }
        Box::pin(std::future::ready(Ok(())))
    }

    fn validate<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        match object.filter(|_| attributes.is_object("", "pods")) {
            Some(pod) => Box::pin(self.check(attributes, pod)),
            None => Box::pin(std::future::ready(Ok(()))),
        }
    }
}

fn merged(spec: &mut Value, class: &Class) -> Result<(), String> {
    if !class.overhead.is_null() {
        let own: Amounts = amounts(&spec["overhead"]);
        if !own.is_empty() && own != amounts(&class.overhead) {
            return Err(OVERHEAD_MISMATCH.to_owned());
        }
        spec["overhead"] = class.overhead.clone();
    }
    for (key, value) in &class.selector {
        let own = &spec["nodeSelector"][key];
        if !own.is_null() && own != value {
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            return Err(format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {}; \
                 pod.spec.nodeSelector[{key}] = {}",
                text(value),
                text(own)
            ));
        }
        spec["nodeSelector"][key] = value.clone();
    }
    if !class.tolerations.is_empty() {
        let own = spec["tolerations"].as_array().cloned().unwrap_or_default();
        let all: Vec<Value> = own.into_iter().chain(class.tolerations.iter().cloned()).collect();
        spec["tolerations"] = without_covered(&all).into();
    }
    Ok(())
}

/// Drops tolerations that another one covers.
fn without_covered(all: &[Value]) -> Vec<Value> {
    let mut kept: Vec<Value> = Vec::new();
    for (at, one) in all.iter().enumerate() {
        let later = all.iter().skip(at + 1).any(|other| other != one && covers(other, one));
        if !later && !kept.iter().any(|other| covers(other, one)) {
            kept.push(one.clone());
        }
    }
    kept
}

fn covers(wide: &Value, narrow: &Value) -> bool {
    let text = |one: &Value, field: &str| one[field].as_str().unwrap_or_default().to_owned();
    let same = |field: &str| text(wide, field) == text(narrow, field);
    let exists = text(wide, "operator") == "Exists";
    let any_key = text(wide, "key").is_empty() && exists;
    let any_effect = text(wide, "effect").is_empty();
    let lasts = text(wide, "effect") != "NoExecute"
        || match (wide["tolerationSeconds"].as_i64(), narrow["tolerationSeconds"].as_i64()) {
            (None, _) => true,
            (Some(wide), Some(narrow)) => narrow <= wide,
            (Some(_), None) => false,
        };
    let values = exists || (text(narrow, "operator") != "Exists" && same("value"));
    wide == narrow
        || ((any_key || same("key")) && (any_effect || same("effect")) && lasts && values)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn overhead_and_scheduling_are_merged_into_the_pod() {
        let class = Class::of(&json!({"overhead": {"podFixed": {"cpu": "250m"}}, "scheduling": {
            "nodeSelector": {"sandbox": "yes"},
            "tolerations": [{"key": "sandbox", "operator": "Exists"},
                {"key": "a", "operator": "Exists", "effect": "NoSchedule"}]}}));
        let mut spec = json!({"nodeSelector": {"disk": "ssd"}, "tolerations": [
            {"key": "sandbox", "operator": "Equal", "value": "x", "effect": "NoSchedule"},
            {"key": "b", "operator": "Exists"}]});
        assert_eq!(merged(&mut spec, &class), Ok(()));
        let whole = json!({"overhead": {"cpu": "250m"},
            "nodeSelector": {"disk": "ssd", "sandbox": "yes"}, "tolerations": [
                {"key": "b", "operator": "Exists"}, {"key": "sandbox", "operator": "Exists"},
                {"key": "a", "operator": "Exists", "effect": "NoSchedule"}]});
        assert_eq!(spec, whole);
        assert_eq!(merged(&mut spec, &class), Ok(()), "a second time changes nothing");
        assert_eq!(spec, whole);

        let mut other = json!({"nodeSelector": {"sandbox": "no"}});
        let text = "conflict: runtimeClass.scheduling.nodeSelector[sandbox] = yes; \
                    pod.spec.nodeSelector[sandbox] = no";
        assert_eq!(merged(&mut other, &class), Err(text.to_owned()));
        assert_eq!(
            merged(&mut json!({"overhead": {"cpu": "1m"}}), &class),
            Err(OVERHEAD_MISMATCH.to_owned())
        );
    }
}
