//! The garbage collector's workers: read an object and its owners live, then send the planned
//! request. Every request carries the UID, so a recreated object is not affected (OWN-1).

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::Api;
use kube::api::{
    DeleteParams, DynamicObject, ObjectMeta, Patch, PatchParams, Preconditions, PropagationPolicy,
};
use parking_lot::Mutex;
use serde_json::json;

use super::Shared;
use super::graph::{Identity, Work};
use super::plan::{Owner, Policy, Request, detach, orphaning, plan};
use crate::error::{Error, code_of, ignore_not_found};
use crate::limits;
use crate::worker::Reconcile;

pub(super) struct Collector {
    pub(super) shared: Arc<Shared>,
    pub(super) absent: Mutex<Absent>,
    pub(super) scans: super::scan::Scans,
}

/// The size of the absent owner cache.
const ABSENT_MAX: usize = 500;

/// Owners known to be absent, which saves a read for each of a set's pods. Keyed by the whole
/// reference, since another one may have the same UID with a wrong name.
#[derive(Debug, Default)]
pub(super) struct Absent {
    known: BTreeSet<Identity>,
    order: VecDeque<Identity>,
}

impl Absent {
    fn insert(&mut self, owner: Identity) {
        if self.known.insert(owner.clone()) {
            self.order.push_back(owner);
        }
        if self.order.len() > ABSENT_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.known.remove(&oldest);
        }
    }
}

impl Reconcile for Collector {
    type Key = Work;
    const NAME: &'static str = "garbage-collector";

    async fn reconcile(&self, work: &Work) -> Result<Option<Duration>, Error> {
        match work {
            Work::AttemptToDelete(uid) => self.attempt_to_delete(uid).await?,
            Work::AttemptToOrphan(uid) => self.attempt_to_orphan(uid).await?,
        }
        Ok(None)
    }
}

/// A 404 that names no object says only that this server does not serve the resource or its version.
fn is_object_missing(error: &kube::Error) -> bool {
    let kube::Error::Api(status) = error else { return false };
    status.code == 404 && status.details.as_ref().is_some_and(|details| !details.name.is_empty())
}

// === impl Collector ===

impl Collector {
    fn api(&self, identity: &Identity) -> Result<Api<DynamicObject>, Error> {
        let kinds = self.shared.kinds.read();
        let kind = kinds.find(&identity.api_version, &identity.kind).ok_or_else(|| {
            Error::Retry(format!("{} {} is not served", identity.api_version, identity.kind))
        })?;
        let client = self.shared.client.clone();
        Ok(match &identity.namespace {
            Some(namespace) => Api::namespaced_with(client, namespace, &kind.resource),
            None => Api::all_with(client, &kind.resource),
        })
    }

    /// The object as it is now, if it is still the one of this uid.
    async fn read(&self, identity: &Identity) -> Result<Option<ObjectMeta>, Error> {
        match self.api(identity)?.get_metadata(&identity.name).await {
            Ok(live) => Ok(Some(live.metadata).filter(|it| it.uid.as_ref() == Some(&identity.uid))),
            Err(error) if is_object_missing(&error) => Ok(None),
            Err(error) if code_of(&error) == 404 && self.was_deleted(&identity.uid) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// The only evidence about an owner whose kind is not served any more.
    fn was_deleted(&self, uid: &str) -> bool {
        self.shared.graph.lock().was_deleted(uid)
    }

    async fn attempt_to_delete(&self, uid: &str) -> Result<(), Error> {
        let found = self.shared.graph.lock().get(uid).cloned();
        let Some(node) = found else { return Ok(()) };
        if node.deleting && (!node.foreground || self.shared.graph.lock().is_blocked(uid)) {
            return Ok(());
        }
        let Some(meta) = self.read(&node.identity).await? else {
            self.shared.remove(uid);
            return Ok(());
        };
        let mut owners = Vec::new();
        if meta.deletion_timestamp.is_none() {
            for owner in meta.owner_references.iter().flatten() {
                owners.push(self.find(owner, &node.identity).await?);
            }
        }
        let request = plan(&meta, &owners, &self.shared.graph.lock());
        let Some(request) = request else { return Ok(()) };
        self.send(&node.identity, &meta, request).await
    }

    /// Classifies an owner by a live read.
    async fn find(&self, owner: &OwnerReference, dependent: &Identity) -> Result<Owner, Error> {
        let is_namespaced = {
            let kinds = self.shared.kinds.read();
            kinds.find(&owner.api_version, &owner.kind).map(|kind| kind.is_namespaced)
        };
        let namespace = match (is_namespaced, &dependent.namespace) {
            (Some(false), _) => None,
            (Some(true), Some(namespace)) => Some(namespace.clone()),
            (None, _) if self.was_deleted(&owner.uid) => return Ok(Owner::Absent),
            // The kind is not served, or a cluster-scoped object names a namespaced owner.
            (None, _) | (Some(true), None) => return Ok(Owner::Unknown),
        };
        let identity = Identity {
            api_version: owner.api_version.clone(),
            kind: owner.kind.clone(),
            namespace,
            name: owner.name.clone(),
            uid: owner.uid.clone(),
        };
        if self.absent.lock().known.contains(&identity) {
            return Ok(Owner::Absent);
        }
        let found = Owner::of(self.read(&identity).await?.as_ref());
        if found == Owner::Absent {
            self.absent.lock().insert(identity);
        }
        Ok(found)
    }

    /// Orphans an object's dependents, then removes its finalizer.
    async fn attempt_to_orphan(&self, uid: &str) -> Result<(), Error> {
        let found = self.shared.graph.lock().get(uid).cloned();
        let Some(owner) = found else { return Ok(()) };
        let Some(meta) = self.read(&owner.identity).await? else { return Ok(()) };
        let plan = || orphaning(&meta, &self.shared.graph.lock());
        if plan().is_none() {
            return Ok(());
        }
        let live = self.scans.dependents(&self.shared, &owner.identity).await?;
        let live = live.ok_or(Error::CacheBehind)?;
        // The watches may have shown more dependents during the scan.
        let Some((dependents, release)) = plan() else { return Ok(()) };
        let dependents: BTreeSet<_> = dependents.into_iter().chain(live).collect();
        let requests = stream::iter(dependents).map(|dependent| async move {
            let Some(meta) = self.read(&dependent).await? else { return Ok(()) };
            self.send(&dependent, &meta, detach(&meta, uid)).await
        });
        // A conflict does not stop the others: every retry doubles the backoff.
        let outcomes: Vec<_> =
            requests.buffer_unordered(limits::REQUESTS_IN_FLIGHT).collect().await;
        outcomes.into_iter().collect::<Result<(), Error>>()?;
        self.send(&owner.identity, &meta, release).await
    }

    async fn send(
        &self,
        identity: &Identity,
        meta: &ObjectMeta,
        request: Request,
    ) -> Result<(), Error> {
        let (field, value) = match request {
            Request::SetOwners(owners) => ("ownerReferences", json!(owners)),
            Request::SetFinalizers(left) => ("finalizers", json!(left)),
            Request::Delete(policy) => return self.delete(identity, meta, policy).await,
        };
        let patch = json!({"metadata": {
            "uid": identity.uid, "resourceVersion": meta.resource_version, field: value}});
        let api = self.api(identity)?;
        let params = PatchParams::default();
        Ok(ignore_not_found(api.patch(&identity.name, &params, &Patch::Merge(patch)).await)?)
    }

    async fn delete(
        &self,
        identity: &Identity,
        meta: &ObjectMeta,
        policy: Policy,
    ) -> Result<(), Error> {
        let same = Preconditions {
            uid: Some(identity.uid.clone()),
            resource_version: meta.resource_version.clone(),
        };
        let propagation = match policy {
            Policy::Background => PropagationPolicy::Background,
            Policy::Foreground => PropagationPolicy::Foreground,
            Policy::Orphan => PropagationPolicy::Orphan,
        };
        let params = DeleteParams {
            propagation_policy: Some(propagation),
            preconditions: Some(same),
            ..DeleteParams::default()
        };
        tracing::debug!(
            kind = identity.kind,
            name = identity.name,
            ?policy,
            "deleting: no owner left"
        );
        let deleted = kijabi_client::requests::delete(self.api(identity)?, &identity.name, &params);
        Ok(ignore_not_found(deleted.await)?)
    }
}
