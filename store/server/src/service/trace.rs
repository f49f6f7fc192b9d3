//! Counts requests for keys, and logs those that are slow, large or denied, so that an operator can
//! find their client. Values are never logged.

use std::hash::{BuildHasher as _, RandomState};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use kijabi_common::clock::{self, Instant};
use kijabi_machine::Caller;
use kijabi_proto::etcdserverpb::request_op::Request as Op;
use kijabi_proto::usage::Counts;
use kijabi_proto::{EtcdError, etcdserverpb as pb};
use prost::Message;
use tonic::body::Body;
use tonic::{Request, Response, Status};

use super::Connection;
use super::range::{BodyOverride, KeyCount};
use crate::security::tls::PeerIdentity;
use crate::telemetry::logging::Repeats;
use crate::telemetry::logging::lines::{self, RequestStats};
use crate::telemetry::usage::{Client, Usage};

/// Requests or responses of at least this size are logged even if they are fast.
const LARGE_REQUEST_BYTES: usize = 1 << 20;
const LARGE_RESPONSE_BYTES: usize = 8 << 20;
/// Bytes of a key that are logged.
const KEY_BYTES_MAX: usize = 256;
/// The refusals that are logged.
const DENIALS: [EtcdError; 5] = [
    EtcdError::InvalidAuthToken,
    EtcdError::AuthOldRevision,
    EtcdError::AuthFailed,
    EtcdError::UserEmpty,
    EtcdError::PermissionDenied,
];
/// Clients are spread over so many rate limits, so that a noisy one hides few others.
const DENIAL_LIMITS: u64 = 16;

pub(crate) struct RequestLog {
    slow_threshold: Duration,
    /// Keyed by method, size and single key or range, so that an expensive client's victims do not
    /// use up its log lines.
    repeats: Repeats<(String, bool, bool)>,
    denials: Repeats<(usize, u64)>,
    spread: RandomState,
    pub(crate) usage: Arc<Usage>,
}

/// The steps of a request, in the order of [`RequestStats::steps`].
#[derive(Clone, Copy)]
pub(super) enum Step {
    Raft,
    Read,
    Send,
}

/// A request in progress. It is logged on drop, which includes cancellation.
pub(super) struct Trace {
    log: Arc<RequestLog>,
    path: &'static str,
    stats: RequestStats,
    range: Box<pb::RangeRequest>,
    step: (Step, Instant),
    is_write: bool,
    is_refused: bool,
}

impl RequestLog {
    pub(super) fn new(slow_threshold: Duration) -> Arc<Self> {
        Arc::new(Self {
            slow_threshold,
            repeats: Repeats::default(),
            denials: Repeats::default(),
            spread: RandomState::new(),
            usage: Arc::default(),
        })
    }

    /// Starts tracing a request on the keys of `range`.
    pub(super) fn begin(
        self: &Arc<Self>,
        path: &'static str,
        request: &Request<impl Message>,
        range: pb::RangeRequest,
    ) -> Trace {
        let extensions = request.extensions();
        let stats = RequestStats {
            remote: extensions.get::<Connection>().and_then(|it| it.remote),
            user: extensions.get::<PeerIdentity>().map(|it| Arc::clone(&it.common_name)),
            request_bytes: request.get_ref().encoded_len(),
            ..RequestStats::default()
        };
        Trace {
            log: Arc::clone(self),
            path,
            stats,
            range: Box::new(range),
            step: (Step::Raft, clock::now()),
            is_write: false,
            is_refused: false,
        }
    }

    /// Logs a request that was refused for its credentials or rights.
    pub(super) fn log_if_denied(
        &self,
        path: &str,
        remote: Option<SocketAddr>,
        user: Option<&str>,
        range: Option<&pb::RangeRequest>,
        status: &Status,
    ) {
        let Some(kind) = DENIALS.iter().position(|it| it.text() == status.message()) else {
            return;
        };
        let limit = self.spread.hash_one((remote.map(|it| it.ip()), user)) % DENIAL_LIMITS;
        if let Some(omitted) = self.denials.admit((kind, limit)) {
            let content = range.map(describe).unwrap_or_default();
            lines::denied_request(path, remote, user, &content, status.message(), omitted);
        }
    }

    /// Logs a slow call of a service other than KV. `path` must be a known method.
    pub(crate) fn log_if_slow(&self, path: &str, remote: Option<SocketAddr>, took: Duration) {
        if took > self.slow_threshold
            && let Some(omitted) = self.repeats.admit((path.to_owned(), false, false))
        {
            lines::slow_request(path, remote, took, omitted);
        }
    }
}

impl Trace {
    pub(super) fn of_write(mut self, is_write: bool) -> Self {
        self.is_write = is_write;
        self
    }

    pub(super) fn set_caller(&mut self, caller: &Caller) {
        if let Caller::User { name, .. } = caller {
            self.stats.user = Some(Arc::clone(name));
        }
    }

    /// Begins a step, and returns how long the last one took.
    pub(super) fn step(&mut self, next: Step) -> Duration {
        let (last, since) = std::mem::replace(&mut self.step, (next, clock::now()));
        self.stats.steps[last as usize] += self.step.1 - since;
        self.step.1 - since
    }

    /// Ends the trace with an error, or with a response and the number of its keys.
    pub(super) fn end<T: Message>(
        mut self,
        result: Result<(Response<T>, usize), Status>,
    ) -> Result<Response<T>, Status> {
        if let Err(status) = &result {
            self.is_refused = true;
            let RequestStats { remote, user, .. } = &self.stats;
            self.log.log_if_denied(self.path, *remote, user.as_deref(), Some(&self.range), status);
        }
        result.map(|(response, keys)| self.finish(response, keys))
    }

    /// The trace of a streamed response ends once that has been sent.
    fn finish<T: Message>(mut self, response: Response<T>, keys: usize) -> Response<T> {
        self.stats.keys = response.extensions().get::<KeyCount>().map_or(keys, |keys| keys.0);
        let Some(streamed) = response.extensions().get::<BodyOverride>() else {
            self.stats.response_bytes = response.get_ref().encoded_len();
            return response;
        };
        self.step(Step::Send);
        streamed.wrap(|body| {
            Body::new(body.map_frame(move |frame| {
                self.sent(frame.data_ref().map_or(0, Bytes::len));
                frame
            }))
        });
        response
    }

    fn sent(&mut self, bytes: usize) {
        self.stats.response_bytes += bytes;
    }

    fn count(&mut self) {
        let Self { log, stats, range, .. } = self;
        let client = Client { address: stats.remote.map(|it| it.ip()), user: stats.user.take() };
        let counts = Counts {
            calls: 1,
            writes: self.is_write.into(),
            refusals: self.is_refused.into(),
            received_bytes: stats.request_bytes as u64,
            sent_bytes: stats.response_bytes as u64,
            watches: 0,
        };
        log.usage.count(&client, Some(&range.key[..]).filter(|it| !it.is_empty()), &counts);
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        self.step(Step::Send);
        let Self { log, path, stats, range, .. } = &*self;
        let is_large = stats.request_bytes >= LARGE_REQUEST_BYTES
            || stats.response_bytes >= LARGE_RESPONSE_BYTES;
        if (is_large || stats.steps.iter().sum::<Duration>() > log.slow_threshold)
            && let Some(omitted) =
                log.repeats.admit(((*path).to_owned(), is_large, range.range_end.is_empty()))
        {
            lines::expensive_request(path, stats, &describe(range), omitted);
        } else if tracing::enabled!(tracing::Level::DEBUG) {
            lines::request(path, stats, &describe(range));
        }
        if log.usage.is_sampled() {
            self.count();
        }
    }
}

pub(super) fn keys(key: &Bytes, range_end: &Bytes) -> pb::RangeRequest {
    pb::RangeRequest { key: key.clone(), range_end: range_end.clone(), ..Default::default() }
}

/// The first range of a transaction, or else its first key.
pub(super) fn keys_of_txn(txn: &pb::TxnRequest) -> pb::RangeRequest {
    let ops = txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref());
    let ranges = ops.map(|op| match op {
        Op::RequestRange(range) => range.clone(),
        Op::RequestPut(put) => keys(&put.key, &Bytes::new()),
        Op::RequestDeleteRange(delete) => keys(&delete.key, &delete.range_end),
        Op::RequestTxn(nested) => keys_of_txn(nested),
    });
    let compared = || txn.compare.first().map(|it| keys(&it.key, &it.range_end));
    ranges.min_by_key(|range| range.range_end.is_empty()).or_else(compared).unwrap_or_default()
}

fn describe(range: &pb::RangeRequest) -> String {
    let text = |key: &[u8]| format!("\"{}\"", key[..key.len().min(KEY_BYTES_MAX)].escape_ascii());
    let fields = [
        Some(format!("key:{}", text(&range.key))),
        (!range.range_end.is_empty()).then(|| format!("range_end:{}", text(&range.range_end))),
        (range.limit != 0).then(|| format!("limit:{}", range.limit)),
        (range.revision != 0).then(|| format!("revision:{}", range.revision)),
        (range.sort_target != 0)
            .then(|| format!("sort_target:{}", range.sort_target().as_str_name())),
        range.keys_only.then(|| "keys_only:true".to_owned()),
        range.count_only.then(|| "count_only:true".to_owned()),
    ];
    fields.into_iter().flatten().collect::<Vec<_>>().join(" ")
}
