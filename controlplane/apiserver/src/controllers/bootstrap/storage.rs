//! Creates the default StorageClass, `local-path`.

use serde_json::json;

use crate::base::loopback::{Loopback, Refused};

const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";
const NAME: &str = "local-path";

// Differs from Kubernetes: the class exists from the start, and is recreated when an API server
// starts. To use another default, change its annotation, which is never reset.
/// Creates the class if it is missing, as the default unless there is one.
pub(super) async fn ensure(client: &Loopback) -> Result<(), Refused> {
    if client.get(&format!("{CLASSES}/{NAME}")).await?.is_some() {
        return Ok(());
    }
    let all = client.get(CLASSES).await?.unwrap_or_default();
    let mut all = all["items"].as_array().into_iter().flatten();
    // The newest default wins, so this one would displace an existing one.
    let is_default = !all.any(kijabi_kinds::kinds::storageclass::is_default);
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
