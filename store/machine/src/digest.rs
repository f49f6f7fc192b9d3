//! A rolling hash of all applied write batches, for the corruption check: members at the same
//! applied index must have the same digest.
//!
//! Once two members diverge, their digests never match again. Local work, such as deleting
//! compacted rows, is not hashed.

use std::collections::VecDeque;

use kijabi_store_base::limits::DIGESTS_KEPT;

use crate::meta;
use crate::state::{StateBatch, StateError, StateOp, StateReader, Table};

/// The digests after the most recent entries.
#[derive(Debug)]
pub(crate) struct Digests {
    value: u64,
    /// Log index of the latest digest.
    index: u64,
    recent: VecDeque<u64>,
}

// === impl Digests ===

impl Digests {
    pub(crate) fn open(state: &dyn StateReader, index: u64) -> Result<Self, StateError> {
        // An empty store has no digest, even for index 0, which is the first entry's index.
        let stored = meta::read_i64(state, meta::DIGEST)?.map(i64::cast_unsigned);
        Ok(Self { value: stored.unwrap_or(0), index, recent: stored.into_iter().collect() })
    }

    /// Hashes in the entry at `index` and adds the new digest to the same batch (APPLY-1).
    pub(crate) fn extend(&mut self, index: u64, checksum: u32, batch: &mut StateBatch) {
        self.value = mix(self.value ^ mix(index ^ (u64::from(checksum) << 32)));
        if index != self.index + 1 {
            // Indexes were skipped, as in tests, so the window is no longer contiguous.
            self.recent.clear();
        }
        self.index = index;
        self.recent.push_back(self.value);
        while self.recent.len() > DIGESTS_KEPT {
            self.recent.pop_front();
        }
        meta::put_i64(batch, meta::DIGEST, self.value.cast_signed());
    }

    /// The digest after the entry at `index`, if it is still in the window.
    pub(crate) fn at(&self, index: u64) -> Option<u64> {
        let back = usize::try_from(self.index.checked_sub(index)?).ok()?;
        self.recent.len().checked_sub(back + 1).and_then(|at| self.recent.get(at)).copied()
    }
}

/// The checksum of a batch's operations.
pub(crate) fn checksum(batch: &StateBatch) -> u32 {
    let mut crc = 0;
    let mut add = |bytes: &[u8]| crc = crc32c::crc32c_append(crc, bytes);
    for op in &batch.ops {
        let (op_type, table, key, value) = match op {
            StateOp::Put { table, key, value } => (1, table, key, &value[..]),
            StateOp::Delete { table, key } => (2, table, key, &[][..]),
        };
        add(&[op_type, table_id(*table)]);
        add(&(key.len() as u64).to_le_bytes());
        add(key);
        add(&(value.len() as u64).to_le_bytes());
        add(value);
    }
    crc
}

/// Must never change: members of different versions compare digests.
fn table_id(table: Table) -> u8 {
    match table {
        Table::Key => 1,
        Table::Meta => 2,
        Table::Lease => 3,
        Table::Cluster => 4,
    }
}

/// SplitMix64's finalizer: each input bit flips about half of the output bits.
pub(crate) fn mix(mut value: u64) -> u64 {
    value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::MemoryState;

    fn batch(value: &'static str) -> StateBatch {
        let mut batch = StateBatch::default();
        batch.put(Table::Key, b"k".to_vec(), value.as_bytes());
        batch
    }

    /// Members of different versions compare digests. The value is SplitMix64's first for seed 0.
    #[test]
    fn the_mixing_function_is_fixed() {
        assert_eq!(mix(0), 0xe220_a839_7b1d_cdaf);
    }

    #[test]
    fn digests_agree_until_the_first_difference_and_never_again() {
        let state = MemoryState::default();
        let (mut a, mut b) = (Digests::open(&state, 0).unwrap(), Digests::open(&state, 0).unwrap());
        // A member that has applied nothing has no digest for index 0.
        a.extend(0, checksum(&batch("same")), &mut batch("same"));
        assert_eq!((a.at(0).is_some(), b.at(0)), (true, None));
        b.extend(0, checksum(&batch("same")), &mut batch("same"));
        for index in 1..=20 {
            a.extend(index, checksum(&batch("same")), &mut batch("same"));
            b.extend(
                index,
                checksum(&batch(if index == 10 { "other" } else { "same" })),
                &mut batch(if index == 10 { "other" } else { "same" }),
            );
        }
        for index in 0..=20 {
            assert_eq!(a.at(index) == b.at(index), index < 10, "{index}");
        }
        assert_eq!((a.at(21), a.at(u64::MAX)), (None, None));
    }

    #[test]
    fn digest_survives_a_restart_and_the_window_is_bounded() {
        let state = MemoryState::default();
        let mut digests = Digests::open(&state, 0).unwrap();
        let last = DIGESTS_KEPT as u64 + 7;
        for index in 1..=last {
            let mut batch = batch("v");
            digests.extend(index, checksum(&batch), &mut batch);
            state.write(&batch);
        }
        assert_eq!((digests.at(7), digests.at(8).is_some()), (None, true));
        let mut reopened = Digests::open(&state, last).unwrap();
        assert_eq!((reopened.at(last), reopened.at(last - 1)), (digests.at(last), None));
        digests.extend(last + 1, checksum(&batch("w")), &mut batch("w"));
        reopened.extend(last + 1, checksum(&batch("w")), &mut batch("w"));
        assert_eq!(reopened.at(last + 1), digests.at(last + 1));
    }
}
