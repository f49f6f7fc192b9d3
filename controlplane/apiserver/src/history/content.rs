//! Selects the objects and content that the history records, and encrypts them.

use bytes::Bytes;
use kijabi_history::{Author, Content, Error, ObjectId, State};
use kijabi_kinds::catalogue::Catalogue;
use kijabi_kinds::kind::Kind;
use serde_json::Value;
use tokio::runtime::Handle;

use super::origin::Origin;
use crate::backend::storage::{Client, Revision, decode, split_key};
use crate::base::status::ApiError;

pub(super) const NAMESPACES: &str = "namespaces";
const LEASES: &str = "leases";
pub(super) const SECRETS: &str = "secrets";
const NODES: &str = "minions";

/// The object at a key of the store, if its changes are kept.
pub(super) fn id_of(key: &[u8]) -> Option<ObjectId> {
    let (resource, place) = split_key(std::str::from_utf8(key).ok()?)?;
    let (namespace, name) = place.split_once('/').unwrap_or(("", place));
    let id = ObjectId { resource: resource.into(), namespace: namespace.into(), name: name.into() };
    (resource != LEASES && !key.contains(&0)).then_some(id)
}

/// An object's storage key.
pub(crate) fn key_of(ObjectId { resource, namespace, name }: &ObjectId) -> Bytes {
    let slash = if namespace.is_empty() { "" } else { "/" };
    format!("/registry/{resource}/{namespace}{slash}{name}").into()
}

/// Group and plural of an object's resource, and its kind while that is served.
pub(super) fn resource_of<'a>(
    catalogue: &'a Catalogue,
    id: &'a ObjectId,
) -> (&'a str, &'a str, Option<&'a Kind>) {
    let stored = catalogue.kinds().iter().find(|kind| kind.storage_prefix == id.resource);
    match stored.map(|kind| kind.storage()) {
        Some(kind) => (kind.group, kind.plural, Some(kind)),
        None => {
            let (group, plural) = id.resource.split_once('/').unwrap_or(("", &id.resource));
            (group, plural, None)
        }
    }
}

/// The object in a state, if its content was kept and can be read.
pub(super) fn object_of(id: &ObjectId, state: &State) -> Option<Value> {
    decode(&key_of(id), &state.object, Revision(state.revision)).ok()
}

/// The content to record: nothing for a Secret.
pub(super) fn kept<'a>(id: &ObjectId, object: &'a [u8]) -> &'a [u8] {
    if id.resource == SECRETS { &[] } else { object }
}

/// An error for the kinds whose earlier states are not known.
pub(crate) fn refuse_if_not_kept(kind: &Kind) -> Result<(), ApiError> {
    match kind.storage_prefix {
        SECRETS => Err("of Secrets the history keeps only who changed them and when".to_owned()),
        "" if kind.group == "metrics.k8s.io" => Err("the history does not keep metrics".to_owned()),
        "" | LEASES => Err(format!("the history does not keep {}", kind.plural)),
        _ => Ok(()),
    }
    .map_err(ApiError::bad_request)
}

/// Encrypts with the keys that the store's objects are encrypted with.
pub(super) struct AsStored {
    pub(super) client: Client,
    pub(super) runtime: Handle,
}

impl Content for AsStored {
    fn seal(&self, id: &ObjectId, bytes: Vec<u8>) -> Result<Vec<u8>, Error> {
        self.client.seal(|| key_of(id), bytes).map_err(|error| Error::Seal(error.to_string()))
    }

    fn open(&self, id: &ObjectId, bytes: Vec<u8>) -> Option<Vec<u8>> {
        self.runtime.block_on(self.client.open(|| key_of(id), bytes))
    }

    fn is_plain(&self, id: &ObjectId, stored: &[u8]) -> bool {
        self.client.is_plain(|| key_of(id), stored)
    }

    fn is_heartbeat(&self, id: &ObjectId, before: &[u8], after: &[u8]) -> bool {
        id.resource == NODES
            && without_heartbeat(before)
                .is_some_and(|before| Some(before) == without_heartbeat(after))
    }

    fn common_author(&self, earlier: &Author, later: &Author) -> Option<Author> {
        // The merged change belongs to no single action.
        let [earlier, later] = [earlier, later].map(|it| Author {
            time: 0,
            client: Origin { action: "", ..Origin::of(it) }.encode(),
            ..it.clone()
        });
        let is_same = (&earlier.user, &earlier.client, &earlier.subresource)
            == (&later.user, &later.client, &later.subresource);
        is_same.then_some(later)
    }
}

fn without_heartbeat(node: &[u8]) -> Option<Value> {
    let mut node = decode(b"", node, Revision(0)).ok()?;
    node["metadata"]["managedFields"].take();
    let conditions = node.pointer_mut("/status/conditions").and_then(Value::as_array_mut);
    for condition in conditions.into_iter().flatten().filter_map(Value::as_object_mut) {
        condition.remove("lastHeartbeatTime");
    }
    Some(node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_keys_of_objects_have_an_id() {
        for (key, parts) in [
            ("pods/n/a", ["pods", "n", "a"]),
            ("services/specs/n/a", ["services/specs", "n", "a"]),
            ("minions/a", ["minions", "", "a"]),
            ("example.com/widgets/a", ["example.com/widgets", "", "a"]),
            ("example.com/widgets/n/a", ["example.com/widgets", "n", "a"]),
        ] {
            let key = format!("/registry/{key}");
            let id = id_of(key.as_bytes()).unwrap();
            assert_eq!([&id.resource, &id.namespace, &id.name], parts);
            assert_eq!(key_of(&id), key);
        }
        for key in ["leases/n/a", "masterleases/10.0.0.1", "kijabi-history/author", "health"] {
            assert_eq!(id_of(format!("/registry/{key}").as_bytes()), None);
        }
    }
}
