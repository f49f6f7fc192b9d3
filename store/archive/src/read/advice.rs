//! Chooses the revisions to restore in order to get deleted keys back.
//!
//! A mistake may take many revisions, and unrelated deletions may come before, between and after
//! them. So each key counts for the last revision at which it was intact, and for the start of a
//! series of deletions if it had the same value there.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use kijabi_proto::mvccpb::KeyValue;
use serde::Serialize;

use super::kubernetes;
use crate::format::Header;
use crate::kept::Chain;

/// A longer pause ends a series.
const PAUSE_MS_MAX: u64 = 60_000;
const ADVICE_MAX: usize = 3;

/// A revision that has deleted keys, each with the value that it had before its deletion began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Advice {
    /// Its timeline.
    pub timeline: u64,
    /// The revision to restore.
    pub revision: i64,
    /// How many keys it brings back.
    pub keys: u64,
    /// The revision that deleted the last of them.
    pub until_revision: i64,
    #[serde(skip)]
    until_ms: u64,
}

/// Follows the events of one chain.
pub(super) struct Adviser {
    pub(super) chain: u64,
    /// The first revision that can be restored.
    first: i64,
    /// The last put of each key that has had one.
    puts: HashMap<Box<[u8]>, i64>,
    /// The revisions at which Kubernetes was asked to delete objects that are still there.
    requests: HashMap<Box<[u8]>, i64>,
    series: BTreeMap<i64, Advice>,
    /// The series that may go on.
    open: BTreeSet<i64>,
}

impl Adviser {
    pub(super) fn new(chain: u64, chains: &[Chain]) -> Self {
        let kept = chains.iter().find(|it| it.id() == chain);
        Self {
            chain,
            first: kept.map_or(i64::MAX, |it| it.snapshots[0].revision),
            puts: HashMap::new(),
            requests: HashMap::new(),
            series: BTreeMap::new(),
            open: BTreeSet::new(),
        }
    }

    pub(super) fn put(&mut self, record: &KeyValue) {
        let key = &record.key[..];
        if kubernetes::is_terminating(&record.value) {
            self.requests.entry(key.into()).or_insert(record.mod_revision);
        } else {
            self.requests.remove(key);
        }
        self.puts.insert(key.into(), record.mod_revision);
    }

    /// Returns the first and the last revision at which the key was intact.
    pub(super) fn forget(&mut self, key: &[u8], deleted: i64) -> (i64, i64) {
        let put = self.puts.remove(key).unwrap_or(0);
        let namespace =
            kubernetes::namespace_of(key).and_then(|it| self.requests.get(&it[..]).copied());
        // Kubernetes would finish the deletion after a restore of any later revision.
        match namespace.into_iter().chain(self.requests.remove(key)).min() {
            Some(requested) => (requested - 1, requested - 1),
            None => (put.min(deleted - 1), deleted - 1),
        }
    }

    /// Counts a key that a revision of this segment has deleted.
    pub(super) fn delete(&mut self, key: &[u8], deleted: i64, header: &Header) {
        let (from, to) = self.forget(key, deleted);
        if to < self.first {
            return;
        }
        let mut earlier = None;
        while let Some(start) = self.open.range(from..to).next().copied() {
            let pause_ms = header.written_ms.saturating_sub(self.series[&start].until_ms);
            if pause_ms <= PAUSE_MS_MAX + header.interval_ms {
                earlier = Some(start);
                break;
            }
            self.open.remove(&start);
        }
        for revision in earlier.into_iter().chain([to]) {
            let keys = self.series.get(&revision).map_or(0, |it| it.keys) + 1;
            let advice = Advice {
                timeline: header.timeline,
                revision,
                keys,
                until_revision: deleted,
                until_ms: header.written_ms,
            };
            self.series.insert(revision, advice);
            self.open.insert(revision);
        }
    }
}

/// The revisions with the most keys, and of equal ones the latest. The best is the last.
pub(super) fn best(advisers: Vec<Adviser>) -> Vec<Advice> {
    let mut all: Vec<Advice> =
        advisers.into_iter().flat_map(|it| it.series.into_values()).collect();
    all.sort_by_key(|it| it.keys);
    // Locks come and go one by one.
    if all.last().is_some_and(|it| it.keys > 1) {
        all.retain(|it| it.keys > 1);
    }
    all.split_off(all.len().saturating_sub(ADVICE_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::Snapshot;

    /// Each word is a revision from 2 on: `+` puts keys, `-` deletes them, `!` asks Kubernetes to,
    /// and `~` lets an hour pass. Returns the advised revisions with their numbers of keys.
    fn advise(first: i64, history: &str) -> Vec<(i64, u64)> {
        let snapshots = vec![Snapshot { revision: first, ..Snapshot::default() }];
        let chain = Chain { snapshots, end: 1, last: None, is_dropped: false };
        let mut adviser = Adviser::new(0, &[chain]);
        let mut header = Header::default();
        for (mod_revision, word) in (2..).zip(history.split(' ')) {
            for key in word[1..].split(',') {
                let record = |value: &'static str| KeyValue {
                    key: key.to_owned().into(),
                    value: value.into(),
                    mod_revision,
                    ..KeyValue::default()
                };
                match &word[..1] {
                    "+" => adviser.put(&record("{}")),
                    "!" => adviser.put(&record(r#"{"metadata":{"deletionTimestamp":"now"}}"#)),
                    "-" => adviser.delete(key.as_bytes(), mod_revision, &header),
                    _ => header.written_ms += 3_600_000,
                }
            }
        }
        best(vec![adviser]).iter().map(|it| (it.revision, it.keys)).collect()
    }

    #[test]
    fn the_advised_revision_has_the_keys() {
        assert_eq!(advise(1, "+a,b,c -a,b,c +lock -lock"), [(2, 3)]);
        assert_eq!(advise(1, "+a,b,c -a +lock -lock -b -c"), [(2, 3)]);
        assert_eq!(advise(1, "+a,b,lock -lock -a,b"), [(3, 2), (2, 3)]);
        assert_eq!(advise(1, "+a,b,old -old ~ -a -b"), [(4, 2)]);
        assert_eq!(advise(1, "+a,b,c -c +a,b -a,b"), [(4, 2)]);
        assert_eq!(advise(1, "+a -a +a -a"), [(2, 1), (4, 1)]);
    }

    #[test]
    fn a_revision_before_the_first_snapshot_is_not_advised() {
        assert_eq!(advise(3, "+a,b,c -a,b -c"), [(3, 1)]);
    }

    #[test]
    fn an_object_is_intact_until_its_deletion_or_its_namespaces_is_requested() {
        let history = "+N +C !N ~ -C !N -N";
        let history = history.replace('N', "/registry/namespaces/shop");
        assert_eq!(advise(1, &history.replace('C', "/registry/configmaps/shop/a")), [(3, 2)]);
    }
}
