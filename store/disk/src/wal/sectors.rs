//! Writing the end of the Raft log in whole sectors, past the page cache.
//!
//! Owns: the bytes of the page that is not full yet, and the alignment that such writes need. Must
//! not know: frames. A newcomer's trap: while this writes a file, all writes have to go through
//! it, or it puts old bytes over them. Reading through the page cache is fine: the kernel drops the
//! pages that were written to.

use std::io;

use super::segment::Segment;
use crate::vfs::{DirectFile, PAGE_BYTES, Vfs};

/// More bytes are written in whole pages. They come to room that was never written, where the file
/// system fills up a part of a page with a write of its own, which can double the time.
const SECTORS_FOR_BYTES_MAX: usize = if cfg!(test) { 2 << 10 } else { 16 << 10 };

/// The end of a segment. Only zeros follow it in the file.
pub(super) struct Sectors {
    direct: DirectFile,
    end: u64,
    /// What the last page holds before the end. A sector that is written again gets the same bytes,
    /// so it has them whether a power cut leaves it old or new.
    held: Vec<u8>,
}

impl Sectors {
    /// `None` if the file has to be written through the page cache.
    pub(super) fn open(vfs: &dyn Vfs, segment: &Segment, end: u64) -> Option<Self> {
        let direct = vfs.open_direct(&segment.path)?;
        let mut held = vec![0; end as usize % PAGE_BYTES];
        segment.file.read_at(end - held.len() as u64, &mut held).ok()?;
        Some(Self { direct, end, held })
    }

    /// Writes `buffer` at the end, and moves the end by `advance`; the rest of `buffer` is zeros.
    /// The buffer is used as room for the aligned bytes.
    pub(super) fn append(
        &mut self,
        segment: &Segment,
        buffer: &mut Vec<u8>,
        advance: usize,
    ) -> io::Result<()> {
        let is_small = buffer.len() <= SECTORS_FOR_BYTES_MAX;
        let unit = if is_small { self.direct.sector_bytes } else { PAGE_BYTES };
        let again = self.held.len() % unit;
        let whole = (again + buffer.len()).next_multiple_of(unit);
        buffer.reserve_exact(whole + PAGE_BYTES - buffer.len());
        let address = buffer.as_ptr().addr();
        let skipped = address.next_multiple_of(PAGE_BYTES) - address;
        buffer.resize(skipped + whole, 0);
        buffer.copy_within(..advance, skipped + again);
        let sectors = &mut buffer[skipped..];
        sectors[..again].copy_from_slice(&self.held[self.held.len() - again..]);
        let start = self.end - again as u64;
        match self.direct.file.write_at(start, sectors) {
            // The file system has promised more than it does.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                segment.file.write_at(start, sectors)?;
            }
            written => written?,
        }
        self.advance(&sectors[again..again + advance]);
        Ok(())
    }

    fn advance(&mut self, written: &[u8]) {
        self.end += written.len() as u64;
        let in_last_page = self.end as usize % PAGE_BYTES;
        if in_last_page <= written.len() {
            self.held.clear();
        }
        self.held.extend_from_slice(&written[written.len().saturating_sub(in_last_page)..]);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};
    use std::time::Duration;

    use super::super::tests::{all, append, entry, open, options};
    use super::super::{Wal, WalError, WalOptions};
    use crate::vfs::RealVfs;
    use crate::vfs::sim::{Image, Op, SimVfs};

    #[test]
    fn a_small_batch_writes_the_sectors_that_it_touches_and_a_large_one_the_pages() {
        let vfs = SimVfs::default().with_sectors();
        let wal = open(&vfs).unwrap();
        let before = vfs.op_count();
        for (index, bytes) in (0..).zip([167, 167, 167, 167, 2500]) {
            append(&wal, vec![entry(1, index, &"x".repeat(bytes))]).unwrap();
        }
        let ops = vfs.ops();
        let synced = ops[before..].windows(2).filter_map(|pair| match pair {
            [Op::Write(_, offset, bytes), Op::Sync(_)] => Some((*offset, bytes.len())),
            _ => None,
        });
        let expected = [(512, 512), (512, 512), (512, 1536), (1024, 512), (0, 4096)];
        assert_eq!(synced.collect::<Vec<_>>(), expected, "the third writes zeros ahead");
        wal.close();
        assert_eq!(all(&open(&vfs).unwrap()).len(), 5);
    }

    /// Whether opening notices a flipped bit in the first batch.
    fn notices_damage(mut image: Image) -> bool {
        image.values_mut().next().unwrap()[540] ^= 1;
        matches!(open(&SimVfs::from_image(image)), Err(WalError::Corrupt { .. }))
    }

    #[test]
    fn damage_to_the_last_batch_is_noticed_once_the_log_was_closed() {
        let vfs = SimVfs::default().with_sectors();
        let wal = open(&vfs).unwrap();
        append(&wal, vec![entry(1, 0, "a")]).unwrap();
        wal.close();
        assert!(notices_damage(vfs.image()));
    }

    #[test]
    fn damage_to_the_last_batch_is_noticed_once_the_log_has_fallen_idle() {
        let vfs = SimVfs::default().with_sectors();
        let wal = open(&vfs).unwrap();
        let (tell, calls) = mpsc::channel();
        vfs.tell_calls(tell);
        append(&wal, vec![entry(1, 0, "a")]).unwrap();
        while !notices_damage(vfs.image()) {
            calls.recv_timeout(Duration::from_secs(60)).expect("the idle log says what is durable");
        }
    }

    #[test]
    fn a_log_goes_on_with_or_without_sectors_where_the_other_way_has_ended() {
        let (mut image, mut entries) = (Image::new(), Vec::new());
        for index in 0..12 {
            let vfs = SimVfs::from_image(image);
            let vfs = match index % 4 {
                0 => vfs,
                // Its direct writes are refused.
                1 => vfs.claiming_sectors_of(8),
                _ => vfs.with_sectors(),
            };
            let wal = open(&vfs).unwrap();
            assert_eq!(all(&wal), entries);
            entries.push(entry(1, index, &"x".repeat(index as usize * 97)));
            append(&wal, entries[index as usize..].to_vec()).unwrap();
            wal.close();
            image = vfs.image();
        }
    }

    /// The reads fill the page cache with pages that later writes go past.
    #[test]
    fn real_files_give_back_each_entry_as_soon_as_it_is_durable() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("wal");
        let options = WalOptions { segment_bytes: 64 << 10, cache_bytes_max: 0, ..options() };
        let mut entries = Vec::new();
        for _ in 0..3 {
            let wal = Wal::open(Arc::new(RealVfs), &dir, options.clone()).unwrap();
            for _ in 0..20 {
                let index = entries.len();
                entries.push(entry(1, index as u64, &"x".repeat(1 + index * 731 % 5000)));
                append(&wal, entries[index..].to_vec()).unwrap();
                assert_eq!(all(&wal), entries);
            }
        }
    }
}
