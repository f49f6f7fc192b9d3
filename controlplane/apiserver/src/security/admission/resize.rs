//! NodeDeclaredFeatureValidator and PodResizeValidator: a resize that the pod's node could never
//! carry out is refused at once.

use std::sync::Arc;

use futures::future::BoxFuture;
use kijabi_model::pod_resources::{amount, whole_pod};
use kijabi_model::quantity::Quantity;
use kijabi_model::well_known::{RESIZES_INIT_CONTAINERS, RESIZES_POD_LEVEL};
use serde_json::Value;

use super::{Attributes, ObjectAt, Objects, Plugin};
use crate::base::status::ApiError;

/// Refuses a resize that needs a feature which the node does not declare.
pub(super) struct DeclaredFeatures(pub(super) Arc<dyn Objects>);

/// Refuses a resize beyond all that the node has, or on a node that does not run Linux.
pub(super) struct Capacity(pub(super) Arc<dyn Objects>);

/// The new and the old spec, if the request changes the resources of a pod that has a node.
fn resized<'a>(
    attributes: &Attributes<'a>,
    object: Option<&'a Value>,
) -> Option<(&'a Value, &'a Value)> {
    let kind = attributes.kind;
    if (attributes.subresource, kind.group, kind.plural) != ("resize", "", "pods") {
        return None;
    }
    let (new, old) = (object?, attributes.old?);
    let is_changed = new["metadata"]["generation"] != old["metadata"]["generation"];
    (is_changed && !node_name(&new["spec"]).is_empty()).then(|| (&new["spec"], &old["spec"]))
}

fn node_name(spec: &Value) -> &str {
    spec["nodeName"].as_str().unwrap_or_default()
}

async fn node_of(
    objects: &dyn Objects,
    attributes: &Attributes<'_>,
    spec: &Value,
) -> Result<Arc<Value>, ApiError> {
    let name = node_name(spec);
    let node =
        objects.get_live(ObjectAt { group: "", plural: "nodes", namespace: "", name }).await?;
    node.ok_or_else(|| attributes.forbidden(&format!("node {name:?} not found")))
}

fn needed_features(new: &Value, old: &Value) -> Vec<&'static str> {
    let mut init_containers = new["initContainers"].as_array().into_iter().flatten().enumerate();
    let resizes_init = init_containers.any(|(index, one)| {
        one["restartPolicy"] != "Always"
            && one["resources"] != old["initContainers"][index]["resources"]
    });
    let pod_level = (new["resources"] != old["resources"]).then_some(RESIZES_POD_LEVEL);
    pod_level.into_iter().chain(resizes_init.then_some(RESIZES_INIT_CONTAINERS)).collect()
}

impl Plugin for DeclaredFeatures {
    fn name(&self) -> &'static str {
        "NodeDeclaredFeatureValidator"
    }

    fn validate<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        let needs = resized(attributes, object).map(|(new, old)| (new, needed_features(new, old)));
        let Some((spec, mut missing)) = needs.filter(|(_, needed)| !needed.is_empty()) else {
            return Box::pin(std::future::ready(Ok(())));
        };
        Box::pin(async move {
            let node = node_of(&*self.0, attributes, spec).await?;
            for declared in node["status"]["declaredFeatures"].as_array().into_iter().flatten() {
                missing.retain(|name| declared != name);
            }
            if missing.is_empty() {
                return Ok(());
            }
            Err(attributes.forbidden(&format!(
                "pod update requires features {} which are not available on node {:?}",
                missing.join(", "),
                node_name(spec)
            )))
        })
    }
}

/// What the pod requests beyond the node's allocatable resources, a text for each.
fn shortages(spec: &Value, node: &Value) -> Vec<String> {
    let requests = whole_pod(spec, "requests");
    let shortage = |name: &str| {
        let own = requests.get(name).copied().unwrap_or(Quantity::ZERO);
        let requested = own.plus(amount(&spec["overhead"][name]).unwrap_or(Quantity::ZERO));
        let there = amount(&node["status"]["allocatable"][name]).unwrap_or(Quantity::ZERO);
        let shown = if name == "cpu" { Quantity::milli } else { Quantity::units };
        (requested > there).then(|| {
            format!("{name}, requested: {}, allocatable: {}", shown(requested), shown(there))
        })
    };
    ["cpu", "memory"].into_iter().filter_map(shortage).collect()
}

impl Plugin for Capacity {
    fn name(&self) -> &'static str {
        "PodResizeValidator"
    }

    fn validate<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        let Some((spec, _)) = resized(attributes, object) else {
            return Box::pin(std::future::ready(Ok(())));
        };
        Box::pin(async move {
            let node = node_of(&*self.0, attributes, spec).await?;
            let system = node["metadata"]["labels"]["kubernetes.io/os"].as_str();
            if let Some(system) = system.filter(|system| *system != "linux") {
                let name = node_name(spec);
                let why = format!(
                    "pod resize is only supported on linux nodes, node {name:?} is {system:?}"
                );
                return Err(attributes.forbidden(&why).with_cause("UnsupportedPlatform", "", ""));
            }
            let short = shortages(spec, &node);
            if short.is_empty() {
                return Ok(());
            }
            let why =
                format!("node didn't have enough allocatable resources: {}", short.join("; "));
            Err(attributes.forbidden(&why).with_cause("NodeCapacity", "", ""))
        })
    }
}
