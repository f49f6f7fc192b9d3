//! Watch tests on an in-memory state machine: `session` step by step, `stream` with its control
//! loop, `interleave` in random orders, `cores` on several threads.

mod cores;
mod interleave;
mod many;
mod session;
mod stream;

use std::sync::Arc;

use kijabi_machine::state::MemoryState;
use kijabi_machine::{Machine, Settings};
use kijabi_proto::command::command::Request as Command;
use kijabi_proto::command::{Batch, Command as Entry};
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::watch_request::RequestUnion;
use kijabi_proto::etcdserverpb::{ResponseHeader, WatchRequest, WatchResponse};
use kijabi_proto::mvccpb::event::EventType;
use prost::Message as _;

use super::session::{Session, WatchSource};
use crate::base::machine_lock::MachineLock;
use crate::hub::Hub;

/// A state machine and a hub.
pub(super) struct Fixture {
    pub(super) state: Arc<MemoryState>,
    pub(super) source: WatchSource,
    index: u64,
}

impl Fixture {
    pub(super) fn new() -> Self {
        let state = Arc::new(MemoryState::default());
        let machine = Machine::open(state.clone(), Settings::default()).unwrap();
        let source = WatchSource {
            machine: Arc::new(MachineLock::new(machine)),
            hub: Hub::new(1),
            header: Arc::new(|revision| ResponseHeader { revision, ..Default::default() }),
            connection: 0,
            fragment_bytes: 2000,
        };
        Self { state, source, index: 0 }
    }

    pub(super) fn apply(&mut self, request: Command) {
        self.apply_unpublished(request, true);
    }

    pub(super) fn apply_unpublished(&mut self, request: Command, publish: bool) {
        self.index += 1;
        let batch = Batch {
            commands: vec![Entry { request: Some(request), ..Default::default() }],
            ..Batch::default()
        };
        let mut machine = self.source.machine.write();
        let applied = machine.apply(0, self.index, 1, &batch).unwrap();
        self.state.write(&applied.state);
        drop(machine);
        if publish {
            self.source.hub.publish(&applied.events);
        }
    }

    pub(super) fn put(&mut self, key: &str, value: &str) {
        self.apply(put(key, value));
    }

    pub(super) fn delete(&mut self, key: &str) {
        let key = key.to_owned().into();
        self.apply(Command::DeleteRange(pb::DeleteRangeRequest { key, ..Default::default() }));
    }

    pub(super) fn compact(&mut self, revision: i64) {
        self.apply(Command::Compaction(pb::CompactionRequest { revision, physical: false }));
        let mut machine = self.source.machine.write();
        while let Some(step) = machine.compact_step(1000) {
            self.state.write(&step.state);
        }
    }

    /// Clears the ring as a restart does, leaving only the MVCC history.
    pub(super) fn clear_ring(&mut self) {
        self.source.hub = Hub::new(self.source.machine.read().revision());
    }
}

pub(super) fn put(key: &str, value: &str) -> Command {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    Command::Put(pb::PutRequest { key, value, ..Default::default() })
}

pub(super) fn create(key: &str, range_end: &str, start_revision: i64) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        key: key.to_owned().into(),
        range_end: range_end.to_owned().into(),
        start_revision,
        prev_kv: true,
        ..Default::default()
    }
}

pub(super) fn request(create: pb::WatchCreateRequest) -> WatchRequest {
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

pub(super) fn cancel(watch_id: i64) -> WatchRequest {
    let request = pb::WatchCancelRequest { watch_id };
    WatchRequest { request_union: Some(RequestUnion::CancelRequest(request)) }
}

pub(super) fn progress() -> WatchRequest {
    WatchRequest { request_union: Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})) }
}

/// Runs the session until it is idle, and returns its formatted responses.
pub(super) async fn settle(session: &mut Session) -> Vec<String> {
    let mut sent = Vec::new();
    loop {
        let is_drained = session.fetch();
        while let Some(read) = session.catch_up() {
            let batch = read.await.unwrap().unwrap();
            session.finish_catch_up(&batch);
        }
        let mut progressed = !is_drained;
        for response in take_responses(session) {
            sent.push(show(&response));
            progressed = true;
        }
        if !progressed {
            return sent;
        }
    }
}

/// Drains the outbox.
pub(super) fn take_responses(session: &mut Session) -> Vec<WatchResponse> {
    let chunks = std::iter::from_fn(|| session.next_bytes()).map(Result::unwrap);
    messages(&chunks.collect::<Vec<_>>().concat())
}

/// Decodes the messages in a body chunk.
pub(super) fn messages(mut chunk: &[u8]) -> Vec<WatchResponse> {
    let mut messages = Vec::new();
    while let [0, a, b, c, d, rest @ ..] = chunk {
        let (message, rest) = rest.split_at(u32::from_be_bytes([*a, *b, *c, *d]) as usize);
        messages.push(WatchResponse::decode(message).unwrap());
        chunk = rest;
    }
    assert!(chunk.is_empty());
    messages
}

pub(super) fn show(response: &WatchResponse) -> String {
    let revision = response.header.as_ref().unwrap().revision;
    let mut parts = vec![format!("{}@{revision}", response.watch_id)];
    let flags = [
        (response.created, "created"),
        (response.canceled, "canceled"),
        (response.fragment, "fragment"),
    ];
    parts.extend(flags.iter().filter(|(on, _)| *on).map(|(_, name)| (*name).to_owned()));
    if response.compact_revision != 0 {
        parts.push(format!("compacted={}", response.compact_revision));
    }
    if !response.cancel_reason.is_empty() {
        parts.push(format!("({})", response.cancel_reason));
    }
    for event in &response.events {
        let kv = event.kv.as_ref().unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let previous = event.prev_kv.as_ref().map(|kv| format!("<{}", text(&kv.value)));
        let change = match event.r#type() {
            EventType::Put => format!("{}={}", text(&kv.key), text(&kv.value)),
            EventType::Delete => format!("-{}", text(&kv.key)),
        };
        parts.push(format!("{}:{change}{}", kv.mod_revision, previous.unwrap_or_default()));
    }
    parts.join(" ")
}
