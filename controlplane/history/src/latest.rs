//! An object's latest state is stored as a head, which is a full state, and an optional tail, which
//! is a delta against the head.
//!
//! Most changes are small. Writing the full state for each would fill the write buffers, and every
//! flush and compaction would compress it again.

use crate::limits::TAIL_SHARE;
use crate::stored::Head;
use crate::{Batch, Error, History, ObjectId, delta};

/// An object's latest recorded state.
#[derive(Debug)]
pub(crate) struct Latest {
    /// With the state itself, unsealed; that is empty if it is not known.
    pub(crate) head: Head,
    /// The stored head's earlier state, if there is a tail.
    base: Option<Vec<u8>>,
    /// Encrypted objects get no tail, because the head would outlive its key.
    is_plain: bool,
}

impl Latest {
    pub(crate) fn has_tail(&self) -> bool {
        self.base.is_some()
    }

    /// The buffer that its head was read into.
    pub(crate) fn into_buffer(self) -> Vec<u8> {
        self.base.unwrap_or(self.head.object)
    }

    /// The tail that leads to `state`, unless the whole state is to be written.
    pub(crate) fn tail_to(&self, state: &[u8]) -> Option<Vec<u8>> {
        let base = self.base.as_ref().unwrap_or(&self.head.object);
        let tail = self.is_plain.then(|| delta::make(base, state))?;
        (tail.len() < state.len() / TAIL_SHARE).then_some(tail)
    }
}

impl History {
    /// Decrypts a stored head or applies its tail.
    pub(crate) fn latest(
        &self,
        id: &ObjectId,
        mut head: Head,
        tail: Option<Head>,
    ) -> Result<Latest, Error> {
        let is_plain = self.content.is_plain(id, &head.object);
        if let Some(mut tail) = tail {
            tail.object = delta::apply(&head.object, &tail.object)?;
            return Ok(Latest { head: tail, base: Some(head.object), is_plain });
        }
        if !is_plain {
            head.object = self.content.open(id, head.object).unwrap_or_default();
        }
        Ok(Latest { head, base: None, is_plain })
    }
}

impl Batch<'_> {
    /// Prefetches the latest states of `ids` in one batched read. They are kept until the next
    /// call.
    pub fn read_ahead<'a>(
        &mut self,
        ids: impl IntoIterator<Item = &'a ObjectId>,
    ) -> Result<(), Error> {
        self.known.clear();
        let ids: Vec<_> = ids.into_iter().collect();
        let exist = self.read(ids.iter().map(|id| id.head()).collect())?;
        let existing = ids.iter().zip(exist).filter(|(_, exists)| *exists);
        self.read(existing.map(|(id, _)| id.tail()).collect()).map(drop)
    }

    /// `None` if the object does not exist.
    pub(crate) fn state(&self, id: &ObjectId) -> Result<Option<Latest>, Error> {
        let head = self.get(&id.head(), |bytes| Head::read(bytes, self.spare.take()))?;
        let Some(head) = head else { return Ok(None) };
        let tail = self.get(&id.tail(), |bytes| Head::read(bytes, Vec::new()))?;
        self.history.latest(id, head, tail).map(Some)
    }

    /// Writes `state` whole, in place of `latest`; `None` for an object that is gone.
    pub(crate) fn set_head(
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
}
