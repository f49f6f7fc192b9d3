//! Records changes. What is stored depends on the changes alone, so every API server has the same.

use std::collections::{BTreeMap, HashMap};

use parking_lot::MutexGuard;
use prost::Message;
use rocksdb::DBPinnableSlice;

use crate::database::{below, in_order};
use crate::limits::{CHAIN_MAX, GAPS_MAX, OBJECT_BURST_BYTES_MIN, OBJECT_BURSTS, OBJECT_SHARE};
use crate::stored::{Extent, FORMAT, Head, Indexed, Record, Usage};
use crate::{Author, Error, Gap, History, ObjectId, Operation, Position, delta, keys};

/// What a write batch takes for an entry beside its key and value, and some to spare.
const ENTRY_BYTES: usize = 16;

/// A new state of an object, or its removal.
#[derive(Clone, Debug, Default)]
pub struct Change<'a> {
    /// Which object.
    pub id: ObjectId,
    /// When.
    pub at: Position,
    /// Who asked for it, if anybody did.
    pub author: Option<&'a Author>,
    /// The new state, empty if the content is not to be kept; `None` for a removal.
    pub object: Option<&'a [u8]>,
    /// If not 0, other changes since this time may have been missed.
    pub missing_since: u64,
}

/// Changes that are written together or not at all.
pub struct Batch<'a> {
    pub(crate) history: &'a History,
    pending: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// What the database has, as far as it was read ahead.
    pub(crate) known: HashMap<Vec<u8>, Option<DBPinnableSlice<'a>>>,
    namespaces: BTreeMap<String, Usage>,
    extent: Option<Extent>,
    /// Whose erased records must leave the files, too.
    erased: Vec<ObjectId>,
    _writer: MutexGuard<'a, ()>,
}

impl std::fmt::Debug for Batch<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Batch").field(self.history).finish()
    }
}

impl History {
    /// Begins a write.
    pub fn batch(&self) -> Batch<'_> {
        Batch {
            _writer: self.writer.lock(),
            history: self,
            pending: BTreeMap::new(),
            known: HashMap::new(),
            namespaces: BTreeMap::new(),
            extent: None,
            erased: Vec::new(),
        }
    }
}

impl Batch<'_> {
    /// Notes what an object is like when the history begins, which must be empty so far.
    pub fn baseline(&mut self, change: &Change<'_>) -> Result<(), Error> {
        let Position { time, revision } = change.at;
        self.set_head(&change.id, None, change.object, &Head { time, revision, ..Head::default() })
    }

    /// The time and revision of an object's latest change, if the object exists.
    pub fn latest(&self, id: &ObjectId) -> Result<Option<Position>, Error> {
        Ok(self.state(id)?.map(|it| Position { time: it.head.time, revision: it.head.revision }))
    }

    /// Records a change, unless it changes nothing or is a heartbeat.
    pub fn record(&mut self, change: &Change<'_>) -> Result<(), Error> {
        let id = &change.id;
        let mut record = Record {
            author: change.author.map(|author| Author { time: 0, ..author.clone() }),
            missing_since: change.missing_since,
            ..Record::default()
        };
        let Some(latest) = self.state(id)? else {
            if change.object.is_none() {
                return Ok(());
            }
            record.set_operation(Operation::Created);
            let (Position { time, revision }, _) = self.add(id, change.at, &record, false);
            let head = Head { time, revision, ..Head::default() };
            return self.set_head(id, None, change.object, &head);
        };
        let (mut head, before) = (latest.head.without_object(), &latest.head.object[..]);
        record.revision_before = head.revision;
        let Some(after) = change.object else {
            record.set_operation(Operation::Deleted);
            record.before = self.difference(id, &[], before)?;
            self.add(id, change.at, &record, false);
            return self.set_head(id, Some(&latest), None, &head);
        };
        if head.revision == change.at.revision || !after.is_empty() && after == before {
            // It may have been written to be encrypted with another key.
            return self.set_head(id, Some(&latest), Some(after), &head);
        }
        if self.history.content.is_heartbeat(id, before, after) {
            return Ok(());
        }
        let is_over = self.refill(&mut head, change.at.time);
        let merged = if is_over { self.merge(id, &mut head, before, &mut record)? } else { None };
        let before = merged.as_deref().unwrap_or(before);
        record.is_relative = head.chain < CHAIN_MAX && !after.is_empty();
        record.before =
            self.difference(id, if record.is_relative { after } else { &[] }, before)?;
        // The record that was merged may have been the one that began a tail.
        let tail = if is_over { None } else { latest.tail_to(after) };
        let begins_tail = tail.is_some() && !latest.has_tail();
        let (Position { time, revision }, bytes) = self.add(id, change.at, &record, begins_tail);
        let chain = if record.is_relative { head.chain + 1 } else { 0 };
        let head = Head { time, revision, chain, spent: head.spent + bytes, object: Vec::new() };
        let Some(object) = tail else {
            return self.set_head(id, Some(&latest), Some(after), &head);
        };
        self.put(id.tail(), Some(head.encode_with(&object)));
        Ok(())
    }

    /// Gives an object back what time has earned it, and says whether it has still spent too much.
    fn refill(&self, head: &mut Head, time: u64) -> bool {
        let settings = self.history.settings;
        let burst = (settings.budget / OBJECT_SHARE).max(OBJECT_BURST_BYTES_MIN);
        // From the epoch, so that fractions add up however often this runs.
        let rate = u128::from(burst * OBJECT_BURSTS);
        let earned = |time: u64| u128::from(time) * rate / u128::from(settings.retention.max(1));
        let earned = earned(time).saturating_sub(earned(head.time));
        head.spent = u128::from(head.spent).saturating_sub(earned) as u64;
        head.spent > burst
    }

    /// Takes back the object's latest update, so that `record` stands for both. Returns the state
    /// before that update.
    fn merge(
        &mut self,
        id: &ObjectId,
        head: &mut Head,
        latest: &[u8],
        record: &mut Record,
    ) -> Result<Option<Vec<u8>>, Error> {
        let at = Position { time: head.time, revision: head.revision };
        let last = self.get::<Record>(&id.record(at))?;
        let Some(last) = last.filter(|last| last.operation() == Operation::Updated) else {
            return Ok(None);
        };
        let before = self.history.undo(id, latest, &last)?;
        record.revision_before = last.revision_before;
        record.missing_since = if last.missing_since == 0 { at.time } else { last.missing_since };
        record.author = None;
        head.chain = if last.is_relative { head.chain.saturating_sub(1) } else { CHAIN_MAX };
        let bytes = size(id, &last);
        self.remove(id, at, bytes);
        head.spent = head.spent.saturating_sub(bytes);
        Ok(Some(before))
    }

    /// Removes all records of an object, and leaves one that says so.
    pub fn erase(&mut self, change: &Change<'_>) -> Result<(), Error> {
        self.write()?;
        let (id, prefix) = (&change.id, change.id.prefix());
        let mut cursor = self.history.db.raw_iterator_opt(in_order());
        cursor.seek(&prefix);
        if below(&cursor, &prefix)?.is_none() {
            return Ok(());
        }
        while let Some((rest, value)) = below(&cursor, &prefix)? {
            if let Some(at) = Position::of_bytes(rest) {
                self.remove(id, at, size(id, &Record::decode(value)?));
            }
            cursor.next();
        }
        let author = change.author.map(|author| Author { time: 0, ..author.clone() });
        let operation = Operation::Erased.into();
        self.add(id, change.at, &Record { operation, author, ..Record::default() }, false);
        self.erased.push(id.clone());
        self.fold(id).map(drop)
    }

    /// Notes that everything up to `at` is recorded. The first call begins the history at `begins`.
    pub fn advance(&mut self, at: Position, begins: u64, gap: Option<Gap>) {
        let stored = self.extent.take().or_else(|| self.history.totals.read().extent.clone());
        let mut extent = stored.unwrap_or(Extent { begins, ..Extent::default() });
        (extent.format, extent.time, extent.revision) = (FORMAT, at.time, at.revision);
        extent.gaps.extend(gap);
        if extent.gaps.len() > GAPS_MAX {
            let oldest = extent.gaps.remove(0);
            extent.gaps[0].from = oldest.from;
        }
        self.extent = Some(extent);
    }

    /// Writes it all.
    pub fn commit(mut self) -> Result<(), Error> {
        self.write()?;
        for id in &self.erased {
            // This also writes the memory table out, which ends the log that has them.
            self.history.db.flush()?;
            self.history.db.compact_range(Some(id.prefix()), Some(id.end()));
        }
        Ok(())
    }

    fn write(&mut self) -> Result<(), Error> {
        let room = |(key, value): (&Vec<u8>, &Option<Vec<u8>>)| {
            key.len() + value.as_ref().map_or(0, Vec::len) + ENTRY_BYTES
        };
        self.known.clear();
        let mut batch =
            rocksdb::WriteBatch::with_capacity_bytes(self.pending.iter().map(room).sum());
        for (key, value) in std::mem::take(&mut self.pending) {
            match value {
                Some(value) => batch.put(key, value),
                None => batch.delete(key),
            }
        }
        for (namespace, usage) in &self.namespaces {
            if *usage == Usage::default() {
                batch.delete(keys::usage(namespace));
            } else {
                batch.put(keys::usage(namespace), usage.encode_to_vec());
            }
        }
        if let Some(extent) = &self.extent {
            batch.put(keys::EXTENT, extent.encode_to_vec());
        }
        self.history.write(batch)?;
        let mut totals = self.history.totals.write();
        for (namespace, usage) in std::mem::take(&mut self.namespaces) {
            let before = if usage == Usage::default() {
                totals.namespaces.remove(&namespace)
            } else {
                totals.namespaces.insert(namespace, usage)
            };
            totals.bytes = totals.bytes + usage.bytes - before.map_or(0, |before| before.bytes);
        }
        totals.extent = self.extent.take().or(totals.extent.take());
        Ok(())
    }

    /// Reads keys ahead, and says which are there.
    pub(crate) fn read(&mut self, keys: Vec<Vec<u8>>) -> Result<Vec<bool>, Error> {
        let values = self.history.get_all(&keys)?;
        let found = values.iter().map(Option::is_some).collect();
        self.known.extend(keys.into_iter().zip(values));
        Ok(found)
    }

    /// `None` removes the key.
    pub(crate) fn put(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        self.pending.insert(key, value);
    }

    pub(crate) fn get<T: Message + Default>(&self, key: &[u8]) -> Result<Option<T>, Error> {
        let pending = self.pending.get(key).map(Option::as_deref);
        let decoded = match pending.or_else(|| self.known.get(key).map(Option::as_deref)) {
            Some(value) => value.map(T::decode),
            None => self.history.db.get_pinned(key)?.as_deref().map(T::decode),
        };
        Ok(decoded.transpose()?)
    }

    pub(crate) fn usage(&mut self, namespace: &str) -> &mut Usage {
        let stored = || self.history.totals.read().namespaces.get(namespace).copied();
        self.namespaces.entry(namespace.into()).or_insert_with(|| stored().unwrap_or_default())
    }

    fn difference(&self, id: &ObjectId, base: &[u8], state: &[u8]) -> Result<Vec<u8>, Error> {
        if state.is_empty() {
            return Ok(Vec::new());
        }
        self.history.content.seal(id, delta::make(base, state))
    }

    /// Adds a record after all of its namespace; returns where, and its size.
    fn add(
        &mut self,
        id: &ObjectId,
        at: Position,
        record: &Record,
        begins_tail: bool,
    ) -> (Position, u64) {
        let (bytes, usage) = (size(id, record), self.usage(&id.namespace));
        // After a restore, revisions may have gone back; then the time must go on.
        let is_behind = at.revision <= record.revision_before;
        usage.latest = at.time.max(usage.latest + u64::from(is_behind));
        usage.bytes += bytes;
        let at = Position { time: usage.latest, ..at };
        self.pending.insert(id.record(at), Some(record.encode_to_vec()));
        self.pending.insert(id.index(at), Some(Indexed { bytes, begins_tail }.encode_to_vec()));
        (at, bytes)
    }

    pub(crate) fn remove(&mut self, id: &ObjectId, at: Position, bytes: u64) {
        let usage = self.usage(&id.namespace);
        usage.bytes = usage.bytes.saturating_sub(bytes);
        self.pending.insert(id.record(at), None);
        self.pending.insert(id.index(at), None);
    }
}

/// What a record and its entry in the index count against the budget.
fn size(id: &ObjectId, record: &Record) -> u64 {
    const KEY_BYTES: usize = 48;
    (record.encoded_len() + id.resource.len() + id.name.len() + KEY_BYTES) as u64
}
