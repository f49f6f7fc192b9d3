//! The server's own objects in a new cluster, written in a few transactions.
//!
//! A request for each would take a third of the first start. No admission plugin affects them yet,
//! and a test checks that they equal what creates would store.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use kijabi_kinds::kind::Kind;
use kijabi_model::{codec, managed};
use serde_json::Value;

use crate::backend::storage::{Client, Key, encode};
use crate::base::limits::BOOTSTRAP_WRITES;
use crate::base::system_fields::{empty, fill_metadata, meta, with_write_by};

/// Objects in their stored form, by kind.
#[derive(Debug)]
pub(crate) struct Seed(BTreeMap<&'static str, Vec<(Key, Vec<u8>)>>);

impl Seed {
    /// Objects as `manager` creates them. `None` if one has no valid name.
    pub(crate) fn new(
        manager: &str,
        objects: impl IntoIterator<Item = (&'static Kind, Value)>,
    ) -> Option<Self> {
        let mut by_kind = BTreeMap::<_, Vec<_>>::new();
        for (kind, object) in objects {
            let (namespace, name) = (meta(&object, "namespace"), meta(&object, "name"));
            let key = Key::object(kind.storage_prefix, namespace, name).ok()?;
            let stored = encode(&as_created(kind, object, manager));
            by_kind.entry(kind.kind).or_default().push((key, stored));
        }
        Some(Self(by_kind))
    }

    /// Whether all was written. Another server may be faster, and a store may refuse such transactions.
    pub(crate) async fn write(self, store: &Client) -> bool {
        let batches = self.0.values().flat_map(|objects| objects.chunks(BOOTSTRAP_WRITES));
        let writes: Vec<_> = batches.map(|batch| store.create_all(batch)).collect();
        let written = try_join_all(writes).await;
        let written = written.inspect_err(|error| tracing::debug!(%error, "cannot seed objects"));
        written.is_ok_and(|batches| !batches.contains(&false))
    }
}

/// An object as a create by `manager` stores it, without admission and checks.
fn as_created(kind: &Kind, object: Value, manager: &str) -> Value {
    let mut object = codec::normalized(object, kind.schema_type());
    object["kind"] = kind.kind.into();
    object["apiVersion"] = kind.api_version().into();
    kind.rules().default(&mut object);
    with_write_by(kind, "", manager, |rules, write| {
        managed::track_update(rules, &empty(kind), &mut object, write);
    });
    fill_metadata(&mut object);
    kind.rules().prepare_create(&mut object);
    object
}
