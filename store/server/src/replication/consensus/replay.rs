//! Reading the Raft log of a member that does not run.

use std::io;
use std::ops::Range;

use kijabi_disk::wal::Wal;
use openraft::entry::EntryPayload;

use super::is_only_voter;
use crate::replication::types::{Entry, from_disk};

/// Bytes of entries read at once.
const CATCH_UP_BYTES: usize = 4 << 20;

/// The last entry from `next` on that is committed for certain: one that is on record as such, or
/// that this member has written while it was the only voter. Who votes on an entry is what the log
/// says up to that very entry.
pub(super) fn decided(wal: &Wal, next: u64, mut alone: bool, member_id: u64) -> io::Result<u64> {
    let mut upto = wal.committed().map_or(0, |id| id.index);
    let last = wal.last().map_or(0, |id| id.index);
    read_log(wal, next..last + 1, |entry| {
        if let EntryPayload::Membership(membership) = &entry.payload {
            alone = is_only_voter(membership.voter_ids(), member_id);
        }
        if alone {
            upto = upto.max(entry.log_id.index);
        }
        Ok(())
    })?;
    Ok(upto.min(last))
}

/// Reads entries, of which none may be missing, a few megabytes at a time.
pub(super) fn read_log(
    wal: &Wal,
    mut range: Range<u64>,
    mut each: impl FnMut(Entry) -> io::Result<()>,
) -> io::Result<()> {
    while !range.is_empty() {
        let read = wal.read(range.clone(), CATCH_UP_BYTES).map_err(io::Error::other)?;
        let next = range.start;
        if read.first().is_none_or(|entry| entry.id.index != next) {
            let what = format!("entry {next} of the raft log is missing");
            return Err(io::Error::new(io::ErrorKind::InvalidData, what));
        }
        range.start += read.len() as u64;
        read.into_iter().map(from_disk).try_for_each(|entry| each(entry?))?;
    }
    Ok(())
}
