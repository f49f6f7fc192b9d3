//! Allocates each node's `podCIDRs`: by default a /24 for IPv4 and a /64 for IPv6.
//!
//! The allocator remembers ranges that are not in the cache yet, or two nodes could get the same
//! one.

mod plan;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kijabi_client::events::{EventType, Recorder};
use kijabi_client::{Cache, Key, WorkQueue};
use kube::Client;
use kube::api::{Api, Patch, PatchParams};
use parking_lot::Mutex;
use serde_json::json;

use self::plan::Allocator;
pub(crate) use self::plan::Range;
use crate::error::{Error, ignore_not_found};
use crate::worker::Reconcile;
use crate::{Context, limits, worker};

/// How often a node without a range tries again. Each attempt is an event.
const EXHAUSTED_RETRY: Duration = Duration::from_secs(60);

struct NodeIpam {
    client: Client,
    nodes: Arc<Cache<Node>>,
    allocator: Arc<Mutex<Allocator>>,
    events: Recorder,
}

pub(crate) fn start(context: &Context, range: Range) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    let allocator = Arc::new(Mutex::new(Allocator::new(range)));
    let known = allocator.clone();
    caches.of::<Node>().subscribe(move |change| {
        if let Some(node) = change.new.as_deref()
            && let Some(cidr) = range_of(node)
        {
            known.lock().occupy(&Key::of(node).name, cidr);
        }
    });
    caches.feed::<Node>(&queue);
    let controller = Arc::new(NodeIpam {
        client: context.client.clone(),
        nodes: caches.of::<Node>(),
        allocator,
        events: context.recorder("cidrAllocator"),
    });
    worker::spawn(context, caches, controller, queue, limits::WORKERS);
}

fn range_of(node: &Node) -> Option<&[String]> {
    let spec = node.spec.as_ref()?;
    let first = spec.pod_cidr.as_ref().filter(|range| !range.is_empty())?;
    Some(
        spec.pod_cidrs
            .as_deref()
            .filter(|it| !it.is_empty())
            .unwrap_or(std::slice::from_ref(first)),
    )
}

impl Reconcile for NodeIpam {
    type Key = Key;
    const NAME: &'static str = "node-ipam";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(node) = self.nodes.get(key) else {
            // Asked again under the lock: the node may just have come back with a range.
            let mut allocator = self.allocator.lock();
            if self.nodes.get(key).is_none() {
                allocator.release(&key.name);
            }
            return Ok(None);
        };
        if range_of(&node).is_some() {
            return Ok(None);
        }
        let range = self.allocator.lock().allocate(&key.name);
        let Some(range) = range else {
            let message = format!("Node {} status is now: CIDRNotAvailable", key.name);
            self.events.note(&*node, EventType::Normal, "CIDRNotAvailable", "", message);
            return Ok(Some(EXHAUSTED_RETRY));
        };
        let api: Api<Node> = Api::all(self.client.clone());
        // Without the uid a later Node of this name could get it, and this one's deletion would free it.
        let patch = Patch::Strategic(json!({"metadata": {"uid": node.metadata.uid},
            "spec": {"podCIDR": range.first(), "podCIDRs": range}}));
        ignore_not_found(api.patch(&key.name, &PatchParams::default(), &patch).await)?;
        Ok(None)
    }
}
