//! Ties the creation of an object to its namespace and, for a custom resource, to its definition.
//!
//! Admission reads both from caches, and webhooks take time. So the transaction also compares their
//! revisions: nothing is stored after the deletion of either has begun.

use std::collections::BTreeMap;
use std::sync::Arc;

use kijabi_kinds::kind::Kind;
use parking_lot::Mutex;

use super::write::PreparedWrite;
use super::{Call, Handlers, is_terminating, meta};
use crate::backend::cache::Entry;
use crate::backend::registry::Registry;
use crate::backend::storage::{Cas, Key, Revision, StoreError};
use crate::base::offload;
use crate::base::status::{ApiError, GroupResource};
use crate::security::admission::namespace_terminating;

/// Attempts while a parent keeps being updated.
const TRIES_MAX: usize = 16;
const DEFINITIONS_MAX: usize = 4_096;
pub(super) const DEFINITION_TERMINATING: &str =
    "create not allowed while custom resource definition is terminating";

/// A revision at which each definition was active, by uid. Definitions are too large to be parsed
/// for each create.
pub(super) type ActiveDefinitions = Mutex<BTreeMap<String, Revision>>;

pub(super) struct ParentGuard<'a> {
    registry: &'a Registry,
    definitions: &'a ActiveDefinitions,
    call: &'a Call,
    /// The kind Namespace, if the object needs one.
    kind: Option<&'static Kind>,
    /// The namespace before admission, if the cache had it as active.
    cached: Option<Arc<Entry>>,
}

impl<'a> ParentGuard<'a> {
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
        Self { registry, definitions: &handlers.0.definitions, call, kind, cached }
    }

    /// Stores a new object. After the inner error it is certain that nothing was written.
    pub(super) async fn create(
        &self,
        name: &str,
        key: &Key,
        lease: i64,
        write: &mut PreparedWrite,
    ) -> Result<Result<Cas, ApiError>, ApiError> {
        let store = self.registry.client();
        for attempt in 0..TRIES_MAX {
            let parents = match self.parents(name, attempt == 0).await {
                Ok(parents) => parents,
                Err(refusal) => return Ok(Err(refusal)),
            };
            match store.create_below(&parents, key, write.stored(), lease).await {
                Ok(Cas::Changed(None)) => {}
                Err(StoreError::TooLarge(_)) if write.shrink(self.call) => {}
                Err(refusal @ StoreError::TooLarge(_)) => return Ok(Err(refusal.into())),
                outcome => return Ok(Ok(outcome?)),
            }
        }
        let why = "the namespace or the definition keeps changing, please try again";
        Ok(Err(ApiError::too_many_requests(why, 1)))
    }

    /// Each parent with a revision at which it was active.
    async fn parents(
        &self,
        name: &str,
        may_be_old: bool,
    ) -> Result<Vec<(Key, Revision)>, ApiError> {
        let mut parents = Vec::new();
        if let Some(kind) = self.kind {
            let key = Registry::key(kind, "", &self.call.namespace)?;
            let revision = match self.cached.as_ref().filter(|_| may_be_old) {
                Some(entry) => entry.revision,
                None => Box::pin(self.read_active(&key, name)).await?,
            };
            parents.push((key, revision));
        }
        if let Some(custom) = &self.call.kind.custom
            && let Some(kind) =
                Registry::kind("apiextensions.k8s.io", "v1", "customresourcedefinitions")
        {
            let key = Registry::key(
                kind,
                "",
                &format!("{}.{}", self.call.kind.plural, self.call.kind.group),
            )?;
            let identity = custom.cache_identity();
            let uid = identity.split('/').next().unwrap_or_default();
            let known = self.definitions.lock().get(uid).copied();
            let revision = match known.filter(|_| may_be_old) {
                Some(revision) => revision,
                None => Box::pin(self.read_definition(&key, uid, name)).await?,
            };
            parents.push((key, revision));
        }
        Ok(parents)
    }

    /// The definition's revision in the store, if it is active and the one that validated the object.
    async fn read_definition(
        &self,
        key: &Key,
        uid: &str,
        name: &str,
    ) -> Result<Revision, ApiError> {
        let record =
            self.registry.client().get(key).await?.0.ok_or_else(ApiError::unknown_resource)?;
        offload::before_read(record.value.len()).await;
        let definition = record.object()?;
        if meta(&definition, "uid") != uid {
            return Err(ApiError::unknown_resource());
        }
        if is_terminating(&definition) {
            return Err(ApiError::forbidden(self.call.resource(), name, DEFINITION_TERMINATING));
        }
        let mut known = self.definitions.lock();
        if known.len() >= DEFINITIONS_MAX {
            known.clear();
        }
        known.insert(uid.to_owned(), record.revision);
        Ok(record.revision)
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
