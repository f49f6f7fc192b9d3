//! Creates the system PriorityClasses. An existing one is left unchanged.

use kijabi_kinds::kinds::priorityclass::SYSTEM;
use serde_json::json;

use crate::base::loopback::{Loopback, Refused};

const CLASSES: &str = "/apis/scheduling.k8s.io/v1/priorityclasses";

pub(super) async fn ensure(client: &Loopback) -> Result<(), Refused> {
    for (name, value) in SYSTEM {
        if client.get(&format!("{CLASSES}/{name}")).await?.is_some() {
            continue;
        }
        let of_nodes = *name == "system-node-critical";
        let description = if of_nodes {
            "Used for system critical pods that must not be moved from their current node."
        } else {
            "Used for system critical pods that must run in the cluster, but can be moved to another \
             node if necessary."
        };
        let class = json!({"metadata": {"name": name}, "value": value, "description": description});
        client.ensure(CLASSES, &class).await?;
    }
    Ok(())
}
