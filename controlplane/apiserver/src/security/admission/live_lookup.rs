//! Syncs a watch cache with the store before a plugin concludes that a namespace has no policy.
//!
//! This matters only for other servers' writes. This server's own reach the caches before it
//! responds.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use kijabi_common::clock::{self, Instant};
use parking_lot::Mutex;

use super::Objects;
use crate::base::status::ApiError;

/// How long a lookup stays valid, as in Kubernetes.
const LOOKUP_TTL: Duration = Duration::from_secs(30);
/// Most namespaces that are remembered.
const NAMESPACES_MAX: usize = 10_000;

/// When the cache of a kind was last known to be complete, by namespace.
pub(super) struct LiveLookup {
    objects: Arc<dyn Objects>,
    resource: (&'static str, &'static str),
    synced_at: Mutex<HashMap<Box<str>, Instant>>,
}

impl LiveLookup {
    /// For a group and plural.
    pub(super) fn new(objects: Arc<dyn Objects>, resource: (&'static str, &'static str)) -> Self {
        Self { objects, resource, synced_at: Mutex::default() }
    }

    /// Syncs the cache unless that was done recently for `namespace`, which is empty for
    /// cluster-scoped kinds. Returns whether it synced.
    pub(super) async fn catch_up(&self, namespace: &str) -> Result<bool, ApiError> {
        let now = clock::now();
        let is_good = |at: &Instant| now.duration_since(*at) < LOOKUP_TTL;
        if self.synced_at.lock().get(namespace).is_some_and(is_good) {
            return Ok(false);
        }
        self.objects.catch_up(self.resource.0, self.resource.1).await?;
        let mut synced_at = self.synced_at.lock();
        if synced_at.len() >= NAMESPACES_MAX {
            synced_at.retain(|_, at| is_good(at));
        }
        if synced_at.len() < NAMESPACES_MAX {
            synced_at.insert(namespace.into(), now);
        }
        Ok(true)
    }
}
