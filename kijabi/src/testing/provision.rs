//! Volumes and load balancers on a test cluster's simulated nodes: `helm install --wait` waits for both.

use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::StorageClass;
use kijabi_model::well_known::{LOCAL_PATH, SERVICE_LB};
use kube::api::{Api, ListParams, Patch, PatchParams, PostParams};
use serde_json::json;

const PATCHES_MAX: usize = 16;

/// Creates a default StorageClass unless there is a class, and has the nodes offer both.
pub(super) async fn enable(client: kube::Client, nodes: u32) -> anyhow::Result<()> {
    let class = async {
        let classes = Api::<StorageClass>::all(client.clone());
        if classes.list(&ListParams::default()).await?.items.is_empty() {
            let default = json!({"storageclass.kubernetes.io/is-default-class": "true"});
            let class = kijabi_client::json::decode(&json!({
                "metadata": {"name": "local-path", "annotations": default},
                "provisioner": LOCAL_PATH,
                "parameters": {"enforceSize": "false"},
                "allowVolumeExpansion": true,
                "volumeBindingMode": "WaitForFirstConsumer",
            }))?;
            classes.create(&PostParams::default(), &class).await?;
        }
        anyhow::Ok(())
    };
    let notes = json!({LOCAL_PATH: "/simulated", SERVICE_LB: "enabled"});
    let (api, patch) = (
        &Api::<Node>::all(client.clone()),
        &Patch::Merge(json!({"metadata": {"annotations": notes}})),
    );
    let offers = futures::stream::iter(0..nodes).map(Ok).try_for_each_concurrent(
        PATCHES_MAX,
        |index| async move {
            api.patch(&format!("hollow-{index}"), &PatchParams::default(), patch).await?;
            anyhow::Ok(())
        },
    );
    tokio::try_join!(class, offers).map(drop)
}
