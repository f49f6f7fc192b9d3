//! Ends write loops with mutating webhooks.
//!
//! An update that admission has altered leaves the object different from the controller's plan.
//! Sending it again would only cause the next one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kijabi_client::{Cache, Key};
use kijabi_common::clock::{self, Instant};
use kube::Resource;
use parking_lot::Mutex;

/// A later sync sends the update again, because the webhook may have changed.
const REPEAT_AFTER: Duration = Duration::from_secs(30);

pub(crate) struct AlteredUpdates<K> {
    /// Compares the fields that the controller sets.
    is_same: fn(&K, &K) -> bool,
    /// Each with the resource version that it resulted in.
    sent: Arc<Mutex<BTreeMap<Key, (K, Instant)>>>,
}

impl<K: Resource + Send + Sync + 'static> AlteredUpdates<K> {
    pub(crate) fn new(cache: &Cache<K>, is_same: fn(&K, &K) -> bool) -> Self {
        let sent = Arc::new(Mutex::new(BTreeMap::<Key, _>::new()));
        let known = sent.clone();
        cache.subscribe(move |change| {
            if change.new.is_none() {
                known.lock().remove(&Key::of(&**change.latest()));
            }
        });
        Self { is_same, sent }
    }

    /// Whether the version that `update` would replace is the result of the same update.
    pub(crate) fn repeats(&self, update: &K) -> bool {
        self.sent.lock().get(&Key::of(update)).is_some_and(|(sent, at)| {
            sent.meta().resource_version == update.meta().resource_version
                && at.elapsed() < REPEAT_AFTER
                && (self.is_same)(sent, update)
        })
    }

    pub(crate) fn record(&self, mut update: K, stored: &K) {
        if !(self.is_same)(&update, stored) {
            update.meta_mut().resource_version.clone_from(&stored.meta().resource_version);
            self.sent.lock().insert(Key::of(stored), (update, clock::now()));
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Endpoints;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_altered_update_is_sent_again_later() {
        let altered = AlteredUpdates::new(&Cache::<Endpoints>::new(&[]), Endpoints::eq);
        let update = Endpoints { subsets: Some(Vec::new()), ..Default::default() };
        altered.record(update.clone(), &Endpoints::default());
        assert!(altered.repeats(&update));
        tokio::time::advance(REPEAT_AFTER).await;
        assert!(!altered.repeats(&update));
    }
}
