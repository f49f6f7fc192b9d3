//! Sorts a range by value in bounded memory: first by a prefix, then ties by the following bytes
//! (an MSD sort).

use kijabi_proto::etcdserverpb::range_request::SortOrder;

use super::SortRow;
use crate::error::Error;
use crate::mvcc::fetch::{Records, visit_pairs};

/// Value bytes held in one pass, but at least [`WIDTH_MIN`] per row.
const PASS_BYTES_MAX: usize = 32 << 20;
const WIDTH_MIN: usize = 16;

/// The first eight bytes of a value as an order-preserving integer.
pub(super) fn rank(value: &[u8]) -> i64 {
    i64::from_be_bytes(std::array::from_fn(|at| value.get(at).copied().unwrap_or(0))) ^ i64::MIN
}

/// Sorts the rows that have the same [`rank`]. The sort is stable.
pub(super) fn sort_ties(
    records: Records<'_>,
    rows: &mut [SortRow],
    order: SortOrder,
) -> Result<(), Error> {
    let ties = rows.chunk_by_mut(|a, b| a.sort_key == b.sort_key).filter(|tie| tie.len() > 1);
    let mut ties: Vec<_> = ties.map(|tie| (tie, 0)).collect();
    while let Some((mut tie, offset)) = ties.pop() {
        let width = (PASS_BYTES_MAX / tie.len()).max(WIDTH_MIN);
        let mut parts: Vec<(Box<[u8]>, SortRow)> =
            tie.iter().map(|it| (Box::default(), *it)).collect();
        visit_pairs(records, tie.iter().map(|it| it.row), |position, kv| {
            let rest = kv.value.get(offset..).unwrap_or_default();
            parts[position].0 = rest[..width.min(rest.len())].into();
        })?;
        parts.sort_by(
            |a, b| if order == SortOrder::Descend { b.0.cmp(&a.0) } else { a.0.cmp(&b.0) },
        );
        for same in parts.chunk_by(|a, b| a.0 == b.0) {
            let sorted;
            (sorted, tie) = tie.split_at_mut(same.len());
            sorted.iter_mut().zip(same).for_each(|(slot, (_, row))| *slot = *row);
            if same.len() > 1 && same[0].0.len() == width {
                ties.push((sorted, offset + width));
            }
        }
    }
    Ok(())
}
