//! Records changes. What is stored depends on the changes alone, so every API server has the same.

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};

use parking_lot::MutexGuard;
use prost::Message;
use rocksdb::DBPinnableSlice;

use crate::database::{item_with_prefix, total_order};
use crate::keys::Key;
use crate::latest::Latest;
use crate::limits::{CHAIN_MAX, GAPS_MAX, OBJECT_BURST_BYTES_MIN, OBJECT_BURSTS, OBJECT_SHARE};
use crate::pending::Pending;
use crate::stored::{Extent, FORMAT, Head, Indexed, Record, Usage};
use crate::{Author, Error, Gap, History, ObjectId, Operation, Position, delta, keys};

/// A new state of an object, or its removal.
#[derive(Clone, Debug, Default)]
pub struct Change<'a> {
    /// The object that changed.
    pub id: ObjectId,
    /// The time and revision of the change.
    pub at: Position,
    /// The requester, if known.
    pub author: Option<&'a Author>,
    /// The new state, empty if the content is not to be kept; `None` for a removal.
    pub object: Option<&'a [u8]>,
    /// If not 0, other changes since this time may have been missed.
    pub missing_since: u64,
}

/// Changes that are written together or not at all.
pub struct Batch<'a> {
    history: &'a History,
    /// Its lock makes this the only writer.
    pub(crate) pending: MutexGuard<'a, Pending>,
    /// Values prefetched from the database.
    prefetched: HashMap<Key, Option<DBPinnableSlice<'a>>>,
    /// Reused for the next head, because it is still in the CPU cache.
    spare_buffer: Cell<Vec<u8>>,
    namespaces: BTreeMap<String, Usage>,
    pub(crate) extent: Option<Extent>,
    /// Objects whose erased records must also be compacted out of the files.
    erased: Vec<ObjectId>,
}

impl History {
    /// Begins a write.
    pub fn batch(&self) -> Batch<'_> {
        let mut pending = self.writer.lock();
        // The previous batch may have been dropped without a commit.
        pending.clear();
        Batch {
            history: self,
            pending,
            prefetched: HashMap::new(),
            spare_buffer: Cell::default(),
            namespaces: BTreeMap::new(),
            extent: None,
            erased: Vec::new(),
        }
    }
}

impl Batch<'_> {
    /// Records an object's initial state. The history must not have begun yet.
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
        let mut record = Record { missing_since: change.missing_since, ..Record::default() };
        if let Some(latest) = self.state(id)? {
            self.record_after(&latest, change, record)?;
            self.spare_buffer.set(latest.into_buffer());
        } else if change.object.is_some() {
            record.set_operation(Operation::Created);
            let (Position { time, revision }, _) = self.add(change, &record, change.author, false);
            self.set_head(id, None, change.object, &Head { time, revision, ..Head::default() })?;
        }
        Ok(())
    }

    fn record_after(
        &mut self,
        latest: &Latest,
        change: &Change<'_>,
        mut record: Record,
    ) -> Result<(), Error> {
        let id = &change.id;
        let (mut head, before) = (latest.head.without_object(), &latest.head.object[..]);
        record.revision_before = head.revision;
        let Some(after) = change.object else {
            record.set_operation(Operation::Deleted);
            record.before = self.difference(id, &[], before)?;
            self.add(change, &record, change.author, false);
            return self.set_head(id, Some(latest), None, &head);
        };
        if head.revision == change.at.revision || !after.is_empty() && after == before {
            // It may have been written to be encrypted with another key.
            return self.set_head(id, Some(latest), Some(after), &head);
        }
        if self.history.content.is_heartbeat(id, before, after) {
            return Ok(());
        }
        let is_over = self.refill(&mut head, change.at.time);
        let merged =
            if is_over { self.merge(change, &mut head, before, &mut record)? } else { None };
        let before = merged.as_deref().unwrap_or(before);
        record.is_relative = head.chain < CHAIN_MAX && !after.is_empty();
        record.before =
            self.difference(id, if record.is_relative { after } else { &[] }, before)?;
        // The record that was merged may have been the one that began a tail.
        let tail = if is_over { None } else { latest.tail_to(after) };
        let begins_tail = tail.is_some() && !latest.has_tail();
        let common = record.author.take();
        let author = if merged.is_none() { change.author } else { common.as_ref() };
        let (Position { time, revision }, bytes) = self.add(change, &record, author, begins_tail);
        let chain = if record.is_relative { head.chain + 1 } else { 0 };
        let head = Head { time, revision, chain, spent: head.spent + bytes, object: Vec::new() };
        let Some(object) = tail else {
            return self.set_head(id, Some(latest), Some(after), &head);
        };
        self.pending.put(&id.tail(), |bytes| head.encode_with(&object, bytes));
        Ok(())
    }

    /// Prefetches the latest states of `ids` in one batched read. They are kept until the next
    /// call.
    pub fn read_ahead<'a>(
        &mut self,
        ids: impl IntoIterator<Item = &'a ObjectId>,
    ) -> Result<(), Error> {
        self.prefetched.clear();
        let ids: Vec<_> = ids.into_iter().collect();
        let exist = self.read(ids.iter().map(|id| id.head()).collect())?;
        let existing = ids.iter().zip(exist).filter(|(_, exists)| *exists);
        self.read(existing.map(|(id, _)| id.tail()).collect()).map(drop)
    }

    /// `None` if the object does not exist.
    fn state(&self, id: &ObjectId) -> Result<Option<Latest>, Error> {
        let head = self.get(&id.head(), |bytes| Head::read(bytes, self.spare_buffer.take()))?;
        let Some(head) = head else { return Ok(None) };
        let tail = self.get(&id.tail(), |bytes| Head::read(bytes, Vec::new()))?;
        self.history.latest(id, head, tail).map(Some)
    }

    /// Writes `state` whole, in place of `latest`; `None` for an object that is gone.
    fn set_head(
        &mut self,
        id: &ObjectId,
        latest: Option<&Latest>,
        state: Option<&[u8]>,
        head: &Head,
    ) -> Result<(), Error> {
        let content = &self.history.content;
        if let Some(state) = state {
            let is_sealed = !state.is_empty() && !content.is_plain(id, state);
            let sealed = is_sealed.then(|| content.seal(id, state.to_vec())).transpose()?;
            let state = sealed.as_deref().unwrap_or(state);
            self.pending.put(&id.head(), |bytes| head.encode_with(state, bytes));
        } else {
            self.pending.delete(&id.head());
        }
        if latest.is_some_and(Latest::has_tail) {
            self.pending.delete(&id.tail());
        }
        Ok(())
    }

    /// Merges an object's tail into its head, so that no earlier state remains there. Returns the
    /// bytes written.
    pub(crate) fn fold(&mut self, id: &ObjectId) -> Result<usize, Error> {
        let Some(latest) = self.state(id)?.filter(Latest::has_tail) else { return Ok(0) };
        let state = &latest.head.object;
        self.set_head(id, Some(&latest), Some(state), &latest.head.without_object())?;
        Ok(state.len())
    }

    fn burst(&self) -> u64 {
        (self.history.settings.budget / OBJECT_SHARE).max(OBJECT_BURST_BYTES_MIN)
    }

    /// Refills the object's token bucket. Returns whether it is still over its limit.
    fn refill(&self, head: &mut Head, time: u64) -> bool {
        let settings = self.history.settings;
        let burst = self.burst();
        // From the epoch, so that fractions add up however often this runs.
        let rate = u128::from(burst * OBJECT_BURSTS);
        let earned = |time: u64| u128::from(time) * rate / u128::from(settings.retention.max(1));
        let earned = earned(time).saturating_sub(earned(head.time));
        head.spent = u128::from(head.spent).saturating_sub(earned) as u64;
        head.spent > burst
    }

    /// Removes the object's latest update, so that `record` covers both. Returns the state before
    /// that update.
    fn merge(
        &mut self,
        Change { id, author, .. }: &Change<'_>,
        head: &mut Head,
        latest: &[u8],
        record: &mut Record,
    ) -> Result<Option<Vec<u8>>, Error> {
        let at = Position { time: head.time, revision: head.revision };
        let last = self.get(&id.record(at), |bytes| Ok(Record::decode(bytes)?))?;
        let Some(last) = last.filter(|last| last.operation() == Operation::Updated) else {
            return Ok(None);
        };
        let both = last.author.as_ref().zip(*author);
        let are_status =
            [last.author.as_ref(), *author].map(|it| it.map(|it| it.subresource == "status"));
        let common = if are_status == [Some(true); 2] {
            Some(Author { subresource: "status".into(), ..Author::default() })
        } else {
            both.and_then(|(earlier, later)| self.history.content.common_author(earlier, later))
        };
        // Edits have a second burst, which writes of the status cannot use up. A third keeps authors
        // apart, which one program's renewals cannot use up.
        let bursts = if common.is_some() { 2 } else { 3 };
        if are_status.contains(&Some(false)) && head.spent <= bursts * self.burst() {
            return Ok(None);
        }
        record.author = common;
        let before = self.history.undo(id, latest, &last)?;
        record.revision_before = last.revision_before;
        record.missing_since = if last.missing_since == 0 { at.time } else { last.missing_since };
        head.chain = if last.is_relative { head.chain.saturating_sub(1) } else { CHAIN_MAX };
        let bytes = size(id, last.encoded_len());
        self.remove(id, at, bytes);
        head.spent = head.spent.saturating_sub(bytes);
        Ok(Some(before))
    }

    /// Removes all records of an object, and leaves one that says so.
    pub fn erase(&mut self, change: &Change<'_>) -> Result<(), Error> {
        self.write()?;
        let (id, prefix) = (&change.id, change.id.prefix());
        let mut cursor = self.history.db.raw_iterator_opt(total_order());
        cursor.seek(&prefix);
        if item_with_prefix(&cursor, &prefix)?.is_none() {
            return Ok(());
        }
        while let Some((rest, value)) = item_with_prefix(&cursor, &prefix)? {
            if let Some(at) = Position::from_bytes(rest) {
                self.remove(id, at, size(id, value.len()));
            }
            cursor.next();
        }
        let operation = Operation::Erased.into();
        self.add(change, &Record { operation, ..Record::default() }, change.author, false);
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

    /// Writes the batch.
    pub fn commit(mut self) -> Result<(), Error> {
        self.write()?;
        self.erased.sort();
        for ids in
            self.erased.chunk_by(|a, b| a.resource == b.resource && a.namespace == b.namespace)
        {
            // Flushing the memtable also retires the WAL that holds the erased records.
            self.history.db.flush()?;
            let (from, to) = (ids.first().map(ObjectId::prefix), ids.last().map(ObjectId::end));
            self.history.db.compact_range(from, to);
        }
        Ok(())
    }

    fn write(&mut self) -> Result<(), Error> {
        self.prefetched.clear();
        for (namespace, usage) in &self.namespaces {
            if *usage == Usage::default() {
                self.pending.delete(&keys::usage(namespace));
            } else {
                self.pending.put(&keys::usage(namespace), |bytes| usage.encode_raw(bytes));
            }
        }
        if let Some(extent) = &self.extent {
            self.pending.put(keys::EXTENT, |bytes| extent.encode_raw(bytes));
        }
        self.history.write(self.pending.take())?;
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

    /// Prefetches keys and returns which of them exist.
    fn read(&mut self, keys: Vec<Key>) -> Result<Vec<bool>, Error> {
        let values = self.history.get_all(&keys)?;
        let found = values.iter().map(Option::is_some).collect();
        self.prefetched.extend(keys.into_iter().zip(values));
        Ok(found)
    }

    /// The value of `key`, with the writes of this batch.
    fn get<T>(
        &self,
        key: &[u8],
        decode: impl FnOnce(&[u8]) -> Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        match self.pending.get(key).or_else(|| self.prefetched.get(key).map(Option::as_deref)) {
            Some(value) => value.map(decode).transpose(),
            None => self.history.db.get_pinned(key)?.as_deref().map(decode).transpose(),
        }
    }

    pub(crate) fn usage(&mut self, namespace: &str) -> &mut Usage {
        if !self.namespaces.contains_key(namespace) {
            let stored = self.history.totals.read().namespaces.get(namespace).copied();
            self.namespaces.insert(namespace.into(), stored.unwrap_or_default());
        }
        self.namespaces.get_mut(namespace).expect("it was inserted")
    }

    fn difference(&self, id: &ObjectId, base: &[u8], state: &[u8]) -> Result<Vec<u8>, Error> {
        if state.is_empty() {
            return Ok(Vec::new());
        }
        self.history.content.seal(id, delta::make(base, state))
    }

    /// Appends a record after all others of its namespace. Returns its position and size.
    fn add(
        &mut self,
        Change { id, at, .. }: &Change<'_>,
        record: &Record,
        author: Option<&Author>,
        begins_tail: bool,
    ) -> (Position, u64) {
        // A restore can lower revisions, so the time must advance to keep the order.
        let is_behind = at.revision <= record.revision_before;
        let time = at.time.max(self.usage(&id.namespace).latest + u64::from(is_behind));
        let at = Position { time, ..*at };
        let bytes = size(id, self.pending.put(&id.record(at), |to| record.encode_with(author, to)));
        self.pending.put(&id.index(at), |to| Indexed { bytes, begins_tail }.encode_raw(to));
        let usage = self.usage(&id.namespace);
        (usage.latest, usage.bytes) = (time, usage.bytes + bytes);
        (at, bytes)
    }

    pub(crate) fn remove(&mut self, id: &ObjectId, at: Position, bytes: u64) {
        let usage = self.usage(&id.namespace);
        usage.bytes = usage.bytes.saturating_sub(bytes);
        self.pending.delete(&id.record(at));
        self.pending.delete(&id.index(at));
    }
}

/// What a record and its entry in the index count against the budget.
fn size(id: &ObjectId, record_bytes: usize) -> u64 {
    const KEY_BYTES: usize = 48;
    (record_bytes + id.resource.len() + id.name.len() + KEY_BYTES) as u64
}
