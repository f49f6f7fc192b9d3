//! An object's latest state is stored as a head, which is a full state, and an optional tail, which
//! is a delta against the head.
//!
//! Most changes are small. Writing the full state for each would fill the write buffers, and every
//! flush and compaction would compress it again.

use crate::limits::TAIL_SHARE;
use crate::stored::Head;
use crate::{Error, History, ObjectId, delta};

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
