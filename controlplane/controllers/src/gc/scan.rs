//! Finds the dependents of an orphaning owner by live lists.
//!
//! A dependent that a late watch has not shown yet would keep its reference, and be deleted once the
//! owner is gone.

use std::collections::BTreeMap;
use std::time::Duration;

use kijabi_client::time::now;
use kube::api::ObjectMeta;
use tokio::sync::Mutex;

use super::Shared;
use super::graph::{Identity, Uid};
use crate::discovery::ServedKind;
use crate::frame::live;
use crate::worker::{Error, ignore_not_found};

const LIST_MAX: Duration = Duration::from_secs(10);
/// For so many seconds after its deletion an owner waits for a kind that cannot be listed.
const PATIENCE_SECONDS: i64 = 60;

/// The dependents that were found, by owner. One scan serves all owners that wait in a namespace.
#[derive(Default)]
pub(super) struct Scans(Mutex<BTreeMap<Uid, Vec<Identity>>>);

impl Scans {
    /// `None` while another scan runs, so that scans hold only one worker.
    pub(super) async fn dependents(
        &self,
        shared: &Shared,
        owner: &ObjectMeta,
    ) -> Result<Option<Vec<Identity>>, Error> {
        let Ok(mut found) = self.0.try_lock() else { return Ok(None) };
        let uid = owner.uid.clone().unwrap_or_default();
        if !found.contains_key(&uid) {
            found.retain(|uid, _| shared.graph.lock().get(uid).is_some());
            found.extend(scan(shared, owner).await?);
        }
        Ok(found.remove(&uid))
    }
}

async fn scan(shared: &Shared, owner: &ObjectMeta) -> Result<BTreeMap<Uid, Vec<Identity>>, Error> {
    let waiting = shared.graph.lock().orphaning_in(owner.namespace.as_deref());
    let mut found: BTreeMap<_, _> =
        waiting.into_iter().chain(owner.uid.clone()).map(|uid| (uid, Vec::new())).collect();
    let namespace = owner.namespace.as_deref().unwrap_or_default();
    let kinds: Vec<_> = shared
        .kinds
        .read()
        .collectable()
        .filter(|it| it.is_namespaced || namespace.is_empty())
        .cloned()
        .collect();
    for ServedKind { resource, .. } in kinds {
        let mut note = |meta: ObjectMeta| {
            for reference in meta.owner_references.iter().flatten() {
                if let Some(dependents) = found.get_mut(&reference.uid) {
                    dependents.extend(Identity::of(&resource, &meta));
                }
            }
        };
        let list = live::each_metadata(shared.client.clone(), &resource, namespace, &mut note);
        let is_listed =
            tokio::time::timeout(LIST_MAX, list).await.is_ok_and(|it| ignore_not_found(it).is_ok());
        let since = owner.deletion_timestamp.as_ref().map_or(0, |at| at.0.as_second());
        // A kind that has never listed is broken rather than late.
        if !is_listed
            && now().as_second() < since + PATIENCE_SECONDS
            && shared.census.resource(&resource.group, &resource.plural).is_some()
        {
            return Err(Error::NotYet(format!("cannot list {} to orphan them", resource.plural)));
        }
    }
    Ok(found)
}
