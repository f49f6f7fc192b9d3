//! Sums by name in bounded memory.
//!
//! A full table forgets its lighter half. A row that returns begins again, so its sum may be too
//! low, but one that gains faster than most stays.

use std::borrow::Borrow;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::hash::Hash;

use kijabi_proto::usage::{Counts, Size};

/// So many bytes weigh as much as one call.
const CALL_BYTES: u64 = 4 << 10;

/// A row of numbers.
pub trait Sum: Default {
    /// Adds another row's.
    fn add(&mut self, more: &Self);
    /// What rows are ordered by.
    fn weight(&self) -> u64;
}

/// The heaviest rows.
pub struct Busiest<K, V> {
    rows: HashMap<K, V>,
    rows_max: usize,
}

impl<K: Eq + Hash, V: Sum> Busiest<K, V> {
    /// An empty table.
    pub fn new(rows_max: usize) -> Self {
        Self { rows: HashMap::new(), rows_max }
    }

    /// Changes a row, which may be new.
    pub fn update<Q>(&mut self, name: &Q, change: impl FnOnce(&mut V))
    where
        K: Borrow<Q>,
        Q: Eq + Hash + ToOwned<Owned = K> + ?Sized,
    {
        if let Some(row) = self.rows.get_mut(name) {
            return change(row);
        }
        if self.rows.len() >= self.rows_max {
            let mut rows: Vec<_> = self.rows.drain().collect();
            rows.select_nth_unstable_by_key(self.rows_max / 2, |it| Reverse(it.1.weight()));
            self.rows.extend(rows.into_iter().take(self.rows_max / 2));
        }
        change(self.rows.entry(name.to_owned()).or_default());
    }

    /// The rows, the heaviest first.
    pub fn sorted(self) -> Vec<(K, V)>
    where
        K: Ord,
    {
        let mut rows: Vec<_> = self.rows.into_iter().collect();
        rows.sort_unstable_by(|a, b| b.1.weight().cmp(&a.1.weight()).then_with(|| a.0.cmp(&b.0)));
        rows
    }
}

impl Sum for Counts {
    fn add(&mut self, more: &Self) {
        self.calls += more.calls;
        self.writes += more.writes;
        self.refusals += more.refusals;
        self.received_bytes += more.received_bytes;
        self.sent_bytes += more.sent_bytes;
        self.watches += more.watches;
    }

    fn weight(&self) -> u64 {
        (self.calls + self.watches) * CALL_BYTES + self.received_bytes + self.sent_bytes
    }
}

impl Sum for Size {
    fn add(&mut self, more: &Self) {
        self.keys += more.keys;
        self.bytes += more.bytes;
        self.old_revisions += more.old_revisions;
        self.old_bytes += more.old_bytes;
    }

    fn weight(&self) -> u64 {
        self.bytes + self.old_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_row_outlasts_any_number_of_others() {
        let (mut table, call) =
            (Busiest::<u32, Counts>::new(100), Counts { calls: 1, ..Counts::default() });
        for name in 1..100_000 {
            table.update(&name, |row| row.add(&call));
            if name > 50_000 && name % 10 == 0 {
                table.update(&0, |row| row.add(&call));
            }
            assert!(table.rows.len() <= 100);
        }
        let (name, row) = table.sorted()[0];
        assert!(name == 0 && row.calls > 4_990, "{name}: {row:?}");
    }
}
