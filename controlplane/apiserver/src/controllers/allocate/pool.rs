//! An allocation pool with one store key per allocated value, so that API servers cannot collide.
//!
//! A release is conditional on the claim's revision, so a late one cannot affect the next holder.
// Differs from Kubernetes: node ports are one key each below /registry/ranges/servicenodeports/,
// not one bitmap; service addresses are keys of the form that IPAddress objects have.

use kijabi_common::ip::Family;
use serde_json::{Value, json};

use crate::backend::storage::{Cas, Client, Key, KeyRange, Pages, Revision, encode};
use crate::base::status::ApiError;
use crate::base::system_fields::{new_uid, timestamp};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PoolKind {
    Address,
    Port,
}

/// A pool of addresses or ports.
#[derive(Clone, Debug)]
pub(super) struct Pool {
    client: Client,
    kind: PoolKind,
}

/// The service that holds a claim.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Owner {
    pub(super) namespace: String,
    pub(super) name: String,
}

/// An allocated value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Claim {
    pub(super) name: String,
    /// `None` if the claim is undecodable or not a Service's. The value is still in use.
    pub(super) owner: Option<Owner>,
    pub(super) revision: Revision,
}

impl Pool {
    pub(super) fn new(client: Client, kind: PoolKind) -> Self {
        Self { client, kind }
    }

    fn prefix(&self) -> &'static str {
        match self.kind {
            PoolKind::Address => "ipaddresses",
            PoolKind::Port => "ranges/servicenodeports",
        }
    }

    fn key(&self, name: &str) -> Result<Key, ApiError> {
        Ok(Key::object(self.prefix(), "", name)?)
    }

    /// Claims `name`. Returns `None` if it is already allocated.
    pub(super) async fn claim(
        &self,
        name: &str,
        owner: &Owner,
    ) -> Result<Option<Revision>, ApiError> {
        let value = encode(&self.object(name, owner));
        match self.client.create(&self.key(name)?, value, 0).await? {
            Cas::Done(revision) => Ok(Some(revision)),
            Cas::Changed(_) => Ok(None),
        }
    }

    pub(super) async fn is_taken(&self, name: &str) -> Result<bool, ApiError> {
        Ok(self.client.get(&self.key(name)?).await?.0.is_some())
    }

    /// Releases a claim made at `revision`. Failures are left to the repair loop.
    pub(super) async fn release(&self, name: &str, revision: Revision) {
        let Ok(key) = self.key(name) else { return };
        if let Err(error) = self.client.delete(&key, revision).await {
            tracing::warn!(%error, name, "cannot release a Service address or port yet");
        }
    }

    /// Releases `name` if `owner` holds it.
    pub(super) async fn release_of(&self, name: &str, owner: &Owner) {
        let Ok(key) = self.key(name) else { return };
        match self.client.get(&key).await {
            Ok((Some(record), _)) => {
                let held = record.object().ok().and_then(|object| owner_of(&object));
                if held.as_ref() == Some(owner) {
                    self.release(name, record.revision).await;
                }
            }
            Ok((None, _)) => {}
            Err(error) => tracing::warn!(%error, name, "cannot read a Service allocation"),
        }
    }

    /// All claims.
    pub(super) async fn claims(&self) -> Result<Vec<Claim>, ApiError> {
        let range = KeyRange::resource(self.prefix(), "")?;
        let mut all = Vec::new();
        let mut pages = Pages::new(&self.client, &range);
        while let Some(page) = pages.next().await? {
            all.extend(page.records.iter().filter_map(|record| {
                let name = range.rest_of(&record.key)?.to_owned();
                let owner = record.object().ok().and_then(|object| owner_of(&object));
                Some(Claim { name, owner, revision: record.revision })
            }));
        }
        Ok(all)
    }

    /// The stored form of a claim, an IPAddress object for addresses.
    fn object(&self, name: &str, owner: &Owner) -> Value {
        let uid = new_uid();
        let parent = json!({
            "resource": "services",
            "namespace": owner.namespace,
            "name": owner.name,
        });
        let metadata = json!({
            "name": name,
            "uid": uid,
            "creationTimestamp": timestamp(),
            "labels": {
                "ipaddress.kubernetes.io/ip-family": Family::of_text(name).name(),
                "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io",
            },
        });
        match self.kind {
            PoolKind::Address => json!({
                "kind": "IPAddress",
                "apiVersion": "networking.k8s.io/v1",
                "metadata": metadata,
                "spec": {"parentRef": parent},
            }),
            PoolKind::Port => json!({
                "metadata": {"name": name, "uid": uid},
                "spec": {"parentRef": parent},
            }),
        }
    }
}

/// The owning Service. An IPAddress may also have another kind of parent.
fn owner_of(object: &Value) -> Option<Owner> {
    let parent = &object["spec"]["parentRef"];
    let text = |field: &str| parent[field].as_str().unwrap_or_default().to_owned();
    let is_service = text("group").is_empty() && text("resource") == "services";
    is_service.then(|| Owner { namespace: text("namespace"), name: text("name") })
}
