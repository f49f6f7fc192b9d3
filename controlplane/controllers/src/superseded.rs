//! Versions that a controller has replaced, and that its cache may still show.
//!
//! A pass over such a version would plan the same write again, and end in a conflict. It is left out:
//! the watch event of the write asks for the next pass.

use std::collections::BTreeMap;

use kijabi_client::Key;
use kijabi_common::clock::{self, Instant};
use kube::api::ObjectMeta;
use parking_lot::Mutex;

use crate::limits::SUPERSEDED_MAX;

/// By the key of the pass.
#[derive(Debug, Default)]
pub(crate) struct Superseded(Mutex<BTreeMap<Key, (String, Instant)>>);

impl Superseded {
    pub(crate) fn note(&self, key: &Key, before: &ObjectMeta, after: &ObjectMeta) {
        if let Some(version) = &before.resource_version
            && after.resource_version.as_ref() != Some(version)
        {
            self.0.lock().insert(key.clone(), (version.clone(), clock::now()));
        }
    }

    /// Whether it is one of `cached`. If so, the key has to be looked at after [`SUPERSEDED_MAX`]:
    /// a restore of the store can bring a version back.
    pub(crate) fn is_shown<'a>(
        &self,
        key: &Key,
        cached: impl IntoIterator<Item = &'a ObjectMeta>,
    ) -> bool {
        let mut all = self.0.lock();
        let is_shown = all.get(key).is_some_and(|(version, since)| {
            since.elapsed() < SUPERSEDED_MAX
                && cached.into_iter().any(|it| it.resource_version.as_ref() == Some(version))
        });
        if !is_shown {
            all.remove(key);
        }
        is_shown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(version: &str) -> ObjectMeta {
        ObjectMeta { resource_version: Some(version.to_owned()), ..ObjectMeta::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_pass_waits_only_for_a_write_that_changed_something_and_not_for_ever() {
        let (superseded, key) = (Superseded::default(), Key::new("a", "web"));
        superseded.note(&key, &at("5"), &at("5"));
        assert!(!superseded.is_shown(&key, [&at("5")]));
        superseded.note(&key, &at("5"), &at("7"));
        assert!(superseded.is_shown(&key, [&at("3"), &at("5")]));
        assert!(!superseded.is_shown(&Key::new("a", "other"), [&at("5")]));
        tokio::time::advance(SUPERSEDED_MAX).await;
        assert!(!superseded.is_shown(&key, [&at("5")]));
        for cached in [Some(at("7")), None] {
            superseded.note(&key, &at("5"), &at("7"));
            assert!(!superseded.is_shown(&key, &cached));
            assert!(superseded.0.lock().is_empty());
        }
    }
}
