//! Multiplexes client watches onto upstream watch streams, one per auth token, and resumes them
//! when a stream breaks.
//!
//! All state is under one lock, and nothing blocks on a client: a slow client's watchers are
//! detached until it drains its queue.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use futures::StreamExt as _;
use kijabi_common::tasks::{self, Shutdown};
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::watch_client::WatchClient;
use kijabi_proto::etcdserverpb::watch_request::RequestUnion;
use parking_lot::Mutex;
use prost::Message as _;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Status};

use super::broadcasts::{BroadcastId, Broadcasts, WatchKey, WatchOptions, WatcherId};
use super::fragment::fragments;
use super::queue::Queue;
use crate::limits::WATCH_RESUME_DELAY;
use crate::metadata::{REQUIRE_LEADER, TOKEN};
use crate::metrics::Metrics;
use crate::namespace::Namespace;
use crate::upstream::Upstream;

/// The watch id of responses that concern no single watch.
const NO_WATCH: i64 = -1;

/// The gRPC metadata that selects a client's upstream stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StreamKey {
    token: Option<Vec<u8>>,
    requires_leader: bool,
}

/// The watch multiplexer. Clones share it.
#[derive(Clone)]
pub(crate) struct Hub(Arc<Shared>);

struct Shared {
    upstream: Upstream,
    namespace: Namespace,
    receive_bytes_max: usize,
    metrics: Arc<Metrics>,
    shutdown: Shutdown,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    broadcasts: Broadcasts,
    clients: BTreeMap<u64, Client>,
    sessions: BTreeMap<u64, Session>,
    by_stream_key: BTreeMap<StreamKey, u64>,
    /// The session that carries each broadcast.
    session_of: BTreeMap<BroadcastId, u64>,
    /// Pending progress requests, by client.
    progress_requests: BTreeMap<u64, Progress>,
    /// The latest response header from any member.
    header: Option<pb::ResponseHeader>,
    last_id: u64,
}

struct Client {
    stream_key: StreamKey,
    responses: Queue<pb::WatchResponse>,
    next_id: i64,
}

/// A client's pending progress request.
struct Progress {
    /// Sessions that have not yet responded.
    waiting: BTreeSet<u64>,
    /// The header with the lowest revision so far.
    earliest: Option<pb::ResponseHeader>,
}

/// An upstream watch stream to one member.
struct Session {
    stream_key: StreamKey,
    requests: Queue<pb::WatchRequest>,
    /// Broadcasts that await their `created` response, in request order.
    creating: VecDeque<BroadcastId>,
    broadcasts: BTreeSet<BroadcastId>,
    stop: Shutdown,
}

fn request(union: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(union) }
}

// === impl StreamKey ===

impl StreamKey {
    pub(super) fn of(metadata: &MetadataMap) -> Self {
        let (name, value) = REQUIRE_LEADER;
        Self {
            token: metadata.get(TOKEN).map(|token| token.as_bytes().to_vec()),
            requires_leader: metadata.get(name).is_some_and(|given| given == value),
        }
    }

    fn metadata(&self) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        if let Some(token) = self.token.as_deref().and_then(|token| token.try_into().ok()) {
            metadata.insert(TOKEN, token);
        }
        if self.requires_leader {
            let (name, value) = REQUIRE_LEADER;
            metadata.insert(name, tonic::metadata::MetadataValue::from_static(value));
        }
        metadata
    }
}

// === impl Hub ===

impl Hub {
    pub(crate) fn new(
        upstream: Upstream,
        namespace: Namespace,
        receive_bytes_max: usize,
        metrics: Arc<Metrics>,
        shutdown: Shutdown,
    ) -> Self {
        let state = Mutex::default();
        Self(Arc::new(Shared { upstream, namespace, receive_bytes_max, metrics, shutdown, state }))
    }

    /// Resolves when the proxy shuts down.
    pub(super) async fn stopping(&self) {
        self.0.shutdown.wait().await;
    }

    /// Registers a client stream and returns its id.
    pub(super) fn register(
        &self,
        stream_key: StreamKey,
        responses: Queue<pb::WatchResponse>,
    ) -> u64 {
        let mut state = self.0.state.lock();
        state.last_id += 1;
        let id = state.last_id;
        state.clients.insert(id, Client { stream_key, responses, next_id: 0 });
        id
    }

    /// Removes a client and its watchers.
    pub(super) fn unregister(&self, client: u64) {
        let mut state = self.0.state.lock();
        state.clients.remove(&client);
        state.progress_requests.remove(&client);
        for watcher in state.broadcasts.of_client(client) {
            if let Some(broadcast) = state.broadcasts.remove(watcher) {
                state.close(broadcast);
            }
        }
    }

    /// Creates a watch for a client.
    pub(super) fn create(&self, client: u64, mut create: pb::WatchCreateRequest) {
        let mut state = self.0.state.lock();
        let state = &mut *state;
        let Some(stream) = state.clients.get_mut(&client) else { return };
        let id = (client, stream.assign_id(create.watch_id, client, &state.broadcasts));
        if state.broadcasts.contains(id) {
            return stream
                .reject(state.header, "mvcc: duplicate watch ID provided on the WatchStream");
        }
        self.0.namespace.range(&mut create.key, &mut create.range_end);
        let filtered = |kind| create.filters.contains(&(kind as i32));
        let options = WatchOptions {
            no_put: filtered(pb::watch_create_request::FilterType::Noput),
            no_delete: filtered(pb::watch_create_request::FilterType::Nodelete),
            watch_key: WatchKey {
                // Copy, because a slice would keep the whole request alive.
                key: bytes::Bytes::copy_from_slice(&create.key),
                end: bytes::Bytes::copy_from_slice(&create.range_end),
                prev_kv: create.prev_kv,
                requires_leader: stream.stream_key.requires_leader,
            },
            start_revision: create.start_revision,
            progress: create.progress_notify,
            fragment: create.fragment,
        };
        let stream_key = stream.stream_key.clone();
        let broadcast = state.broadcasts.add(id, options);
        self.open(state, stream_key, client, broadcast);
    }

    /// Cancels a watch of a client.
    pub(super) fn cancel(&self, client: u64, id: i64) {
        let mut state = self.0.state.lock();
        if !state.broadcasts.contains((client, id)) {
            return;
        }
        if let Some(broadcast) = state.broadcasts.remove((client, id)) {
            state.close(broadcast);
        }
        if let Some(client) = state.clients.get(&client) {
            client.send(pb::WatchResponse {
                header: state.header,
                watch_id: id,
                canceled: true,
                ..Default::default()
            });
        }
    }

    /// Forwards a client's progress request to the members.
    // Differs from etcd: its proxy ignores progress requests.
    pub(super) fn request_progress(&self, client: u64) {
        self.0.state.lock().request_progress(client);
    }

    /// Resumes the watchers that were detached while the client's queue was full.
    pub(super) fn resume(&self, client: u64) {
        let watchers = self.0.state.lock().broadcasts.of_client(client);
        self.reopen(watchers);
    }

    fn reopen(&self, watchers: Vec<WatcherId>) {
        let mut state = self.0.state.lock();
        for watcher in watchers {
            let Some(stream_key) =
                state.clients.get(&watcher.0).map(|client| client.stream_key.clone())
            else {
                continue;
            };
            if let Some(broadcast) = state.broadcasts.reopen(watcher) {
                self.open(&mut state, stream_key, watcher.0, broadcast);
            }
        }
    }

    /// Creates a broadcast's upstream watch on the session for `stream_key`.
    fn open(&self, state: &mut State, stream_key: StreamKey, client: u64, broadcast: BroadcastId) {
        let Some(create) = state.broadcasts.request(broadcast) else { return };
        let id = match state.by_stream_key.get(&stream_key) {
            Some(id) => *id,
            None => self.start_session(state, stream_key),
        };
        state.session_of.insert(broadcast, id);
        let Some(session) = state.sessions.get_mut(&id) else { return };
        session.creating.push_back(broadcast);
        session.broadcasts.insert(broadcast);
        session.requests.push(request(RequestUnion::CreateRequest(create)), 0);
        // An in-flight progress response does not cover the new watch.
        if state.progress_requests.contains_key(&client) {
            state.request_progress(client);
        }
    }

    fn start_session(&self, state: &mut State, stream_key: StreamKey) -> u64 {
        state.last_id += 1;
        let (id, stop) = (state.last_id, self.0.shutdown.child());
        let requests = Queue::default();
        let session = Session {
            stream_key: stream_key.clone(),
            requests: requests.clone(),
            creating: VecDeque::new(),
            broadcasts: BTreeSet::new(),
            stop: stop.clone(),
        };
        state.sessions.insert(id, session);
        state.by_stream_key.insert(stream_key.clone(), id);
        let hub = self.clone();
        drop(tasks::spawn_until("watch stream", stop, async move {
            let status = hub.run_session(id, &stream_key, requests).await;
            hub.disconnect(id, status).await;
        }));
        id
    }

    /// Runs an upstream stream and dispatches its responses until it ends.
    async fn run_session(
        &self,
        id: u64,
        stream_key: &StreamKey,
        requests: Queue<pb::WatchRequest>,
    ) -> Status {
        let requests = futures::stream::poll_fn(move |context| requests.poll(context));
        let requests = requests.filter_map(|request| std::future::ready(request.ok()));
        let mut call = Request::new(requests);
        *call.metadata_mut() = stream_key.metadata();
        let mut client = WatchClient::new(self.0.upstream.clone())
            .max_decoding_message_size(self.0.receive_bytes_max);
        let mut responses = match client.watch(call).await {
            Ok(responses) => responses.into_inner(),
            Err(status) => return status,
        };
        loop {
            match responses.message().await {
                Ok(Some(response)) => self.receive(id, response),
                Ok(None) => return Status::unavailable("the member ended the stream"),
                Err(status) => return status,
            }
        }
    }

    fn receive(&self, id: u64, mut response: pb::WatchResponse) {
        self.0.namespace.strip_events(&mut response);
        let mut state = self.0.state.lock();
        state.header = response.header.or(state.header);
        let Some(session) = state.sessions.get_mut(&id) else { return };
        // A rejected watch has no id, so `created` responses are matched by request order.
        let created = if response.created { session.creating.pop_front() } else { None };
        let Some(broadcast) =
            created.or((response.watch_id != NO_WATCH).then_some(response.watch_id))
        else {
            return state.on_progress(id, response.header);
        };
        let State { broadcasts, clients, .. } = &mut *state;
        let shared = broadcasts.watcher_count(broadcast).saturating_sub(1);
        let unused =
            broadcasts.receive(broadcast, &response, &mut |(client, _), may_split, outgoing| {
                let Some(client) = clients.get(&client) else { return true };
                let parts = fragments(outgoing, may_split).into_iter();
                client.responses.try_push(parts.map(|part| {
                    let bytes = part.encoded_len();
                    (part, bytes)
                }))
            });
        if !response.events.is_empty() {
            self.0.metrics.events_coalesced.inc_by(shared as u64);
        }
        if let Some(broadcast) = unused {
            state.close(broadcast);
            // Watchers that moved to another session need its progress instead.
            let progress_requests: Vec<u64> = state.progress_requests.keys().copied().collect();
            for client in progress_requests {
                state.request_progress(client);
            }
        } else if response.canceled {
            state.detach(broadcast);
        }
    }

    /// Number of upstream watches saved by coalescing.
    pub(crate) fn coalesced(&self) -> usize {
        self.0.state.lock().broadcasts.coalesced()
    }

    /// Resumes the watchers of a broken stream, or fails their clients if the error is permanent.
    async fn disconnect(&self, id: u64, status: Status) {
        let watchers: Vec<WatcherId> = {
            let mut state = self.0.state.lock();
            let Some(session) = state.end_session(id) else { return };
            session
                .broadcasts
                .iter()
                .flat_map(|broadcast| state.broadcasts.disconnect(*broadcast))
                .collect()
        };
        tracing::debug!(%status, watchers = watchers.len(), "a watch stream to a member ended");
        if !is_retryable(&status) {
            let state = self.0.state.lock();
            let clients: BTreeSet<u64> = watchers.iter().map(|(client, _)| *client).collect();
            for client in clients.iter().filter_map(|client| state.clients.get(client)) {
                client.responses.end(Err(status.clone()));
            }
            return;
        }
        tokio::time::sleep(WATCH_RESUME_DELAY).await;
        self.reopen(watchers);
    }
}

/// Whether a stream may be reopened after this error. "No leader" is not retried: only clients that
/// require a leader get it.
fn is_retryable(status: &Status) -> bool {
    let transient = [Code::Unavailable, Code::Internal, Code::Cancelled, Code::Unknown];
    transient.contains(&status.code()) && status.message() != "etcdserver: no leader"
}

// === impl State ===

impl State {
    /// Cancels a broadcast's upstream watch.
    fn close(&mut self, broadcast: BroadcastId) {
        if let Some(session) = self.session_of.get(&broadcast).and_then(|id| self.sessions.get(id))
        {
            let cancel = pb::WatchCancelRequest { watch_id: broadcast };
            session.requests.push(request(RequestUnion::CancelRequest(cancel)), 0);
        }
        self.detach(broadcast);
    }

    /// Removes a broadcast from its session, and closes the session if it is then empty.
    fn detach(&mut self, broadcast: BroadcastId) {
        let Some(id) = self.session_of.remove(&broadcast) else { return };
        let Some(session) = self.sessions.get_mut(&id) else { return };
        session.broadcasts.remove(&broadcast);
        if session.broadcasts.is_empty()
            && let Some(session) = self.end_session(id)
        {
            session.stop.trigger();
        }
    }

    fn end_session(&mut self, id: u64) -> Option<Session> {
        let session = self.sessions.remove(&id)?;
        self.by_stream_key.remove(&session.stream_key);
        for broadcast in &session.broadcasts {
            self.session_of.remove(broadcast);
        }
        Some(session)
    }

    /// Requests progress from every session that carries one of the client's watches. A detached
    /// watcher is unsynced, so the request is then dropped, as a member would do.
    fn request_progress(&mut self, client: u64) {
        let watchers = self.broadcasts.of_client(client);
        let session_of = watchers
            .iter()
            .map(|watcher| self.session_of.get(&self.broadcasts.broadcast_of(*watcher)?).copied())
            .collect::<Option<BTreeSet<u64>>>();
        let sessions = session_of.filter(|sessions| !sessions.is_empty());
        for session in sessions.iter().flatten().filter_map(|id| self.sessions.get(id)) {
            let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
            session.requests.try_push([(request(progress), 0)]);
        }
        match sessions {
            Some(waiting) => {
                drop(self.progress_requests.insert(client, Progress { waiting, earliest: None }));
            }
            None => drop(self.progress_requests.remove(&client)),
        }
    }

    /// Handles a session's progress notification. A client gets its response once all of its
    /// sessions have reported.
    fn on_progress(&mut self, session: u64, header: Option<pb::ResponseHeader>) {
        let revision = |header: &Option<pb::ResponseHeader>| {
            header.as_ref().map_or(i64::MAX, |header| header.revision)
        };
        let Self { progress_requests, clients, broadcasts, session_of, .. } = self;
        // A notification sent before the member created a watch does not cover that watch.
        let is_covered = |watcher: &WatcherId| {
            let broadcast = broadcasts.broadcast_of(*watcher);
            broadcast.is_some_and(|broadcast| {
                session_of.get(&broadcast) != Some(&session) || broadcasts.is_created(broadcast)
            })
        };
        progress_requests.retain(|id, Progress { waiting, earliest }| {
            if !waiting.contains(&session) || !broadcasts.of_client(*id).iter().all(is_covered) {
                return true;
            }
            waiting.remove(&session);
            if revision(&header) < revision(earliest) {
                *earliest = header;
            }
            if waiting.is_empty()
                && let Some(client) = clients.get(id)
            {
                let (header, watch_id) = (*earliest, NO_WATCH);
                client.send(pb::WatchResponse { header, watch_id, ..Default::default() });
            }
            !waiting.is_empty()
        });
    }
}

// === impl Client ===

impl Client {
    /// The id the client chose, or the next free one.
    fn assign_id(&mut self, chosen: i64, client: u64, broadcasts: &Broadcasts) -> i64 {
        if chosen != 0 {
            return chosen;
        }
        while broadcasts.contains((client, self.next_id)) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// Queues the response to a client's request. Needs no limit, because requests are read only
    /// while the queue has capacity.
    fn send(&self, response: pb::WatchResponse) {
        let bytes = response.encoded_len();
        self.responses.push(response, bytes);
    }

    fn reject(&self, header: Option<pb::ResponseHeader>, reason: &str) {
        self.send(pb::WatchResponse {
            header,
            watch_id: NO_WATCH,
            created: true,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..Default::default()
        });
    }
}
