//! Tests which previous values come from the record cache, by counting the reads of the backend.

use std::collections::BTreeMap;
use std::ops::Range;

use kijabi_machine::{Machine, Settings};
use kijabi_proto::command::command::Request;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::request_op::Request as Op;
use kijabi_proto::mvccpb::KeyValue;
use kijabi_proto::mvccpb::event::EventType;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::support::counted::{CACHE_BYTES, Fixture};

const VALUE_BYTES: usize = 3_900;
/// About as many keys as fit in the three quarters of the cache that writes may fill.
const FITTING: usize = CACHE_BYTES / 4 * 3 / (VALUE_BYTES + 150);

/// A store, and what a watcher knows of it.
struct Watched {
    fixture: Fixture,
    seen: BTreeMap<bytes::Bytes, KeyValue>,
    value_bytes: usize,
}

fn key(number: usize) -> bytes::Bytes {
    format!("k{number:06}").into()
}

impl Watched {
    /// Creates the keys.
    fn new(keys: usize, value_bytes: usize) -> Self {
        let mut this = Self { fixture: Fixture::empty(), seen: BTreeMap::new(), value_bytes };
        this.fixture.read_bytes();
        assert_eq!(this.update(0..keys), 0);
        this
    }

    /// Checks each `prev_kv` against the key's last event. Returns whether the backend was read.
    fn apply(&mut self, requests: Vec<Request>) -> bool {
        for revision in self.fixture.apply(requests).events {
            for event in &revision.events {
                let kv = event.kv.clone().unwrap();
                let before = match event.r#type() {
                    EventType::Put => self.seen.insert(kv.key.clone(), kv),
                    EventType::Delete => self.seen.remove(&kv.key),
                };
                assert!(revision.previous_left_out || event.prev_kv == before);
            }
        }
        self.fixture.read_bytes() > 0
    }

    fn put(&self, number: usize) -> pb::PutRequest {
        let value = vec![self.fixture.machine.revision().to_le_bytes()[0]; self.value_bytes].into();
        pb::PutRequest { key: key(number), value, ..Default::default() }
    }

    /// Writes the keys as kube-apiserver does. Returns how many writes read the backend.
    fn update(&mut self, numbers: impl IntoIterator<Item = usize>) -> usize {
        let mut reads = 0;
        for number in numbers {
            let revision = self.seen.get(&key(number)).map_or(0, |kv| kv.mod_revision);
            let guard = pb::Compare {
                key: key(number),
                target: pb::compare::CompareTarget::Mod.into(),
                target_union: Some(pb::compare::TargetUnion::ModRevision(revision)),
                ..Default::default()
            };
            let get = pb::RangeRequest { key: key(number), ..Default::default() };
            let only = |op| vec![pb::RequestOp { request: Some(op) }];
            let txn = pb::TxnRequest {
                compare: vec![guard],
                success: only(Op::RequestPut(self.put(number))),
                failure: only(Op::RequestRange(get)),
            };
            reads += usize::from(self.apply(vec![Request::Txn(txn)]));
            assert!(self.seen[&key(number)].mod_revision > revision);
        }
        reads
    }

    fn delete(&mut self, numbers: Range<usize>) -> bool {
        let (key, range_end) = (key(numbers.start), key(numbers.end));
        let delete = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
        self.apply(vec![Request::DeleteRange(delete)])
    }

    /// Returns how many gets read the backend.
    fn get(&self, numbers: Range<usize>) -> usize {
        let is_read = |number: &usize| {
            let get = pb::RangeRequest { key: key(*number), ..Default::default() };
            let plan = self.fixture.machine.range(&get).unwrap();
            let found = plan.fetch(&*self.fixture.state).unwrap().kvs;
            assert!(found.first() == self.seen.get(&get.key));
            self.fixture.read_bytes() > 0
        };
        numbers.filter(is_read).count()
    }

    fn compact(&mut self) {
        let revision = self.fixture.machine.revision();
        self.apply(vec![Request::Compaction(pb::CompactionRequest { revision, physical: false })]);
        while let Some(step) = self.fixture.machine.compact_step(1_000) {
            self.fixture.state.state.write(&step.state);
        }
    }
}

#[test]
fn only_the_first_overwrite_reads_the_backend_unless_the_record_is_huge() {
    for (value_bytes, reads) in [(10, 0), (4_000, 0), (4_096, 0), (200_000, 0), (300_000, 10)] {
        let mut store = Watched::new(10, value_bytes);
        assert_eq!(store.update(0..10), 10);
        store.compact();
        assert_eq!([store.update((0..10).rev()), store.get(0..10)], [reads; 2]);
        assert_eq!(store.delete(0..10), reads > 0);
    }
}

#[test]
fn a_member_without_a_watcher_reads_and_keeps_nothing() {
    let mut store = Watched::new(10, 5_000);
    store.update(0..5);
    store.fixture.machine.tell_previous(false);
    assert_eq!(store.update((0..10).chain(0..10)), 0);
    store.fixture.machine.tell_previous(true);
    assert_eq!(store.update(0..10), 10);
}

#[test]
fn a_written_record_outlasts_one_eviction_but_not_two() {
    let mut store = Watched::new(10, VALUE_BYTES);
    store.update(0..10);
    store.fixture.machine.cache_eviction()();
    assert_eq!(store.update(0..5), 0);
    store.fixture.machine.cache_eviction()();
    assert_eq!([store.update(0..5), store.update(5..10)], [0, 5]);
}

#[test]
fn twice_as_many_keys_as_fit_hit_about_half_the_time_in_any_order() {
    let (keys, mut rng) = (2 * FITTING, SmallRng::seed_from_u64(1));
    let mut store = Watched::new(keys, VALUE_BYTES);
    store.update(0..keys);
    let in_turn = store.update(0..keys);
    let at_random = store.update((0..keys).map(|_| rng.random_range(0..keys)));
    for reads in [in_turn, at_random] {
        assert!((keys * 45 / 100..keys * 55 / 100).contains(&reads), "{reads} of {keys}");
    }
}

#[test]
fn busy_keys_displace_idle_ones() {
    let mut store = Watched::new(2 * FITTING, VALUE_BYTES);
    store.update(0..2 * FITTING);
    let busy = 2 * FITTING..2 * FITTING + 500;
    let reads = [(); 4].map(|()| store.update(busy.clone()));
    assert!(reads[1] == 500 && reads[2] < 50 && reads[3] < 10, "{reads:?}");
}

#[test]
fn writes_leave_room_for_readers_and_spare_what_they_read() {
    let (read, keys) = (FITTING / 4, 3 * FITTING);
    let (mut store, mut rng) = (Watched::new(keys, VALUE_BYTES), SmallRng::seed_from_u64(1));
    store.update(read..keys);
    assert_eq!([store.get(0..read), store.get(0..read)], [read, 0]);
    store.update((0..keys).map(|_| rng.random_range(read..keys)));
    assert_eq!(store.get(0..read), 0);
}

#[test]
fn previous_values_and_gets_are_right_whatever_happens_to_the_cache() {
    const KEYS: usize = 200;
    let (mut store, mut rng) = (Watched::new(0, 0), SmallRng::seed_from_u64(1));
    for _ in 0..4_000 {
        // On average, the keys need a little more than the cache.
        store.value_bytes = [0, 2_000, 5_000, 200_000][rng.random_range(0..4)];
        let at = rng.random_range(0..KEYS);
        match rng.random_range(0..1_000) {
            0 => {
                let state = store.fixture.state.clone();
                store.fixture.machine = Machine::open(state, Settings::default()).unwrap();
            }
            1..4 => store.fixture.machine.cache_eviction()(),
            4..14 => store.fixture.machine.tell_previous(rng.random_ratio(3, 4)),
            14..30 => store.compact(),
            30..60 => _ = store.delete(at..at + 3),
            60..200 => _ = store.get(at..at + 3),
            200..300 => _ = store.apply(vec![Request::Put(store.put(at)); 3]),
            _ => _ = store.update([at]),
        }
    }
}
