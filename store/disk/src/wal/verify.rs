//! Scrubs an open WAL. Segments are read as a restart would read them: reopened by path, in full,
//! bypassing the entry cache.

use std::ops::ControlFlow;

use bytes::{Bytes, BytesMut};

use super::frame::{self, FRAME_HEADER_BYTES, Record};
use super::segment::{PREAMBLE_BYTES, Segment};
use super::{Wal, WalError};

/// Read size, unless a frame is larger.
const CHUNK_BYTES: usize = 1 << 20;

type Progress<'a> = &'a mut dyn FnMut(usize) -> ControlFlow<()>;

impl Wal {
    /// Verifies the durable part of the segments that a purge up to `discarded` would leave.
    /// Reports the bytes read to `progress`.
    pub fn verify(&self, discarded: Option<u64>, progress: Progress<'_>) -> Result<(), WalError> {
        let list = || self.0.writer.lock().durable_segments(discarded);
        for (segment, end) in list() {
            match self.verify_segment(&segment, end, progress) {
                Ok(ControlFlow::Break(())) => break,
                Err(error) if list().iter().any(|it| it.0.sequence == segment.sequence) => {
                    return Err(error);
                }
                // Intact, or purged concurrently.
                _ => {}
            }
        }
        Ok(())
    }

    /// `end` is `None` for a sealed segment.
    fn verify_segment(
        &self,
        segment: &Segment,
        end: Option<u64>,
        progress: Progress<'_>,
    ) -> Result<ControlFlow<()>, WalError> {
        let (path, salt, frame_max) =
            (&segment.path, Some(segment.salt), self.0.shared.options.frame_bytes_max);
        let failed = |error| WalError::io(path, error);
        let file = self.0.shared.vfs.open(path, false).map_err(failed)?;
        let size = file.size().map_err(failed)?.min(end.unwrap_or(u64::MAX));
        let read = |at: u64, length: usize| -> Result<Bytes, WalError> {
            let mut bytes = BytesMut::zeroed(length.min(size.saturating_sub(at) as usize));
            file.read_at(at, &mut bytes).map_err(failed)?;
            Ok(bytes.freeze())
        };
        let preamble = read(0, PREAMBLE_BYTES)?;
        frame::decode(&preamble, 0, None, frame_max)
            .and_then(|header| frame::decode(&preamble, header.bytes, salt, frame_max))
            .ok_or_else(|| WalError::corrupt(path, 0, "the beginning of the segment is damaged"))?;
        let (mut at, mut length) = (PREAMBLE_BYTES as u64, CHUNK_BYTES);
        while end.is_none_or(|end| at < end) {
            let (chunk, mut intact) = (read(at, length)?, 0);
            while let Some(frame) = frame::decode(&chunk, intact, salt, frame_max) {
                if frame.record == Record::Seal {
                    return Ok(progress(intact));
                }
                intact += frame.bytes;
            }
            if intact == 0 && (chunk.len() < length || length > FRAME_HEADER_BYTES + frame_max) {
                return Err(WalError::corrupt(path, at, "a broken frame that was durable"));
            }
            (at, length) = (at + intact as u64, if intact == 0 { 2 * length } else { CHUNK_BYTES });
            if progress(intact).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::tests::{append, entry, options};
    use super::super::{Inspection, segment};
    use super::*;
    use crate::vfs::RealVfs;

    #[test]
    fn scrub_agrees_with_replay_even_for_purged_and_cached_entries() {
        let directory = tempfile::tempdir().unwrap();
        let wal = Wal::open(Arc::new(RealVfs), directory.path(), options()).unwrap();
        append(&wal, vec![entry(1, 0, "purged"), entry(1, 1, "cached")]).unwrap();
        wal.purge(entry(1, 0, "").id).unwrap();
        let discarded = wal.rotate().unwrap();
        append(&wal, vec![entry(1, 2, "last")]).unwrap();
        let is_intact =
            |discarded| wal.verify(discarded, &mut |_| ControlFlow::Continue(())).is_ok();
        assert!(is_intact(None));
        let path = directory.path().join(segment::file_name(1));
        let original = std::fs::read(&path).unwrap();
        for at in 0..2 * PREAMBLE_BYTES {
            let mut bytes = original.clone();
            bytes[at] ^= 1;
            std::fs::write(&path, bytes).unwrap();
            let starts = Inspection::of(Arc::new(RealVfs), directory.path(), options()).is_ok();
            assert_eq!(is_intact(None), starts, "byte {at}");
        }
        std::fs::remove_file(&path).unwrap();
        assert!(!is_intact(None) && is_intact(Some(discarded)));
    }

    #[test]
    fn damage_that_a_read_meets_is_remembered() {
        let dir = tempfile::tempdir().unwrap();
        let wal = Wal::open(Arc::new(RealVfs), dir.path(), options()).unwrap();
        append(&wal, vec![entry(1, 0, "a")]).unwrap();
        wal.forget_old();
        wal.forget_old();
        assert!(wal.read(0..1, 1).is_ok() && wal.damage().is_none());
        std::fs::write(dir.path().join(segment::file_name(1)), [1; 4096]).unwrap();
        assert!(wal.read(0..1, 1).is_err() && wal.damage().is_some());
    }
}
