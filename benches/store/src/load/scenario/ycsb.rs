//! YCSB's core workloads A to F, by its files `workloads/workload[a-f]` and `CoreWorkload`'s defaults.
//!
//! A record of ten fields of 100 bytes is one value, so an update writes the whole record.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use kijabi_proto::etcdserverpb as pb;
use rand::RngExt as _;
use rand::rngs::SmallRng;

use self::Operation::{Insert, Read, ReadLatest, ReadModifyWrite, Scan, Update};
use super::channel::Channel;
use super::data::{fill, value};
use super::target::{Measured, Target};

const RECORDS: usize = 10_000;
const RECORD_BYTES: usize = 1_000;
const SCAN_LENGTH_MAX: usize = 100;
const THETA: f64 = 0.99;
/// YCSB draws from this many items and hashes the result onto the records.
const SCRAMBLED: Zipfian = Zipfian { items: 10_000_000_000, zeta: 26.469_028_201_783_02 };

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Read,
    ReadLatest,
    Update,
    Insert,
    Scan,
    ReadModifyWrite,
}

/// A table, an operation with its share, and the operation of the rest. Workloads that insert have
/// a table of their own.
#[derive(Clone, Copy)]
pub(super) struct Workload(&'static str, Operation, f64, Operation);

pub(super) const A: Workload = Workload("usertable", Read, 0.5, Update);
pub(super) const B: Workload = Workload("usertable", Read, 0.95, Update);
pub(super) const C: Workload = Workload("usertable", Read, 1.0, Update);
pub(super) const D: Workload = Workload("usertable-d", ReadLatest, 0.95, Insert);
pub(super) const E: Workload = Workload("usertable-e", Scan, 0.95, Insert);
pub(super) const F: Workload = Workload("usertable", Read, 0.5, ReadModifyWrite);

/// Ranks with a Zipfian distribution, by the approximation of Gray et al. that YCSB uses.
#[derive(Default)]
struct Zipfian {
    items: usize,
    /// The sum of all ranks' weights.
    zeta: f64,
}

impl Zipfian {
    fn grow(&mut self) {
        self.items += 1;
        self.zeta += (self.items as f64).powf(-THETA);
    }

    fn sample(&self, rng: &mut SmallRng) -> usize {
        let (uniform, items) = (rng.random::<f64>(), self.items as f64);
        let first_two = (1.0 + 0.5_f64.powf(THETA)) / self.zeta;
        if uniform < first_two {
            return usize::from(uniform * self.zeta >= 1.0);
        }
        let slope = (1.0 - (2.0 / items).powf(1.0 - THETA)) / (1.0 - first_two);
        let share = (1.0 - slope * (1.0 - uniform)).powf((1.0 - THETA).recip());
        ((items * share) as usize).min(self.items - 1)
    }
}

/// FNV-1a, as the magnitude of a signed number.
fn hash(number: usize) -> usize {
    let step = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    let hash = (number as u64).to_le_bytes().into_iter().fold(0xcbf2_9ce4_8422_2325, step);
    (hash as i64).unsigned_abs() as usize
}

struct Table {
    name: &'static str,
    /// Of each record that was sent: its number and, once acknowledged, a revision that it has reached.
    records: RefCell<BTreeMap<Bytes, (usize, Option<i64>)>>,
    /// Over the records up to the first insert in flight.
    readable: RefCell<Zipfian>,
    /// The newest acknowledged revision.
    revision: Cell<i64>,
}

impl Table {
    fn key(&self, number: usize) -> Bytes {
        format!("/{}/user{}", self.name, hash(number)).into()
    }

    fn put(&self, number: usize) -> pb::PutRequest {
        pb::PutRequest {
            key: self.key(number),
            value: value(number, RECORD_BYTES),
            ..Default::default()
        }
    }

    fn range_from(&self, key: Bytes) -> pb::RangeRequest {
        pb::RangeRequest { key, range_end: format!("/{}0", self.name).into(), ..Default::default() }
    }

    fn acknowledge(&self, number: usize, revision: i64) {
        let (mut records, mut readable) = (self.records.borrow_mut(), self.readable.borrow_mut());
        records.insert(self.key(number), (number, Some(revision)));
        self.revision.set(self.revision.get().max(revision));
        while records.get(&self.key(readable.items)).is_some_and(|it| it.1.is_some()) {
            readable.grow();
        }
    }

    async fn write(&self, channel: &Channel, number: usize) -> anyhow::Result<()> {
        let put = self.put(number);
        self.records.borrow_mut().entry(put.key.clone()).or_insert((number, None));
        channel.put(&put).await.map(|revision| self.acknowledge(number, revision))
    }

    /// Reads one record, or scans. Writes that were acknowledged before must be visible.
    async fn read(
        &self,
        channel: &Channel,
        number: usize,
        scan: Option<usize>,
    ) -> anyhow::Result<()> {
        let (key, before) = (self.key(number), self.revision.get());
        let request = match scan {
            Some(length) => pb::RangeRequest { limit: length as i64, ..self.range_from(key) },
            None => pb::RangeRequest { key, ..Default::default() },
        };
        let (kvs, length) = (channel.range(&request).await?.kvs, scan.unwrap_or(1));
        let (records, mut matched) = (self.records.borrow(), 0);
        for (key, (number, revision)) in records.range(request.key..) {
            let kv = kvs.get(matched).filter(|kv| kv.key == key);
            if let Some(revision) = revision.filter(|it| *it <= before) {
                let kv = kv.with_context(|| format!("{key:?} is missing"))?;
                ensure!(kv.mod_revision >= revision, "{key:?} is stale");
            }
            ensure!(
                kv.is_none_or(|kv| kv.value == value(*number, RECORD_BYTES)),
                "{key:?} has a wrong value"
            );
            matched += usize::from(kv.is_some());
            if matched == length {
                break;
            }
        }
        ensure!(matched == kvs.len(), "unexpected keys");
        Ok(())
    }
}

pub(super) async fn run(target: &Target, Workload(name, main, share, other): Workload) -> Measured {
    let (records, readable, revision) = Default::default();
    let (table, count) = (Table { name, records, readable, revision }, target.scaled(RECORDS));
    fill(target, table.range_from(format!("/{name}/").into()), count, |it| table.put(it)).await?;
    (0..count).for_each(|number| table.acknowledge(number, 0));
    // With room for inserts, so that they do not change which records are popular.
    let key_space = if other == Insert { count + count / 10 } else { count };
    let pool = target.pool(6).await?;
    let measured = target.closed_loop(64, async |client, rng| {
        let (channel, readable) = (pool.of(client), table.readable.borrow().items);
        let operation = if rng.random_bool(share) { main } else { other };
        let number = match operation {
            Insert => table.records.borrow().len(),
            ReadLatest => readable - 1 - table.readable.borrow().sample(rng),
            _ => loop {
                let number = hash(SCRAMBLED.sample(rng)) % key_space;
                if number < readable {
                    break number;
                }
            },
        };
        match operation {
            Read | ReadLatest => table.read(channel, number, None).await,
            Scan => table.read(channel, number, Some(rng.random_range(1..=SCAN_LENGTH_MAX))).await,
            Update | Insert => table.write(channel, number).await,
            ReadModifyWrite => {
                table.read(channel, number, None).await?;
                table.write(channel, number).await
            }
        }
    });
    measured.await
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn the_first_key_is_that_of_ycsb() {
        assert_eq!(hash(0), 6284781860667377211);
    }

    #[test]
    fn ranks_follow_zipfs_law() {
        let (mut zipfian, mut rng) = (Zipfian::default(), SmallRng::seed_from_u64(1));
        (0..1_000).for_each(|_| zipfian.grow());
        let ranks: Vec<_> = (0..100_000).map(|_| zipfian.sample(&mut rng)).collect();
        let weight = |top: usize| (1..=top).map(|rank| (rank as f64).powf(-0.99)).sum::<f64>();
        for top in [1, 2, 10, 100, 1_000] {
            let share = ranks.iter().filter(|it| **it < top).count() as f64 / 1e5;
            assert!((share - weight(top) / weight(1_000)).abs() < 0.025, "{top}: {share}");
        }
    }
}
