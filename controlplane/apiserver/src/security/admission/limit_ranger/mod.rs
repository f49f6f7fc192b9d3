//! LimitRanger: applies a namespace's default requests and limits, and enforces its constraints.
//!
//! A pod update is checked only through `resize`, since no other can change its resources.

mod bounds;
mod view;

use std::sync::Arc;

use futures::future::BoxFuture;
use serde_json::{Value, json};

use self::view::{Defaults, Limits};
use super::live_lookup::LiveLookup;
use super::{Attributes, Objects, Operation, Plugin};
use crate::base::status::ApiError;
use crate::security::authz::view::aggregate;

pub(crate) use view::LimitRanges;

const ANNOTATION: &str = "kubernetes.io/limit-ranger";

pub(super) struct LimitRanger {
    ranges: Arc<LimitRanges>,
    live_lookup: LiveLookup,
}

impl LimitRanger {
    pub(super) fn new(ranges: Arc<LimitRanges>, objects: Arc<dyn Objects>) -> Self {
        Self { ranges, live_lookup: LiveLookup::new(objects, ("", "limitranges")) }
    }

    async fn of(&self, namespace: &str) -> Result<Vec<Arc<Limits>>, ApiError> {
        let there = self.ranges.of(namespace);
        if there.is_empty() && self.live_lookup.catch_up(namespace).await? {
            return Ok(self.ranges.of(namespace));
        }
        Ok(there)
    }

    async fn fill(&self, namespace: &str, pod: &mut Value) -> Result<(), ApiError> {
        for limits in self.of(namespace).await? {
            fill(pod, &limits.defaults);
        }
        Ok(())
    }

    async fn check(&self, attributes: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        for limits in self.of(attributes.namespace).await? {
            let errors = if attributes.kind.plural == "pods" {
                bounds::of_pod(&limits, object)
            } else {
                bounds::of_claim(&limits, object, attributes.old)
            };
            if !errors.is_empty() {
                return Err(attributes.forbidden(&aggregate(&errors)));
            }
        }
        Ok(())
    }
}

impl Plugin for LimitRanger {
    fn name(&self) -> &'static str {
        "LimitRanger"
    }

    fn admit<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        if attributes.operation == Operation::Create && attributes.is_object("", "pods") {
            return Box::pin(self.fill(attributes.namespace, object));
        }
        Box::pin(std::future::ready(Ok(())))
    }

    fn validate<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        let is_pod = attributes.is_object("", "pods");
        let concerned = match attributes.operation {
            Operation::Create => is_pod || attributes.is_object("", "persistentvolumeclaims"),
            Operation::Update => {
                attributes.is_object("", "persistentvolumeclaims")
                    || attributes.subresource == "resize"
            }
            _ => false,
        };
        let is_terminating =
            attributes.old.is_some_and(|old| !old["metadata"]["deletionTimestamp"].is_null());
        match object.filter(|_| concerned && !is_terminating) {
            Some(object) => Box::pin(self.check(attributes, object)),
            None => Box::pin(std::future::ready(Ok(()))),
        }
    }
}

/// Sets each container's missing requests and limits, and annotates the pod.
fn fill(pod: &mut Value, defaults: &Defaults) {
    let mut notes = Vec::new();
    for (list, word) in [("containers", "container"), ("initContainers", "init container")] {
        let containers = pod["spec"].get_mut(list).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten().filter(|one| one.is_object()) {
            for (kind, field, from) in
                [("request", "requests", &defaults.requests), ("limit", "limits", &defaults.limits)]
            {
                let set = fill_list(container, field, from);
                if !set.is_empty() {
                    let name = container["name"].as_str().unwrap_or_default();
                    notes.push(format!("{} {kind} for {word} {name}", set.join(", ")));
                }
            }
        }
    }
    if notes.is_empty() {
        return;
    }
    let annotations = &mut pod["metadata"]["annotations"];
    if !annotations.is_object() {
        *annotations = json!({});
    }
    annotations[ANNOTATION] = format!("LimitRanger plugin set: {}", notes.join("; ")).into();
}

/// Returns the names of the resources that were defaulted.
fn fill_list<'a>(
    container: &mut Value,
    field: &str,
    defaults: &'a [(Box<str>, Box<str>)],
) -> Vec<&'a str> {
    let has = |name: &str| !container["resources"][field][name].is_null();
    let lacking: Vec<_> = defaults.iter().filter(|(name, _)| !has(name)).collect();
    for (name, amount) in &lacking {
        container["resources"][field][name.as_ref()] = amount.as_ref().into();
    }
    lacking.into_iter().map(|(name, _)| name.as_ref()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::cache::View as _;

    fn limits(range: Value) -> Arc<Limits> {
        let ranges = Arc::new(LimitRanges::default());
        ranges.change("g/r", Some(&json!({"spec": {"limits": range}})));
        ranges.of("g").remove(0)
    }

    #[test]
    fn containers_get_default_requests_and_limits() {
        let limits =
            limits(json!([{"type": "Container", "default": {"cpu": "500m", "memory": "1Gi"},
            "defaultRequest": {"cpu": "100m"}}]));
        let own =
            json!({"name": "b", "resources": {"requests": {"cpu": "1"}, "limits": {"cpu": "2"}}});
        let mut pod = json!({"metadata": {"name": "p"}, "spec": {
            "containers": [{"name": "a"}, own], "initContainers": [{"name": "i", "resources": {}}]}});
        fill(&mut pod, &limits.defaults);
        let all = json!({"requests": {"cpu": "100m"}, "limits": {"cpu": "500m", "memory": "1Gi"}});
        assert_eq!(pod["spec"]["containers"][0]["resources"], all);
        assert_eq!(pod["spec"]["initContainers"][0]["resources"], all);
        let own = json!({"requests": {"cpu": "1"}, "limits": {"cpu": "2", "memory": "1Gi"}});
        assert_eq!(pod["spec"]["containers"][1]["resources"], own);
        assert_eq!(
            pod["metadata"]["annotations"][ANNOTATION],
            "LimitRanger plugin set: cpu request for container a; cpu, memory limit for container a; \
             memory limit for container b; cpu request for init container i; cpu, memory limit for \
             init container i"
        );
    }

    #[test]
    fn a_pod_that_lacks_nothing_stays_as_it_is() {
        let limits = limits(json!([{"type": "Pod", "max": {"cpu": "1"}}]));
        let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}]}});
        let mut filled = pod.clone();
        fill(&mut filled, &limits.defaults);
        assert_eq!(filled, pod);
    }
}
