//! Reconstructs past states by applying deltas backwards from the next full state.

use prost::Message as _;

use crate::database::{Cursor, item_with_prefix, total_order};
use crate::stored::{Head, Record};
use crate::{Error, History, ObjectId, Operation, Position, delta, keys};

/// An object at some time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State {
    /// The revision that wrote this state.
    pub revision: i64,
    /// Empty if the content was not kept, or its encryption key is gone.
    pub object: Vec<u8>,
}

/// An object of a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Past {
    /// The object's identity.
    pub id: ObjectId,
    /// Its state at the requested time.
    pub state: State,
    /// Whether changes around that time are missing, so that this may be an earlier state.
    pub is_uncertain: bool,
}

impl History {
    /// The objects at `time` whose ids begin with `parts` (resource, namespace, name), in order, from
    /// the one after `after`, until `visit` returns false.
    pub fn visit_at(
        &self,
        parts: &[&str],
        after: Option<&ObjectId>,
        time: u64,
        visit: &mut dyn FnMut(Past) -> bool,
    ) -> Result<(), Error> {
        let (prefix, mut cursor) = (keys::objects(parts), self.db.raw_iterator_opt(total_order()));
        cursor.seek(after.map(ObjectId::end).as_deref().unwrap_or_default().max(&prefix));
        while let Some(key) = cursor.key().filter(|key| key.starts_with(&prefix)) {
            let (id, first) = ObjectId::from_key(key)?;
            if first.is_some_and(|first| first.time <= time) {
                cursor.seek(id.record(Position { time: time + 1, revision: 0 }));
            }
            let (state, missing_since) = self.state_before(&id, &mut cursor)?;
            let end = id.end();
            let is_uncertain = (1..=time).contains(&missing_since);
            if state.is_some_and(|state| !visit(Past { id, state, is_uncertain })) {
                break;
            }
            if cursor.key().is_some_and(|key| *key < *end) {
                cursor.seek(end);
            }
        }
        Ok(cursor.status()?)
    }

    /// The objects that exist now, for which `is_wanted` holds.
    pub fn existing(&self, is_wanted: &dyn Fn(&ObjectId) -> bool) -> Result<Vec<ObjectId>, Error> {
        let (mut found, mut cursor) = (Vec::new(), self.db.raw_iterator_opt(total_order()));
        cursor.seek(keys::OBJECTS);
        while let Some(key) = cursor.key().filter(|key| key.starts_with(keys::OBJECTS)) {
            let (id, record) = ObjectId::from_key(key)?;
            if record.is_some() {
                cursor.seek(id.head());
                continue;
            }
            tail_after(&id, &mut cursor)?;
            found.extend(Some(id).filter(is_wanted));
        }
        cursor.status()?;
        Ok(found)
    }

    /// The state before the record that the cursor is at, or the latest if it is past all records; and
    /// that record's `missing_since`.
    pub(crate) fn state_before(
        &self,
        id: &ObjectId,
        cursor: &mut Cursor<'_>,
    ) -> Result<(Option<State>, u64), Error> {
        let (prefix, mut chain, mut state) = (id.prefix(), Vec::<Record>::new(), None);
        while let Some((rest, value)) = item_with_prefix(cursor, &prefix)? {
            if Position::from_bytes(rest).is_none() {
                let (head, tail) = (Head::read(value, Vec::new())?, tail_after(id, cursor)?);
                let Head { revision, object, .. } = self.latest(id, head, tail)?.head;
                state = Some(State { revision, object });
                break;
            }
            let record = Record::decode(value)?;
            let is_relative = record.is_relative;
            chain.push(record);
            if !is_relative {
                break;
            }
            cursor.next();
        }
        for record in chain.iter().rev() {
            let after = state.map(|state: State| state.object).unwrap_or_default();
            state = match record.operation() {
                Operation::Created | Operation::Erased => None,
                Operation::Updated | Operation::Deleted => Some(State {
                    revision: record.revision_before,
                    object: self.undo(id, &after, record)?,
                }),
            };
        }
        Ok((state, chain.first().map_or(0, |record| record.missing_since)))
    }

    /// The content before `record`, from that after it; empty if it is not known.
    pub(crate) fn undo(
        &self,
        id: &ObjectId,
        after: &[u8],
        record: &Record,
    ) -> Result<Vec<u8>, Error> {
        if record.before.is_empty() || record.is_relative && after.is_empty() {
            return Ok(Vec::new());
        }
        let base = if record.is_relative { after } else { &[] };
        let difference = self.content.open(id, record.before.clone());
        difference.map_or(Ok(Vec::new()), |difference| delta::apply(base, &difference))
    }
}

/// Moves from an object's head to the next object, and returns the tail between.
fn tail_after(id: &ObjectId, cursor: &mut Cursor<'_>) -> Result<Option<Head>, Error> {
    cursor.next();
    let Some((_, value)) = item_with_prefix(cursor, &id.tail())? else { return Ok(None) };
    let tail = Head::read(value, Vec::new())?;
    cursor.next();
    Ok(Some(tail))
}
