//! Finds the dependents of an orphaning owner that are not in the graph yet.
//!
//! A dependent that a late watch has not shown yet would keep its reference, and be deleted once the
//! owner is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use kijabi_common::clock::{self, Instant};
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind, ObjectMeta};
use parking_lot::Mutex;

use super::graph::{Identity, Uid, Work};
use super::{Shared, WORKERS};
use crate::consistency::{barrier, live};
use crate::error::Error;

/// Concurrent lists per scan.
const LISTS_MAX: usize = 8;
/// For so long after its first failed scan, an owner waits for a kind that cannot be listed.
const UNLISTABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Dependents by owner.
type Found = Mutex<BTreeMap<Uid, Vec<Identity>>>;

/// One scan serves all owners that wait in a namespace.
#[derive(Default)]
pub(super) struct Scans {
    found: Found,
    /// The namespaces that are being scanned.
    running: Mutex<BTreeSet<String>>,
    /// Until when each owner waits.
    deadlines: Mutex<BTreeMap<Uid, Instant>>,
}

struct Permit<'a>(&'a Scans, &'a str);

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.0.running.lock().remove(self.1);
    }
}

impl Scans {
    /// `None` while it has to wait for other scans.
    pub(super) async fn dependents(
        &self,
        shared: &Shared,
        owner: &Identity,
    ) -> Result<Option<Vec<Identity>>, Error> {
        let namespace = owner.namespace.as_deref().unwrap_or_default();
        self.found.lock().retain(|uid, _| shared.graph.lock().is_orphaning(uid));
        self.deadlines.lock().retain(|uid, _| shared.graph.lock().is_orphaning(uid));
        if let Some(known) = self.found.lock().get(&owner.uid) {
            return Ok(Some(known.clone()));
        }
        let Some(_turn) = self.turn(namespace) else { return Ok(None) };
        let waiting = shared.graph.lock().orphaning_in(owner.namespace.as_deref());
        let owners = waiting.into_iter().chain([owner.uid.clone()]);
        let found = Found::new(owners.map(|uid| (uid, Vec::new())).collect());
        let kinds = local_kinds(shared, namespace).await?;
        let lists = stream::iter(kinds).map(|it| list(shared, it, namespace, &found));
        let outcomes: Vec<_> = lists.buffer_unordered(LISTS_MAX).collect().await;
        let mut found = found.into_inner();
        if let Some(error) = outcomes.into_iter().find_map(Result::err) {
            found.retain(|uid, _| self.has_waited(shared, uid));
            if !found.contains_key(&owner.uid) {
                self.found.lock().extend(found);
                return Err(error);
            }
            tracing::warn!(%error, namespace, owner = owner.name, "orphaning only known dependents");
        }
        let mut all = self.found.lock();
        all.extend(found);
        Ok(all.get(&owner.uid).cloned())
    }

    /// Whether the owner's deadline has passed. If not, queues it for then.
    fn has_waited(&self, shared: &Shared, owner: &str) -> bool {
        let now = clock::now();
        let deadline =
            *self.deadlines.lock().entry(owner.to_owned()).or_insert(now + UNLISTABLE_TIMEOUT);
        if now < deadline {
            shared.queue.add_after(Work::AttemptToOrphan(owner.to_owned()), deadline - now);
        }
        now >= deadline
    }

    /// Half of the workers stay free for deletions.
    fn turn<'a>(&'a self, namespace: &'a str) -> Option<Permit<'a>> {
        let mut running = self.running.lock();
        (running.len() < WORKERS / 2 && running.insert(namespace.to_owned()))
            .then(|| Permit(self, namespace))
    }
}

async fn list(
    shared: &Shared,
    resource: ApiResource,
    namespace: &str,
    found: &Found,
) -> Result<(), Error> {
    let mut note = |meta: ObjectMeta| {
        for reference in meta.owner_references.iter().flatten() {
            if let Some(dependents) = found.lock().get_mut(&reference.uid) {
                dependents.extend(Identity::of(&resource, &meta));
            }
        }
    };
    let version = shared.object_counts.version(&resource);
    barrier::each_unseen(&shared.client, &resource, namespace, version, &mut note).await
}

/// The kinds to scan. Aggregated APIs are only watched, as in Kubernetes, so that a broken
/// extension server cannot block all orphaning.
async fn local_kinds(shared: &Shared, namespace: &str) -> kube::Result<Vec<ApiResource>> {
    let kind = GroupVersionKind::gvk("apiregistration.k8s.io", "v1", "APIService");
    let api = Api::all_with(shared.client.clone(), &ApiResource::from_gvk(&kind));
    let mut aggregated = BTreeSet::new();
    live::each(api, |it: DynamicObject| {
        aggregated.extend(it.metadata.name.filter(|_| it.data["spec"]["service"].is_object()));
    })
    .await?;
    let kinds = shared.kinds.read();
    let in_scope = kinds.collectable().filter(|it| it.is_namespaced || namespace.is_empty());
    let is_local = |it: &ApiResource| !aggregated.contains(&format!("{}.{}", it.version, it.group));
    Ok(in_scope.map(|it| it.resource.clone()).filter(is_local).collect())
}
