//! Test support: a state machine on an in-memory backend, and the transcripts' command language.
#![allow(dead_code, reason = "each test binary uses its own part")]
#![allow(clippy::unwrap_used, reason = "tests")]

pub(crate) mod counted;
pub(crate) mod script;

use std::sync::Arc;

use kijabi_machine::state::MemoryState;
use kijabi_machine::{
    Applied, Error, Exclusive, HistoryLimit, Machine, Outcome, RevisionEvents, Settings,
    read_history,
};
use kijabi_proto::command::command::Request;
use kijabi_proto::command::{Batch, Command};
use kijabi_proto::etcdserverpb as pb;

/// A state machine and its backend.
pub(crate) struct Store {
    pub(crate) state: Arc<MemoryState>,
    pub(crate) machine: Machine,
    pub(crate) now_ms: u64,
    log_index: u64,
    /// All watch events published so far.
    pub(crate) published: Vec<Arc<RevisionEvents>>,
}

pub(crate) const ALL_HISTORY: HistoryLimit =
    HistoryLimit { revisions_max: usize::MAX, bytes_max: usize::MAX };

impl Store {
    pub(crate) fn new() -> Self {
        let state = Arc::new(MemoryState::default());
        let mut machine = Machine::open(state.clone(), Settings::default()).unwrap();
        machine.leases_promote(0, 0);
        Self { state, machine, now_ms: 0, log_index: 0, published: Vec::new() }
    }

    pub(crate) fn reopen(&mut self) {
        self.machine = Machine::open(self.state.clone(), Settings::default()).unwrap();
        assert_eq!(self.machine.applied_index(), self.log_index, "APPLY-1");
        self.machine.leases_promote(self.now_ms, 0);
    }

    pub(crate) fn apply_all(&mut self, requests: Vec<Request>) -> Applied {
        self.log_index += 1;
        let commands = requests
            .into_iter()
            .map(|request| Command { request: Some(request), ..Default::default() });
        let batch = Batch { commands: commands.collect(), ..Batch::default() };
        let (reads, mut machine) = (self.reads(), Exclusive(&mut self.machine));
        let applied =
            Machine::apply_unpublished(&mut machine, self.now_ms, self.log_index, 1, &batch)
                .unwrap();
        if Machine::allows_readers(&batch) {
            assert_eq!(self.reads(), reads, "an unpublished entry is visible");
        }
        self.state.write(&applied.state);
        self.machine.publish();
        self.published.extend(applied.events.iter().cloned());
        applied
    }

    /// The results of each kind of range and compare, if the store is small.
    fn reads(&self) -> Vec<pb::TxnResponse> {
        let all =
            pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let plan = self.machine.range(&pb::RangeRequest { limit: 20, ..all.clone() }).unwrap();
        if plan.count() > 20 || plan.bytes() > 10_000 {
            return Vec::new();
        }
        let read = |request| self.machine.txn_read(&request).unwrap().fetch(&*self.state).unwrap();
        let mut results = Vec::new();
        for kv in plan.fetch(&*self.state).unwrap().kvs {
            use pb::compare::TargetUnion::*;
            let targets = [
                Version(kv.version),
                CreateRevision(kv.create_revision),
                ModRevision(kv.mod_revision),
                Value(kv.value),
                Lease(kv.lease),
            ];
            let compare = (0..).zip(targets.map(Some)).map(|(target, target_union)| pb::Compare {
                key: kv.key.clone(),
                target,
                target_union,
                ..Default::default()
            });
            results.push(read(pb::TxnRequest { compare: compare.collect(), ..Default::default() }));
        }
        let success = (0..5).map(|sort_target| {
            let range = pb::RangeRequest { sort_target, keys_only: sort_target < 2, ..all.clone() };
            pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(range)) }
        });
        results.push(read(pb::TxnRequest { success: success.collect(), ..Default::default() }));
        results
    }

    /// Applies a command in a log entry of its own.
    pub(crate) fn apply_command(&mut self, command: Command) -> Result<Outcome, Error> {
        self.log_index += 1;
        let batch = Batch { commands: vec![command], ..Batch::default() };
        let mut applied = self.machine.apply(self.now_ms, self.log_index, 1, &batch).unwrap();
        self.state.write(&applied.state);
        applied.outcomes.pop().unwrap()
    }

    pub(crate) fn apply(&mut self, request: Request) -> Result<Outcome, Error> {
        self.apply_all(vec![request]).outcomes.pop().unwrap()
    }

    pub(crate) fn put(&mut self, key: &str, value: &str) -> i64 {
        let put = pb::PutRequest {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            ..Default::default()
        };
        match self.apply(Request::Put(put)).unwrap() {
            Outcome::Put(response) => response.header.unwrap().revision,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        self.machine.range(request)?.fetch(&*self.state)
    }

    /// Reads history as an unsynced watcher does; `None` if `from` is compacted.
    pub(crate) fn watch(
        &self,
        key: &[u8],
        range_end: &[u8],
        from: i64,
        limit: HistoryLimit,
    ) -> Option<Vec<RevisionEvents>> {
        let range = kijabi_machine::KeyRange::of(key, range_end);
        let to = self.machine.revision();
        let history =
            read_history(&*self.state, from, to, limit, &|key| range.contains(key)).unwrap();
        if from < self.machine.compacted_revision() {
            return None;
        }
        let mut revisions = history.revisions;
        self.machine
            .plan_previous(&revisions)
            .fetch(&*self.state, &mut revisions, usize::MAX)
            .unwrap();
        Some(revisions)
    }
}
