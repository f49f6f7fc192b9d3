//! Sorts by value in bounded memory: by the first bytes, and rows that tie by the next ones.

use kijabi_proto::etcdserverpb::range_request::SortOrder;

use super::Found;
use crate::error::Error;
use crate::mvcc::fetch::visit_pairs;
use crate::state::StateView;

/// Bytes of values that are compared in one pass, but at least so many of each.
const PASS_BYTES_MAX: usize = 32 << 20;
const WIDTH_MIN: usize = 16;

/// A number that is ordered as the first eight bytes of the value are.
pub(super) fn rank(value: &[u8]) -> i64 {
    i64::from_be_bytes(std::array::from_fn(|at| value.get(at).copied().unwrap_or(0))) ^ i64::MIN
}

/// Orders the rows that have the same [`rank`]. Equal values keep their order.
pub(super) fn sort_ties(
    view: &dyn StateView,
    found: &mut [Found],
    order: SortOrder,
) -> Result<(), Error> {
    let ties = found.chunk_by_mut(|a, b| a.by == b.by).filter(|tie| tie.len() > 1);
    let mut ties: Vec<_> = ties.map(|tie| (tie, 0)).collect();
    while let Some((mut tie, offset)) = ties.pop() {
        let width = (PASS_BYTES_MAX / tie.len()).max(WIDTH_MIN);
        let mut parts: Vec<(Box<[u8]>, Found)> =
            tie.iter().map(|it| (Box::default(), *it)).collect();
        visit_pairs(view, tie.iter().map(|it| it.row), |place, kv| {
            let rest = kv.value.get(offset..).unwrap_or_default();
            parts[place].0 = rest[..width.min(rest.len())].into();
        })?;
        parts.sort_by(
            |a, b| if order == SortOrder::Descend { b.0.cmp(&a.0) } else { a.0.cmp(&b.0) },
        );
        for same in parts.chunk_by(|a, b| a.0 == b.0) {
            let sorted;
            (sorted, tie) = tie.split_at_mut(same.len());
            sorted.iter_mut().zip(same).for_each(|(place, (_, row))| *place = *row);
            if same.len() > 1 && same[0].0.len() == width {
                ties.push((sorted, offset + width));
            }
        }
    }
    Ok(())
}
