//! A part of a watch stream's body, which refers to large keys and values instead of copying them.
//!
//! HTTP/2 holds a frame until the client has read it, so a copy would last as long for each watcher.

use std::collections::VecDeque;

use bytes::Bytes;

/// Shorter fields are copied, which costs less than the two frames that sharing adds.
pub(super) const SHARED_BYTES_MIN: usize = 16 << 10;

/// Encoded bytes, with shared fields in between.
#[derive(Debug, Default)]
pub(crate) struct Chunk {
    /// Append to this what is not shared.
    pub(crate) buffer: Vec<u8>,
    /// Each with its position in `buffer`.
    shared: Vec<(usize, Bytes)>,
    shared_bytes: usize,
}

impl Chunk {
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        Self { buffer: Vec::with_capacity(bytes), ..Self::default() }
    }

    /// Its length on the wire.
    pub(crate) fn wire_bytes(&self) -> usize {
        self.buffer.len() + self.shared_bytes
    }

    /// Appends a field's content, by reference if it is large.
    pub(super) fn append(&mut self, field: &Bytes) {
        if field.len() < SHARED_BYTES_MIN {
            return self.buffer.extend_from_slice(field);
        }
        self.shared_bytes += field.len();
        self.shared.push((self.buffer.len(), field.clone()));
    }

    /// Returns the first frame, and adds any further ones to `rest`.
    pub(crate) fn into_frames(mut self, rest: &mut VecDeque<Bytes>) -> Bytes {
        let Some(&(first, _)) = self.shared.first() else { return self.buffer.into() };
        // Its capacity allowed for the shared fields.
        self.buffer.shrink_to_fit();
        let (buffer, mut start) = (Bytes::from(self.buffer), first);
        for (position, field) in self.shared {
            rest.extend((start < position).then(|| buffer.slice(start..position)));
            rest.push_back(field);
            start = position;
        }
        rest.extend((start < buffer.len()).then(|| buffer.slice(start..)));
        buffer.slice(..first)
    }

    /// All its bytes.
    #[cfg(test)]
    pub(crate) fn into_vec(self) -> Vec<u8> {
        let mut rest = VecDeque::new();
        let first = self.into_frames(&mut rest);
        std::iter::once(first).chain(rest).flatten().collect()
    }
}
