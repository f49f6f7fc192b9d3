//! Decides which namespace gives way when the history or the trash is over its budget.

use crate::limits::RECENT_MS;

/// The index of the namespace that loses its next record. Each of `shares` holds the bytes that a
/// namespace uses and the time of the record that it would lose.
///
/// Records that are older than a day go first. Then a namespace with more than half of the budget
/// pays for itself. Otherwise the oldest record goes, except that half of an equal share is spared.
/// So neither one flood nor many short-lived namespaces push out what has just happened elsewhere.
pub fn next_to_trim(shares: &[(u64, u64)], budget: u64, now: u64) -> Option<usize> {
    let used = shares.iter().enumerate().filter(|(_, (bytes, _))| *bytes > 0);
    let spared = budget / (2 * used.clone().count().max(1) as u64);
    let rank = |&(bytes, time): &(u64, u64)| {
        let is_recent = time >= now.saturating_sub(RECENT_MS);
        (is_recent, is_recent && bytes <= budget / 2, is_recent && bytes <= spared, time)
    };
    used.min_by_key(|(_, share)| rank(share)).map(|(index, _)| index)
}
