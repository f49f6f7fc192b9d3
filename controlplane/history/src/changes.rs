//! Lists of changes, newest first: of one object, or merged from the indexes of namespaces.

use std::collections::BinaryHeap;

use prost::Message as _;

use crate::database::{Cursor, item_with_prefix, total_order};
use crate::limits::{ANSWER_BYTES_MAX, SCANNED_CHANGES_MAX};
use crate::stored::Record;
use crate::{Author, Error, History, ObjectId, Operation, Position, State, keys};

/// Selects changes.
#[derive(Clone, Debug, Default)]
pub struct Query {
    /// Only the changes of this object.
    pub object: Option<ObjectId>,
    /// Otherwise those of this namespace, or of all.
    pub namespace: Option<String>,
    /// From this time on.
    pub since: u64,
    /// Before this position.
    pub before: Position,
    /// The page size. Changes at one position stay together, so a page may be larger.
    pub limit: usize,
    /// Whether the states before and after are wanted.
    pub with_states: bool,
}

/// One change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The object that changed.
    pub id: ObjectId,
    /// The time and revision of the change.
    pub at: Position,
    /// The kind of change.
    pub operation: Operation,
    /// The requester, if known.
    pub author: Option<Author>,
    /// If not 0, it stands for all changes since this time.
    pub missing_since: u64,
    /// The object before.
    pub before: Option<State>,
    /// The object after.
    pub after: Option<State>,
}

/// A page of changes.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    /// Newest first.
    pub found: Vec<Found>,
    /// The next page's `before`, if there may be more.
    pub next: Option<Position>,
}

/// A change that may be next, and the key that names it.
type Candidate = (Position, ObjectId, Vec<u8>);

impl History {
    /// The changes that `query` asks for, of the objects for which `is_wanted` holds.
    pub fn changes(
        &self,
        query: &Query,
        is_wanted: &mut dyn FnMut(&ObjectId) -> bool,
    ) -> Result<Changes, Error> {
        self.changes_where(query, is_wanted, &|_| true)
    }

    /// Like `changes`, also filtered by `holds`, which sees each change without its states.
    pub fn changes_where(
        &self,
        query: &Query,
        is_wanted: &mut dyn FnMut(&ObjectId) -> bool,
        holds: &dyn Fn(&Found) -> bool,
    ) -> Result<Changes, Error> {
        let snapshot = self.db.snapshot();
        let [mut index, mut objects] = [(); 2].map(|()| snapshot.raw_iterator_opt(total_order()));
        let starts = match (&query.object, &query.namespace) {
            (Some(id), _) => vec![(id.namespace.clone(), id.prefix().to_vec())],
            (None, Some(namespace)) => vec![(namespace.clone(), keys::index(namespace))],
            (None, None) => {
                let totals = self.totals.read();
                totals.namespaces.keys().map(|name| (name.clone(), keys::index(name))).collect()
            }
        };
        let mut heap = BinaryHeap::new();
        for (namespace, prefix) in starts {
            let bound = [&prefix[..], &query.before.bytes()].concat();
            heap.extend(previous(&mut index, query, &namespace, &bound)?);
        }
        let (mut page, mut last) = (Changes::default(), None);
        let (mut scanned, mut bytes) = (0, 0);
        while let Some((at, id, key)) = heap.pop() {
            let is_full = page.found.len() >= query.limit
                || scanned >= SCANNED_CHANGES_MAX
                || bytes >= ANSWER_BYTES_MAX;
            if is_full && last != Some(at) {
                page.next = last;
                break;
            }
            (scanned, last) = (scanned + 1, Some(at));
            heap.extend(previous(&mut index, query, &id.namespace, &key)?);
            if is_wanted(&id) {
                let mut found = self.read(&mut objects, id, at, false)?;
                if !holds(&found) {
                    continue;
                }
                if query.with_states {
                    found = self.read(&mut objects, found.id, at, true)?;
                }
                let states = [&found.before, &found.after].into_iter().flatten();
                bytes += states.map(|state| state.object.len()).sum::<usize>();
                page.found.push(found);
            }
        }
        Ok(page)
    }

    pub(crate) fn read(
        &self,
        cursor: &mut Cursor<'_>,
        id: ObjectId,
        at: Position,
        with_states: bool,
    ) -> Result<Found, Error> {
        let key = id.record(at);
        cursor.seek(&key);
        let missing = || Error::Damaged("the index names a change that is not there".into());
        let record = Record::decode(item_with_prefix(cursor, &key)?.ok_or_else(missing)?.1)?;
        let (operation, mut before, mut after) = (record.operation(), None, None);
        if with_states && matches!(operation, Operation::Created | Operation::Updated) {
            cursor.next();
            after = self.state_before(&id, cursor)?.0;
        }
        if with_states && matches!(operation, Operation::Updated | Operation::Deleted) {
            let base = after.as_ref().map_or(&[][..], |after| &after.object);
            let object = self.undo(&id, base, &record)?;
            before = Some(State { revision: record.revision_before, object });
        }
        let Record { author, missing_since, .. } = record;
        Ok(Found { id, at, operation, author, missing_since, before, after })
    }
}

/// The change before the key `bound`, of the query's object or else of `namespace`.
pub(crate) fn previous(
    cursor: &mut Cursor<'_>,
    query: &Query,
    namespace: &str,
    bound: &[u8],
) -> Result<Option<Candidate>, Error> {
    if cursor.key() != Some(bound) {
        cursor.seek_for_prev(bound);
    }
    if cursor.key() == Some(bound) {
        cursor.prev();
    }
    let prefix =
        query.object.as_ref().map_or_else(|| keys::index(namespace), |id| id.prefix().to_vec());
    let Some((rest, _)) = item_with_prefix(cursor, &prefix)? else { return Ok(None) };
    let (id, at) = match &query.object {
        Some(id) => (id.clone(), Position::from_bytes(rest).unwrap_or_default()),
        None => ObjectId::from_index(namespace, rest)?,
    };
    Ok((at.time >= query.since).then(|| (at, id, [&prefix[..], rest].concat())))
}
