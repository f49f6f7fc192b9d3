//! Adopts and releases objects by their owner's selector, like Kubernetes' `ControllerRefManager`.
//! The decisions are in [`crate::owner`].

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{Api, Patch, PatchParams};
use kube::{Client, Resource};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::error::{Error, ignore_not_found};
use crate::owner::{self, Claim};

/// A namespaced object: an owner or a dependent.
pub(crate) trait Object:
    Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + DeserializeOwned + fmt::Debug
{
}

impl<K> Object for K where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + DeserializeOwned
        + fmt::Debug
{
}

/// Those of `candidates` that `owner` owns, after adopting and releasing. `selects` is the owner's
/// selector; what is not `is_adoptable` stays an orphan.
pub(crate) async fn claim<O: Object, K: Object>(
    client: &Client,
    owner: &O,
    candidates: impl IntoIterator<Item = Arc<K>>,
    selects: impl Fn(&BTreeMap<String, String>) -> bool,
    is_adoptable: impl Fn(&K) -> bool,
) -> Result<Vec<Arc<K>>, Error> {
    claim_by(client, owner, candidates, selects, is_adoptable, owner::adoption).await
}

/// The same; `adoption` makes the patch that adopts.
pub(crate) async fn claim_by<O: Object, K: Object>(
    client: &Client,
    owner: &O,
    candidates: impl IntoIterator<Item = Arc<K>>,
    selects: impl Fn(&BTreeMap<String, String>) -> bool,
    is_adoptable: impl Fn(&K) -> bool,
    adoption: fn(&OwnerReference, &str) -> Value,
) -> Result<Vec<Arc<K>>, Error> {
    let namespace = owner.meta().namespace.as_deref().unwrap_or_default();
    let owner_uid = owner.meta().uid.as_deref().unwrap_or_default();
    let api: Api<K> = Api::namespaced(client.clone(), namespace);
    let params = PatchParams::default();
    let (mut owned, mut may_adopt, none) = (Vec::new(), None, BTreeMap::new());
    for object in candidates {
        let meta = object.meta();
        // An owner reference cannot cross namespaces, whatever uid it names.
        if meta.namespace != owner.meta().namespace {
            continue;
        }
        let name = meta.name.as_deref().unwrap_or_default();
        let uid = meta.uid.as_deref().unwrap_or_default();
        let matches = selects(meta.labels.as_ref().unwrap_or(&none));
        match owner::claim(owner.meta(), meta, matches) {
            Claim::Keep => owned.push(object),
            Claim::Release => {
                let patch = Patch::Strategic(owner::release(owner_uid, uid));
                ignore_not_found(api.patch(name, &params, &patch).await)?;
            }
            Claim::Adopt if is_adoptable(&object) => {
                // The cache may not know yet that the owner is gone.
                if may_adopt.is_none() {
                    may_adopt = Some(can_adopt(client, owner).await?);
                }
                if may_adopt == Some(true) {
                    let patch = adoption(&owner::reference_to(owner), uid);
                    let adopted = api.patch(name, &params, &Patch::Strategic(patch)).await?;
                    owned.push(Arc::new(adopted));
                }
            }
            Claim::Adopt | Claim::Ignore => {}
        }
    }
    Ok(owned)
}

async fn can_adopt<O: Object>(client: &Client, owner: &O) -> Result<bool, Error> {
    let meta = owner.meta();
    let namespace = meta.namespace.as_deref().unwrap_or_default();
    let api: Api<O> = Api::namespaced(client.clone(), namespace);
    let live = api.get_opt(meta.name.as_deref().unwrap_or_default()).await?;
    Ok(live.is_some_and(|live| {
        live.meta().uid == meta.uid && live.meta().deletion_timestamp.is_none()
    }))
}
