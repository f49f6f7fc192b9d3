//! The Node fields and taint for an external cloud controller manager.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, NodeAddress, NodeStatus, Taint};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const UNINITIALIZED: &str = "node.cloudprovider.kubernetes.io/uninitialized";
const PROVIDED_ADDRESS: &str = "alpha.kubernetes.io/provided-node-ip";

/// A node's cloud provider settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct Cloud {
    /// Whether a cloud controller manager initializes the Node and keeps its addresses.
    pub external_provider: bool,
    /// The Node's `spec.providerID`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub provider_id: Option<String>,
    /// The Node's `ExternalIP`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external_ip: Option<IpAddr>,
}

impl Cloud {
    /// Whether all fields have their defaults.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Completes a Node that is about to be created.
    pub fn register(&self, node: &mut Node, address: IpAddr) {
        let spec = node.spec.get_or_insert_default();
        spec.provider_id.clone_from(&self.provider_id);
        if self.external_provider {
            let taints = spec.taints.get_or_insert_default();
            taints.retain(|taint| taint.key != UNINITIALIZED);
            taints.push(Taint {
                key: UNINITIALIZED.to_owned(),
                value: Some("true".to_owned()),
                effect: "NoSchedule".to_owned(),
                time_added: None,
            });
            node.metadata
                .annotations
                .get_or_insert_default()
                .insert(PROVIDED_ADDRESS.to_owned(), address.to_string());
        }
    }

    /// Adds to a merge patch what an existing Node lacks. A provider id cannot be changed.
    pub(crate) fn update(&self, node: &Node, address: IpAddr, patch: &mut Value) {
        if self.provider_id.is_some()
            && node.spec.as_ref().is_none_or(|it| it.provider_id.is_none())
        {
            patch["spec"]["providerID"] = json!(self.provider_id);
        }
        let provided = node.metadata.annotations.as_ref().and_then(|it| it.get(PROVIDED_ADDRESS));
        if self.external_provider && provided != Some(&address.to_string()) {
            patch["metadata"]["annotations"][PROVIDED_ADDRESS] = json!(address);
        }
    }

    /// Completes the addresses of a new status, or leaves them out once a controller has them.
    pub(crate) fn set_addresses(&self, current: &NodeStatus, status: &mut NodeStatus) {
        if self.external_provider && current.addresses.as_ref().is_some_and(|it| !it.is_empty()) {
            status.addresses = None;
        } else if let Some(address) = self.external_ip {
            let external =
                NodeAddress { type_: "ExternalIP".to_owned(), address: address.to_string() };
            status.addresses.get_or_insert_default().push(external);
        }
    }
}
