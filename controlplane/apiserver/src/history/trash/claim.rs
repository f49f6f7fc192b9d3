//! Keeps a claim with its trashed volume, so that it can come back when the history has lost it.
//!
//! It is one more field of the kept volume. One that an earlier release kept may lack it.

use kijabi_history::{Found, ObjectId, Query};
use serde_json::{Value, json};

use super::{CLAIMS, field};
use crate::history::HistoryReader;
use crate::history::content::object_of;
use crate::history::visibility::{NEVER, newest};

const FIELD: &str = "claim";

/// The volume with its claim as that was before its deletion, if the history has it.
pub(super) async fn added_to(mut volume: Value, reader: Option<&HistoryReader>) -> Value {
    if let Some(reader) = reader
        && let Some(claim) = recorded(reader, &volume["spec"]["claimRef"]).await
    {
        volume[FIELD] = claim;
    }
    volume
}

async fn recorded(reader: &HistoryReader, reference: &Value) -> Option<Value> {
    let [namespace, name, uid] =
        ["namespace", "name", "uid"].map(|it| field(reference, it).to_owned());
    let id = ObjectId { resource: CLAIMS.into(), namespace, name };
    let query = Query { object: Some(id), with_states: true, ..Query::default() };
    let intact = move |change: &Found| {
        let claim = object_of(&change.id, change.before.as_ref()?)?;
        let meta = &claim["metadata"];
        (field(meta, "uid") == uid && meta["deletionTimestamp"].is_null()).then_some(claim)
    };
    let view = reader.read().await.ok()?;
    let found = view.with(move |history| {
        let change = newest(history, query, NEVER, &|it| intact(it).is_some())?;
        Ok(change.as_ref().and_then(intact))
    });
    found.await.ok()?
}

/// The claim of a kept volume. If it has none, one that fits the volume.
pub(super) fn of(volume: &Value) -> Value {
    let (spec, reference) = (&volume["spec"], &volume["spec"]["claimRef"]);
    volume.get(FIELD).cloned().unwrap_or_else(|| {
        json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {
                "name": reference["name"], "namespace": reference["namespace"], "uid": reference["uid"],
                "creationTimestamp": volume["metadata"]["creationTimestamp"],
            },
            "spec": {
                "accessModes": spec["accessModes"], "resources": {"requests": spec["capacity"]},
                "storageClassName": field(spec, "storageClassName"), "volumeMode": spec["volumeMode"],
                "volumeName": volume["metadata"]["name"],
            },
        })
    })
}
