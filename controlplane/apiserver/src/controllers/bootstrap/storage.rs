//! The storage class that claims get which name none.
//!
//! Owns: its fields. Must not know: who makes its volumes.

use serde_json::json;

use crate::base::loopback::{Loopback, Refused};

const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";
const NAME: &str = "local-path";

// Differs from Kubernetes: there is a class from the start, and whoever deletes it gets it back when an
// API server starts. To have another default, change its annotation; it is never looked at again.
/// Makes the class if there is none of its name, as the default one unless there is another.
pub(super) async fn ensure(client: &Loopback) -> Result<(), Refused> {
    if client.get(&format!("{CLASSES}/{NAME}")).await?.is_some() {
        return Ok(());
    }
    let all = client.get(CLASSES).await?.unwrap_or_default();
    let mut all = all["items"].as_array().into_iter().flatten();
    // Of several defaults the youngest counts: this one must not displace another.
    let is_default = !all.any(kijabi_meta::kinds::storageclass::is_default);
    let class = json!({
        "metadata": {
            "name": NAME,
            "annotations": {"storageclass.kubernetes.io/is-default-class": is_default.to_string()},
        },
        "provisioner": "kijabi/local-path",
        "parameters": {"enforceSize": "false"},
        "allowVolumeExpansion": true,
        "reclaimPolicy": "Delete",
        "volumeBindingMode": "WaitForFirstConsumer",
    });
    client.ensure(CLASSES, &class).await
}
