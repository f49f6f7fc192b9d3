//! Erases the past of an object and of its dependents, which hold copies of its fields.
//!
//! Each object gets a key in the store that every recorder finds, by its watch or by a relist, for as
//! long as it matters. Dependents go before their owners, so a request that is cut off can be repeated.

use std::collections::{BTreeSet, HashSet};

use futures::future::try_join_all;
use kijabi_history::{Error, History, Known, ObjectId, Operation};
use kijabi_kinds::catalogue::Catalogue;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::content::{NAMESPACES, object_of, resource_of};
use super::recorder::ERASED;
use super::{HistoryReader, key_of};
use crate::backend::storage::{Cas, Key, Revision};
use crate::base::limits::HISTORY_ERASURES_AT_ONCE;
use crate::base::status::ApiError;

/// Group, kind and name. It has no UID, because the past of a name is erased as a whole.
type Reference = [String; 3];

/// An object whose past may be erased.
pub(super) struct Candidate {
    pub(super) id: ObjectId,
    pub(super) exists: bool,
    pub(super) has_past: bool,
    reference: Reference,
    /// Its first and last owners; of an Event, its subject.
    owners: BTreeSet<Reference>,
}

impl Candidate {
    fn of(catalogue: &Catalogue, known: &Known) -> Self {
        let (group, _, kind) = resource_of(catalogue, &known.id);
        let mut kind = kind.map(|kind| kind.kind.to_owned());
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let changes = known.oldest.iter().chain(&known.newest);
        let states = changes.filter_map(|it| it.before.as_ref().or(it.after.as_ref()));
        let mut owners = BTreeSet::new();
        for object in states.chain(&known.current).filter_map(|it| object_of(&known.id, it)) {
            kind.get_or_insert_with(|| text(&object["kind"]));
            let subject = object.get("involvedObject").filter(|_| known.id.resource == "events");
            let listed = object["metadata"]["ownerReferences"].as_array();
            for owner in listed.into_iter().flatten().chain(subject) {
                let version = owner["apiVersion"].as_str().unwrap_or_default();
                let group = version.split_once('/').map_or("", |(group, _)| group);
                owners.insert([group.to_owned(), text(&owner["kind"]), text(&owner["name"])]);
            }
        }
        Self {
            id: known.id.clone(),
            exists: known.current.is_some(),
            has_past: known.newest.as_ref().is_some_and(|it| it.operation != Operation::Erased),
            reference: [group.to_owned(), kind.unwrap_or_default(), known.id.name.clone()],
            owners,
        }
    }
}

/// The object, then its dependents level by level; nothing if the history does not know it. Objects
/// that were gone before `since` count as unknown.
pub(super) fn select(
    history: &History,
    catalogue: &Catalogue,
    id: &ObjectId,
    with_dependents: bool,
    since: u64,
) -> Result<Vec<Vec<Candidate>>, Error> {
    let list = |namespace: Option<&str>, is_root: bool| {
        let mut found = Vec::new();
        history.visit_known(namespace, &|other| (other == id) == is_root, &mut |known| {
            let is_recent = known.newest.as_ref().is_some_and(|it| it.at.time >= since);
            if is_recent || known.current.is_some() {
                found.push(Candidate::of(catalogue, &known));
            }
        })?;
        Ok::<_, Error>(found)
    };
    let (mut level, mut levels) = (list(Some(id.namespace.as_str()), true)?, Vec::new());
    let mut rest = Vec::new();
    if with_dependents && id.resource == NAMESPACES {
        let both = [level, list(Some(id.name.as_str()), false)?];
        return Ok(both.into_iter().filter(|level| !level.is_empty()).collect());
    }
    if with_dependents && !level.is_empty() {
        rest = list(Some(id.namespace.as_str()).filter(|name| !name.is_empty()), false)?;
    }
    while !level.is_empty() {
        let above: HashSet<_> = level.iter().map(|it| (&*it.id.namespace, &it.reference)).collect();
        let (next, others): (Vec<_>, Vec<_>) = rest.into_iter().partition(|it: &Candidate| {
            it.owners.iter().any(|owner| {
                above.contains(&(&*it.id.namespace, owner)) || above.contains(&("", owner))
            })
        });
        drop(above);
        rest = others;
        levels.push(std::mem::replace(&mut level, next));
    }
    Ok(levels)
}

/// Erases what [`select`] found, and waits for this server's recorder.
pub(super) async fn run(reader: &HistoryReader, levels: &[Vec<Candidate>]) -> Result<(), ApiError> {
    for (depth, level) in levels.iter().enumerate().rev() {
        // Another server's history may begin earlier, and have a past of the named object.
        let due = level.iter().filter(|it| it.has_past || depth == 0);
        let due: Vec<_> = due.map(|it| it.id.clone()).collect();
        mark_all(reader, &due).await?;
    }
    reader.read().await.map(drop)
}

pub(super) async fn mark_all(reader: &HistoryReader, ids: &[ObjectId]) -> Result<(), ApiError> {
    if ids.is_empty() {
        return Ok(());
    }
    let seconds = reader.config.retention.as_secs().min(1 << 32) as i64 + 1;
    let lease = reader.client.grant_lease(seconds).await?;
    for part in ids.chunks(HISTORY_ERASURES_AT_ONCE) {
        let writes: Vec<_> = part.iter().map(|id| mark(reader, id, lease)).collect();
        try_join_all(writes).await?;
    }
    Ok(())
}

async fn mark(reader: &HistoryReader, id: &ObjectId, lease: i64) -> Result<(), ApiError> {
    let (client, object) = (&reader.client, key_of(id));
    let key = Key::object(ERASED, "", &base16ct::lower::encode_string(&Sha256::digest(&object)))?;
    let mut expected = Revision(0);
    while let Cas::Changed(there) = client.replace(&key, expected, object.to_vec(), lease).await? {
        expected = there.map_or(Revision(0), |there| there.revision);
    }
    Ok(())
}
