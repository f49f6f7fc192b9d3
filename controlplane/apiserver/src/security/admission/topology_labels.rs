//! PodTopologyLabels: copies a node's zone and region labels to its pods. For a scheduled pod they
//! travel through the Binding.

use std::collections::HashMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::RwLock;
use serde_json::{Map, Value, json};

use super::{Attributes, Operation, Plugin};
use crate::backend::cache::View;
use crate::base::status::ApiError;

const LABELS: [&str; 2] = ["topology.kubernetes.io/zone", "topology.kubernetes.io/region"];

/// The topology labels of the nodes that have any.
#[derive(Debug, Default)]
pub(crate) struct Topology(RwLock<HashMap<Box<str>, Map<String, Value>>>);

impl View for Topology {
    fn replace(&self, objects: &[(&str, Value)]) {
        let own = objects.iter().map(|(name, object)| ((*name).into(), own_labels(object)));
        *self.0.write() = own.filter(|(_, own)| !own.is_empty()).collect();
    }

    fn change(&self, place: &str, object: Option<&Value>) {
        let own = object.map(own_labels).unwrap_or_default();
        if own.is_empty() {
            self.0.write().remove(place);
        } else {
            self.0.write().insert(place.into(), own);
        }
    }
}

fn own_labels(node: &Value) -> Map<String, Value> {
    let own = LABELS.iter().filter_map(|label| {
        let value = node["metadata"]["labels"].get(label).filter(|value| value.is_string())?;
        Some(((*label).to_owned(), value.clone()))
    });
    own.collect()
}

pub(super) struct PodTopologyLabels {
    topology: Arc<Topology>,
}

impl PodTopologyLabels {
    pub(super) fn new(topology: Arc<Topology>) -> Self {
        Self { topology }
    }

    fn copy(&self, node: &str, object: &mut Value) {
        let Some(labels) = self.topology.0.read().get(node).cloned() else { return };
        let own = &mut object["metadata"]["labels"];
        if !own.is_object() {
            *own = json!({});
        }
        if let Some(own) = own.as_object_mut() {
            own.extend(labels);
        }
    }
}

impl Plugin for PodTopologyLabels {
    fn name(&self) -> &'static str {
        "PodTopologyLabels"
    }

    fn handles(&self, operation: Operation) -> bool {
        operation == Operation::Create
    }

    fn admit<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        let of_pods = attributes.kind.group.is_empty() && attributes.kind.plural == "pods";
        let node = match attributes.subresource {
            "" if of_pods => object["spec"]["nodeName"].as_str(),
            "binding" if of_pods && object["target"]["kind"] == "Node" => {
                object["target"]["name"].as_str()
            }
            _ => None,
        };
        if let Some(node) = node.map(str::to_owned) {
            self.copy(&node, object);
        }
        Box::pin(std::future::ready(Ok(())))
    }
}
