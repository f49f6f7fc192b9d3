//! The policy of a new cluster, written in a few transactions.
//!
//! A request for each of its objects would be a third of a server's first start. Admission has nothing
//! to say to them yet, and a test holds that they are what a create would have stored.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use kijabi_meta::catalogue;
use serde_json::Value;

use crate::authz::defaults::GROUP;
use crate::handler::{as_created, meta};
use crate::limits::BOOTSTRAP_WRITES;
use crate::loopback::PROGRAM;
use crate::storage::{Client, Key, encode};

/// Objects in their stored form, by kind.
#[derive(Debug)]
pub(super) struct Seed(BTreeMap<&'static str, Vec<(Key, Vec<u8>)>>);

impl Seed {
    /// `None` if one of the objects is no role or binding with a valid name.
    pub(super) fn new(objects: Vec<Value>) -> Option<Self> {
        let mut by_kind = BTreeMap::<_, Vec<_>>::new();
        for object in objects {
            let kind = catalogue::by_kind(GROUP, "v1", object["kind"].as_str()?)?;
            let (namespace, name) = (meta(&object, "namespace"), meta(&object, "name"));
            let key = Key::object(kind.storage_prefix, namespace, name).ok()?;
            let stored = encode(&as_created(kind, object, PROGRAM));
            by_kind.entry(kind.kind).or_default().push((key, stored));
        }
        Some(Self(by_kind))
    }

    /// Whether all was written. Another server may be faster, and a store may refuse such transactions.
    pub(super) async fn write(self, store: &Client) -> bool {
        let batches = self.0.values().flat_map(|objects| objects.chunks(BOOTSTRAP_WRITES));
        let writes: Vec<_> = batches.map(|batch| store.create_all(batch)).collect();
        let written = try_join_all(writes).await;
        let written =
            written.inspect_err(|error| tracing::debug!(%error, "cannot seed the policy"));
        written.is_ok_and(|batches| !batches.contains(&false))
    }
}
