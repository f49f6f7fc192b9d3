//! The TTL controller: tells kubelets how long to cache Secrets and ConfigMaps, by cluster size.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kijabi_client::{Cache, Key, WorkQueue};
use kube::api::{Api, Patch, PatchParams};
use serde_json::json;

use crate::error::{Error, ignore_not_found};
use crate::worker::Reconcile;
use crate::{Context, worker};

const ANNOTATION: &str = "node.alpha.kubernetes.io/ttl";
/// Seconds, for clusters from and up to so many nodes. The ranges overlap, so that a cluster at a
/// boundary does not rewrite its nodes again and again.
const TIERS: [(&str, usize, usize); 5] = [
    ("0", 0, 100),
    ("15", 90, 500),
    ("30", 450, 1_000),
    ("60", 900, 2_000),
    ("300", 1_800, usize::MAX),
];

struct Ttl {
    api: Api<Node>,
    nodes: Arc<Cache<Node>>,
}

/// Starts the controller. A node follows the cluster's size with its next status update.
pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    caches.feed::<Node>(&queue);
    let controller = Ttl { api: Api::all(context.client.clone()), nodes: caches.of::<Node>() };
    worker::spawn(context, caches, Arc::new(controller), queue, crate::limits::WORKERS);
}

/// The value to write, unless the present one suits a cluster of `size` nodes.
fn plan(present: Option<&str>, size: usize) -> Option<&'static str> {
    let mut suitable =
        TIERS.iter().filter(|(_, from, to)| (*from..=*to).contains(&size)).map(|tier| tier.0);
    if suitable.clone().any(|seconds| Some(seconds) == present) { None } else { suitable.next() }
}

impl Reconcile for Ttl {
    type Key = Key;
    const NAME: &'static str = "ttl";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(node) = self.nodes.get(key) else { return Ok(None) };
        let present = node.metadata.annotations.as_ref().and_then(|all| all.get(ANNOTATION));
        if let Some(seconds) = plan(present.map(String::as_str), self.nodes.len()) {
            let patch = Patch::Merge(json!({"metadata": {"annotations": {ANNOTATION: seconds}}}));
            ignore_not_found(self.api.patch(&key.name, &PatchParams::default(), &patch).await)?;
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ttl_follows_the_size_with_hysteresis() {
        assert_eq!(plan(None, 100), Some("0"));
        assert_eq!(plan(Some("0"), 101), Some("15"));
        assert_eq!(plan(Some("15"), 90), None);
        assert_eq!(plan(Some("15"), 89), Some("0"));
        assert_eq!(plan(Some("x"), 5_000), Some("300"));
    }
}
