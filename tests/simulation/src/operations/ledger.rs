//! The rule DATA-1: a member has every acknowledged write of its history, and none of another.
//!
//! Each write is a transaction that overwrites one of a few values, and leaves a record of itself.

use std::collections::{BTreeMap, BTreeSet};

use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::mvccpb::KeyValue;
use rand::RngExt as _;

use crate::scenario::plan::KEYS;

/// The writes of one history, by their numbers.
#[derive(Clone, Default)]
pub struct Ledger {
    pub sent: BTreeSet<u64>,
    /// With their revisions.
    pub acknowledged: BTreeMap<u64, i64>,
}

pub fn record_key(number: u64) -> String {
    format!("app/{number}")
}

fn value_key(number: u64) -> String {
    format!("app/value{}", number % KEYS)
}

/// Random, so that it takes its full size on a disk.
fn value(number: u64, bytes_max: usize) -> Vec<u8> {
    let mut random = kijabi_faults::generator(number, 13);
    let mut value = vec![0; random.random_range(bytes_max / 2..=bytes_max)];
    random.fill(&mut value[..]);
    value
}

pub fn put(key: String, value: Vec<u8>) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

pub fn write(number: u64, bytes_max: usize) -> pb::TxnRequest {
    let puts =
        [put(record_key(number), Vec::new()), put(value_key(number), value(number, bytes_max))];
    let op = |put| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
    pb::TxnRequest { success: puts.map(op).into(), ..Default::default() }
}

impl Ledger {
    /// Judges all keys of a member.
    pub fn check(&self, keys: &[KeyValue], bytes_max: usize) -> Result<(), String> {
        let mut found: BTreeMap<_, _> = keys.iter().map(|it| (&it.key[..], it)).collect();
        let mut applied = BTreeMap::new();
        for number in &self.sent {
            let revision = found.remove(record_key(*number).as_bytes()).map(|it| it.mod_revision);
            if let Some(told) = self.acknowledged.get(number).filter(|it| Some(**it) != revision) {
                return Err(format!(
                    "write {number} was acknowledged at {told}, found at {revision:?}"
                ));
            }
            applied.extend(revision.map(|revision| (revision, *number)));
        }
        let latest: BTreeMap<_, _> = applied.values().map(|it| (value_key(*it), *it)).collect();
        for (key, number) in latest {
            if found.remove(key.as_bytes()).is_none_or(|it| it.value != value(number, bytes_max)) {
                return Err(format!("{key} lacks the value of write {number}"));
            }
        }
        let stray = found.values().next();
        stray.map_or(Ok(()), |it| Err(format!("{:?} was never written in this history", it.key)))
    }
}
