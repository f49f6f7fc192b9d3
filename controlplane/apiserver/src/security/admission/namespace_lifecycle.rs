//! NamespaceLifecycle: rejects creates in a missing or terminating namespace, and the deletion of
//! system namespaces.
//!
//! The cache may still show a just-deleted namespace as active, so it is read from the store for a
//! while.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use kijabi_common::clock::{self, Instant};
use parking_lot::Mutex;
use serde_json::Value;

use super::{Attributes, ObjectAt, Objects, Operation, Plugin};
use crate::base::status::{ApiError, GroupResource};

pub(super) const NAME: &str = "NamespaceLifecycle";
const IMMORTAL: [&str; 3] = ["default", "kube-system", "kube-public"];
/// How long after its deletion a namespace is read from the store.
const LIVE_LOOKUP_TTL: Duration = Duration::from_secs(30);
/// With this many recent deletions, every namespace is read from the store.
const DELETED_MAX: usize = 4_096;

pub(super) struct NamespaceLifecycle {
    objects: Arc<dyn Objects>,
    deleted: Mutex<BTreeMap<String, Instant>>,
}

impl NamespaceLifecycle {
    pub(super) fn new(objects: Arc<dyn Objects>) -> Self {
        Self { objects, deleted: Mutex::default() }
    }

    fn remember_deleted(&self, name: &str) {
        let now = clock::now();
        let mut deleted = self.deleted.lock();
        deleted.retain(|_, at| now.duration_since(*at) < LIVE_LOOKUP_TTL);
        if deleted.len() < DELETED_MAX {
            deleted.insert(name.to_owned(), now);
        }
    }

    fn needs_live_lookup(&self, name: &str) -> bool {
        let deleted = self.deleted.lock();
        deleted.len() >= DELETED_MAX
            || deleted
                .get(name)
                .is_some_and(|at| clock::now().duration_since(*at) < LIVE_LOOKUP_TTL)
    }

    async fn namespace(&self, name: &str) -> Result<Option<Arc<Value>>, ApiError> {
        let at = ObjectAt { group: "", plural: "namespaces", namespace: "", name };
        if !self.needs_live_lookup(name)
            && let Some(found) = self.objects.get(at).await?
        {
            return Ok(Some(found));
        }
        self.objects.get_live(at).await
    }

    async fn check(&self, attributes: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        let name = attributes.namespace;
        if name.is_empty() || attributes.kind.kind == "Namespace" {
            return Ok(());
        }
        let Some(namespace) = self.namespace(name).await? else {
            return Err(ApiError::not_found(GroupResource::new("", "namespaces"), name));
        };
        let terminating = namespace["status"]["phase"] == "Terminating"
            || !namespace["metadata"]["deletionTimestamp"].is_null();
        if terminating {
            return Err(namespace_terminating(name, |why| attributes.refused(object, why)));
        }
        Ok(())
    }
}

/// The refusal of a new object in the namespace `name`, which is being deleted.
pub(crate) fn namespace_terminating(name: &str, refuse: impl FnOnce(&str) -> ApiError) -> ApiError {
    let why =
        format!("unable to create new content in namespace {name} because it is being terminated");
    let cause = format!("namespace {name} is being terminated");
    refuse(&why).with_cause("NamespaceTerminating", &cause, "metadata.namespace")
}

impl Plugin for NamespaceLifecycle {
    fn name(&self) -> &'static str {
        NAME
    }

    fn handles(&self, operation: Operation) -> bool {
        // Not updates, so that objects left in a deleted namespace can still lose their finalizers.
        matches!(operation, Operation::Create | Operation::Delete)
    }

    fn admit<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        if attributes.operation != Operation::Delete {
            return Box::pin(self.check(attributes, object));
        }
        let is_namespace = attributes.is_object("", "namespaces");
        let outcome = if is_namespace && IMMORTAL.contains(&attributes.name) {
            Err(attributes.forbidden("this namespace may not be deleted"))
        } else {
            if is_namespace {
                self.remember_deleted(attributes.name);
            }
            Ok(())
        };
        Box::pin(std::future::ready(outcome))
    }
}
