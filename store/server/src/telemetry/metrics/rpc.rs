//! The gRPC server metrics, under the names that etcd's dashboards use.
//!
//! As in etcd, all series start at zero, so that `rate()` shows the first error. A request finds
//! its counters with one uncontended map lookup.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use kijabi_common::clock::{self, Instant};
use parking_lot::RwLock;
use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, Opts, Registry,
};
use tonic::Code;

use super::{exponential, labelled_histogram, register};

/// The codes in the order of their numbers, as grpc-go names them.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// Distinct client versions that get their own series; the rest count as unknown.
const CLIENT_VERSIONS_MAX: usize = 64;
const UNKNOWN_VERSION: &str = "unknown";

/// The name and type of an RPC.
#[derive(Clone, Debug)]
pub(crate) struct RpcInfo {
    /// `etcdserverpb.KV`.
    pub(crate) service: String,
    /// `Range`.
    pub(crate) method: String,
    /// Whether the client streams.
    pub(crate) client_streaming: bool,
    /// Whether the server streams.
    pub(crate) server_streaming: bool,
}

/// The counters of all RPCs.
#[derive(Debug)]
pub(crate) struct RpcMetrics {
    methods: HashMap<String, Arc<MethodMetrics>>,
    client_requests: IntCounterVec,
    versions: RwLock<HashMap<String, [IntCounter; 2]>>,
}

/// The counters of one RPC.
#[derive(Debug)]
pub(crate) struct MethodMetrics {
    started: IntCounter,
    received: IntCounter,
    sent: IntCounter,
    handled: HandledCounters,
    seconds: Option<Histogram>,
    request: Option<RequestSeconds>,
    received_bytes: IntCounter,
    sent_bytes: IntCounter,
    is_streaming: bool,
}

/// An RPC's completions by status code. Created lazily: doing it for all RPCs would take a tenth of
/// the startup time.
#[derive(Debug)]
struct HandledCounters {
    family: IntCounterVec,
    rpc: RpcInfo,
    by_code: OnceLock<Vec<IntCounter>>,
}

/// An RPC's series of `etcd_server_request_duration_seconds`, made at its first failure or success.
#[derive(Debug)]
struct RequestSeconds {
    family: HistogramVec,
    kind: String,
    by_success: [OnceLock<Histogram>; 2],
}

impl RequestSeconds {
    // Differs from etcd: a transaction that only reads is a `Txn` too, not a `ReadonlyTxn`.
    fn new(rpc: &RpcInfo, family: &HistogramVec) -> Option<Self> {
        let kind = match rpc.method.as_str() {
            "Compact" => "Compaction".to_owned(),
            "Range" | "Put" | "DeleteRange" | "Txn" | "LeaseGrant" | "LeaseRevoke" | "Alarm" => {
                rpc.method.clone()
            }
            method if rpc.service == "etcdserverpb.Auth" => {
                format!("Auth{}", method.trim_start_matches("Auth"))
            }
            _ => return None,
        };
        Some(Self { family: family.clone(), kind, by_success: Default::default() })
    }

    fn observe(&self, is_success: bool, seconds: f64) {
        let series = || self.family.with_label_values(&[&self.kind, &is_success.to_string()]);
        self.by_success[usize::from(is_success)].get_or_init(series).observe(seconds);
    }
}

/// An RPC in progress. Dropping it before `end` counts it as cancelled.
#[derive(Debug)]
pub(crate) struct Call {
    method: Arc<MethodMetrics>,
    started: Instant,
    ended: bool,
}

fn counters(registry: &Registry, name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
    register(registry, IntCounterVec::new(Opts::new(name, help), labels))
}

const LABELS: [&str; 3] = ["grpc_type", "grpc_service", "grpc_method"];

// === impl RpcMetrics ===

impl RpcMetrics {
    /// Counters of `rpcs`; with `extensive`, their latencies, too.
    pub(crate) fn new(registry: &Registry, rpcs: &[RpcInfo], extensive: bool) -> Self {
        let make = |name: &str, help: &str| counters(registry, name, help, &LABELS);
        let started = make("grpc_server_started_total", "RPCs started on the server.");
        let received = make("grpc_server_msg_received_total", "RPC messages received.");
        let sent = make("grpc_server_msg_sent_total", "RPC messages sent.");
        let labels = [LABELS[0], LABELS[1], LABELS[2], "grpc_code"];
        let help = "RPCs completed on the server, regardless of success or failure.";
        let handled = counters(registry, "grpc_server_handled_total", help, &labels);
        let seconds = extensive.then(|| {
            let name = "grpc_server_handling_seconds";
            let options = HistogramOpts::new(name, "Response latency of RPCs, in seconds.");
            register(registry, HistogramVec::new(options, &LABELS))
        });
        let bytes = |name: &str, help: &str| register(registry, IntCounter::new(name, help));
        let received_bytes = bytes(
            "etcd_network_client_grpc_received_bytes_total",
            "Bytes received from gRPC clients.",
        );
        let sent_bytes =
            bytes("etcd_network_client_grpc_sent_bytes_total", "Bytes sent to gRPC clients.");
        let requests = labelled_histogram(
            registry,
            "etcd_server_request_duration_seconds",
            "How long requests take, by type.",
            exponential(0.001, 2.0, 14),
            &["type", "success"],
        );
        let mut methods = HashMap::new();
        for rpc in rpcs {
            let labels = [rpc.kind(), rpc.service.as_str(), rpc.method.as_str()];
            let metrics = MethodMetrics {
                started: started.with_label_values(&labels),
                received: received.with_label_values(&labels),
                sent: sent.with_label_values(&labels),
                handled: HandledCounters {
                    family: handled.clone(),
                    rpc: rpc.clone(),
                    by_code: OnceLock::new(),
                },
                seconds: seconds.as_ref().map(|seconds| seconds.with_label_values(&labels)),
                request: RequestSeconds::new(rpc, &requests),
                received_bytes: received_bytes.clone(),
                sent_bytes: sent_bytes.clone(),
                is_streaming: rpc.client_streaming || rpc.server_streaming,
            };
            methods.insert(format!("/{}/{}", rpc.service, rpc.method), Arc::new(metrics));
        }
        let client_requests = counters(
            registry,
            "etcd_server_client_requests_total",
            "Client requests, by the version of the API that the client speaks.",
            &["type", "client_api_version"],
        );
        Self { methods, client_requests, versions: RwLock::default() }
    }

    /// Creates the series of RPCs that were never called.
    pub(super) fn init_series(&self) {
        for method in self.methods.values() {
            method.handled.by_code();
        }
    }

    /// Counts the start of a call to `path`; `None` if there is no such RPC.
    pub(crate) fn begin(&self, path: &str, client_version: Option<&str>) -> Option<Call> {
        let method = Arc::clone(self.methods.get(path)?);
        method.started.inc();
        self.count_client(client_version.unwrap_or(UNKNOWN_VERSION), method.is_streaming);
        Some(Call { method, started: clock::now(), ended: false })
    }

    fn count_client(&self, version: &str, is_streaming: bool) {
        if let Some(counters) = self.versions.read().get(version) {
            counters[usize::from(is_streaming)].inc();
            return;
        }
        let mut versions = self.versions.write();
        // Differs from etcd: the cardinality of this client-supplied label is bounded.
        let full = versions.len() >= CLIENT_VERSIONS_MAX || version.len() > 32;
        let version = if full { UNKNOWN_VERSION } else { version };
        let counter = |kind: &str| self.client_requests.with_label_values(&[kind, version]);
        let counters = [counter("unary"), counter("stream")];
        counters[usize::from(is_streaming)].inc();
        versions.entry(version.to_owned()).or_insert(counters);
    }
}

// === impl RpcInfo ===

impl RpcInfo {
    fn kind(&self) -> &'static str {
        match (self.client_streaming, self.server_streaming) {
            (false, false) => "unary",
            (true, false) => "client_stream",
            (false, true) => "server_stream",
            (true, true) => "bidi_stream",
        }
    }
}

// === impl HandledCounters ===

impl HandledCounters {
    fn by_code(&self) -> &[IntCounter] {
        let Self { family, rpc, by_code } = self;
        let counter =
            |code: &&str| family.with_label_values(&[rpc.kind(), &rpc.service, &rpc.method, code]);
        by_code.get_or_init(|| CODES.iter().map(counter).collect())
    }
}

// === impl MethodMetrics ===

impl MethodMetrics {
    /// Counts received messages.
    pub(crate) fn received(&self, messages: u64, bytes: u64) {
        self.received.inc_by(messages);
        self.received_bytes.inc_by(bytes);
    }

    /// Counts messages passed to the transport.
    pub(crate) fn sent(&self, messages: u64, bytes: u64) {
        self.sent.inc_by(messages);
        self.sent_bytes.inc_by(bytes);
    }
}

// === impl Call ===

impl Call {
    /// The counters of its RPC.
    pub(crate) fn method(&self) -> &Arc<MethodMetrics> {
        &self.method
    }

    /// Records the call's status and duration, once.
    pub(crate) fn end(&mut self, code: Code) {
        if std::mem::replace(&mut self.ended, true) {
            return;
        }
        if let Some(handled) = self.method.handled.by_code().get(code as usize) {
            handled.inc();
        }
        let took = self.started.elapsed().as_secs_f64();
        if let Some(seconds) = &self.method.seconds {
            seconds.observe(took);
        }
        if let Some(request) = &self.method.request {
            request.observe(code == Code::Ok, took);
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.end(Code::Cancelled);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_named_in_order() {
        let named = |code: Code| CODES[code as usize];
        assert_eq!(named(Code::Ok), "OK");
        assert_eq!(named(Code::Cancelled), "Canceled");
        assert_eq!(named(Code::OutOfRange), "OutOfRange");
        assert_eq!(named(Code::Unauthenticated), "Unauthenticated");
    }

    #[test]
    fn client_version_cardinality_is_bounded() {
        let rpc = RpcInfo {
            service: "s".into(),
            method: "m".into(),
            client_streaming: false,
            server_streaming: false,
        };
        let registry = Registry::new();
        let metrics = RpcMetrics::new(&registry, &[rpc], false);
        for number in 0..10_000 {
            drop(metrics.begin("/s/m", Some(&format!("3.{number}"))));
        }
        assert!(metrics.begin("/s/other", None).is_none());
        assert!(metrics.versions.read().len() <= CLIENT_VERSIONS_MAX + 1);
        let families = registry.gather();
        let started = families.iter().find(|f| f.name() == "grpc_server_started_total").unwrap();
        assert!((started.get_metric()[0].get_counter().get_value() - 10_000.0).abs() < 0.5);
    }
}
