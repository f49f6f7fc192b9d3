//! A drawn sequence of entries, with the keys and events that each revision must have.

use std::collections::BTreeMap;

use bytes::Bytes;
use kijabi_proto::command::command::Request;
use kijabi_proto::command::{Batch, Command};
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::mvccpb::event::EventType;
use kijabi_proto::mvccpb::{Event, KeyValue};
use kijabi_store_base::limits::STATE_LARGE_RECORD_BYTES;
use rand::RngExt as _;
use rand::rngs::SmallRng;

const KEYS: [&str; 4] = ["a", "b", "c", "d"];
/// Enough changes that a transaction pauses for readers.
const MANY_KEYS: usize = 70;
const ENTRIES: usize = 9;
const LEASE: i64 = 7;

/// A key and a range end, as in a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span(pub(crate) &'static str, pub(crate) &'static str);

impl Span {
    pub(crate) fn draw(rng: &mut SmallRng) -> Self {
        match rng.random_range(0..4) {
            0 => Self("a", "z"),
            1 => Self("b", "c"),
            _ => Self(draw_key(rng), ""),
        }
    }

    pub(crate) fn contains(self, key: &[u8]) -> bool {
        key == self.0.as_bytes() || (self.0.as_bytes()..self.1.as_bytes()).contains(&key)
    }
}

pub(crate) fn draw_key(rng: &mut SmallRng) -> &'static str {
    KEYS[rng.random_range(0..KEYS.len())]
}

pub(crate) struct Model {
    /// By log index from 1, each with the revision after it.
    pub(crate) entries: Vec<(Batch, i64)>,
    /// By revision from 1.
    revisions: Vec<BTreeMap<Bytes, KeyValue>>,
    /// In order, and with their previous values.
    pub(crate) events: Vec<Event>,
    /// After the last entry.
    pub(crate) compacted: i64,
    lease: i64,
}

impl Model {
    pub(crate) fn draw(rng: &mut SmallRng) -> Self {
        let (entries, revisions, events) = (Vec::new(), vec![BTreeMap::new()], Vec::new());
        let mut model = Self { entries, revisions, events, compacted: 0, lease: LEASE };
        let grant = Request::LeaseGrant(pb::LeaseGrantRequest { id: LEASE, ttl: 600 });
        let requests = vec![grant, model.puts(KEYS.map(Bytes::from).into(), rng)];
        model.push(requests);
        for _ in 1..ENTRIES {
            let requests = (0..rng.random_range(1..3)).map(|_| model.request(rng)).collect();
            model.push(requests);
        }
        model
    }

    pub(crate) fn keys_at(&self, revision: i64) -> &BTreeMap<Bytes, KeyValue> {
        &self.revisions[revision as usize - 1]
    }

    fn revision(&self) -> i64 {
        self.revisions.len() as i64
    }

    fn push(&mut self, requests: Vec<Request>) {
        let command = |request| Command { request: Some(request), ..Command::default() };
        let commands = requests.into_iter().map(command).collect();
        self.entries.push((Batch { commands, ..Batch::default() }, self.revision()));
    }

    fn request(&mut self, rng: &mut SmallRng) -> Request {
        match rng.random_range(0..40) {
            0 => self.puts((0..MANY_KEYS).map(|it| format!("b{it}").into()).collect(), rng),
            1..3 if self.lease != 0 => {
                self.lease = 0;
                self.delete(|kv| kv.lease == LEASE);
                Request::LeaseRevoke(pb::LeaseRevokeRequest { id: LEASE })
            }
            3..8 if self.compacted < self.revision() => {
                self.compacted = rng.random_range(self.compacted + 1..=self.revision());
                let revision = self.compacted;
                Request::Compaction(pb::CompactionRequest { revision, physical: false })
            }
            8..15 => {
                let span = Span::draw(rng);
                self.delete(|kv| span.contains(&kv.key));
                let (key, range_end) = (span.0.into(), span.1.into());
                Request::DeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false })
            }
            15..25 => self.puts(KEYS.map(Bytes::from).into(), rng),
            _ => self.puts(vec![draw_key(rng).into()], rng),
        }
    }

    fn puts(&mut self, keys: Vec<Bytes>, rng: &mut SmallRng) -> Request {
        let (mut state, revision) = (self.keys_at(self.revision()).clone(), self.revision() + 1);
        let mut success = Vec::new();
        for key in keys {
            // A large value is stored apart, is never cached, and makes its overwrite pause.
            let padding = if rng.random_ratio(1, 8) { STATE_LARGE_RECORD_BYTES } else { 0 };
            let value = Bytes::from(format!("{key:?} at {revision}{}", " ".repeat(padding)));
            let lease = if rng.random() { self.lease } else { 0 };
            let prev_kv = state.get(&key).cloned();
            let kv = KeyValue {
                key: key.clone(),
                value: value.clone(),
                lease,
                create_revision: prev_kv.as_ref().map_or(revision, |it| it.create_revision),
                mod_revision: revision,
                version: prev_kv.as_ref().map_or(1, |it| it.version + 1),
            };
            state.insert(key.clone(), kv.clone());
            self.events.push(Event { r#type: EventType::Put.into(), kv: Some(kv), prev_kv });
            let put = pb::PutRequest { key, value, lease, ..Default::default() };
            success.push(pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) });
        }
        self.revisions.push(state);
        Request::Txn(pb::TxnRequest { success, ..Default::default() })
    }

    fn delete(&mut self, matches: impl Fn(&KeyValue) -> bool) {
        let (state, mod_revision) = (self.keys_at(self.revision()).clone(), self.revision() + 1);
        let (deleted, kept): (BTreeMap<_, _>, _) = state.into_iter().partition(|it| matches(&it.1));
        self.revisions.extend((!deleted.is_empty()).then_some(kept));
        self.events.extend(deleted.into_iter().map(|(key, previous)| Event {
            r#type: EventType::Delete.into(),
            kv: Some(KeyValue { key, mod_revision, ..Default::default() }),
            prev_kv: Some(previous),
        }));
    }
}
