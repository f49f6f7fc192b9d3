//! Ties the creation of an object to its namespace.
//!
//! Admission reads the namespace from a cache, and webhooks take time. So the transaction also compares
//! the namespace's revision: nothing is stored after its deletion has begun.

use std::sync::Arc;

use kijabi_meta::kind::Kind;

use super::write::PreparedWrite;
use super::{Call, Handlers, is_terminating, meta};
use crate::admission::namespace_terminating;
use crate::cache::Entry;
use crate::registry::Registry;
use crate::status::{ApiError, GroupResource};
use crate::storage::{Cas, Key, Revision};

/// Attempts while the namespace keeps being updated.
const TRIES_MAX: usize = 16;

pub(super) struct NamespaceGuard<'a> {
    registry: &'a Registry,
    call: &'a Call,
    /// The kind Namespace, if the object needs the guard.
    kind: Option<&'static Kind>,
    /// The namespace before admission, if the cache had it as active.
    cached: Option<Arc<Entry>>,
}

impl<'a> NamespaceGuard<'a> {
    /// To be called before admission.
    pub(super) fn new(handlers: &'a Handlers, call: &'a Call) -> Self {
        // Events are many, and expire.
        let is_needed = call.kind.namespaced
            && call.kind.storage_prefix != "events"
            && handlers.admission().requires_namespaces();
        let kind = is_needed.then(|| Registry::kind("", "v1", "namespaces")).flatten();
        let registry = handlers.registry();
        let cached = kind
            .and_then(|kind| registry.cache(kind).ok()?.get_own("", &call.namespace).ok()?)
            .filter(|entry| !is_terminating(&entry.shared()));
        Self { registry, call, kind, cached }
    }

    /// Stores a new object. After the inner error it is certain that nothing was written.
    pub(super) async fn create(
        &self,
        name: &str,
        key: &Key,
        lease: i64,
        write: &PreparedWrite,
    ) -> Result<Result<Cas, ApiError>, ApiError> {
        let store = self.registry.client();
        let Some(kind) = self.kind else {
            return Ok(Ok(store.create(key, write.stored(), lease).await?));
        };
        let namespace = Registry::key(kind, "", &self.call.namespace)?;
        let mut known = self.cached.as_ref().map(|entry| entry.revision);
        for _ in 0..TRIES_MAX {
            let revision = match known.take() {
                Some(revision) => revision,
                None => match Box::pin(self.read_active(&namespace, name)).await {
                    Ok(revision) => revision,
                    Err(refusal) => return Ok(Err(refusal)),
                },
            };
            match store.create_below((&namespace, revision), key, write.stored(), lease).await? {
                Cas::Changed(None) => {}
                outcome => return Ok(Ok(outcome)),
            }
        }
        Ok(Err(ApiError::too_many_requests("the namespace keeps changing, please try again", 1)))
    }

    /// The namespace's revision in the store, if the object `name` may still be created in it.
    async fn read_active(&self, key: &Key, name: &str) -> Result<Revision, ApiError> {
        let namespace = &self.call.namespace;
        let gone = || ApiError::not_found(GroupResource::new("", "namespaces"), namespace);
        let record = self.registry.client().get(key).await?.0.ok_or_else(gone)?;
        let live = record.object()?;
        if self.cached.as_ref().is_some_and(|it| meta(&it.shared(), "uid") != meta(&live, "uid")) {
            return Err(gone());
        }
        if is_terminating(&live) {
            let refuse = |why: &str| ApiError::forbidden(self.call.resource(), name, why);
            return Err(namespace_terminating(namespace, refuse));
        }
        Ok(record.revision)
    }
}
