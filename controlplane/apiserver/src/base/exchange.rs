//! The request and response types that pass between the filter chain and the handlers.
//!
//! Warnings and audit annotations are collected apart from the response, because a handler may find
//! them before it has one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use hyper::upgrade::OnUpgrade;
use kijabi_common::clock::{self, Instant};
use parking_lot::Mutex;
use serde_json::Value;

use crate::base::body::{self, RequestBody, ResponseBody};
use crate::base::request::RequestInfo;
use crate::base::status::ApiError;
use crate::base::user::User;

/// Most warnings one request may collect; the rest are dropped.
const WARNINGS_MAX: usize = 128;

/// An HTTP response.
pub(crate) type Response = http::Response<ResponseBody>;

/// A request that was authenticated and authorized.
#[derive(Debug)]
pub(crate) struct ApiRequest {
    /// The parsed method and URL.
    pub(crate) info: RequestInfo,
    /// The requesting user, after impersonation.
    pub(crate) user: User,
    /// The method.
    pub(crate) method: Method,
    /// The headers; identity headers of proxies are already gone.
    pub(crate) headers: HeaderMap,
    /// The body, unread.
    pub(crate) body: RequestBody,
    /// Where warnings for the client go.
    pub(crate) warnings: Warnings,
    /// The connection, if the request asks for a protocol upgrade.
    pub(crate) upgrade: Option<OnUpgrade>,
}

/// Serves resource requests: everything below `/api/v1/` and `/apis/<group>/<version>/`.
pub(crate) trait ResourceHandler: Send + Sync {
    /// Handles a request. Errors are returned as responses.
    fn handle(&self, request: ApiRequest) -> BoxFuture<'static, Response>;
}

/// Most audit annotations of one request; the rest are dropped.
const ANNOTATIONS_MAX: usize = 256;

/// Collects a request's client warnings and audit annotations. Clones share the collection.
#[derive(Clone, Debug, Default)]
pub(crate) struct Warnings(Arc<Mutex<RequestContext>>);

#[derive(Debug, Default)]
struct RequestContext {
    warnings: Vec<String>,
    annotations: BTreeMap<String, String>,
    audited: AuditLevel,
    requested: Option<Value>,
    caller: Caller,
    /// The time spent waiting for others, and the end of the last such wait.
    waited: (Duration, Option<Instant>),
}

/// Marks a response whose body no audit policy may log, because none could tell that it has a Secret.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Confidential;

/// What the history notes of a write's origin, beside its user.
#[derive(Debug, Default)]
pub(crate) struct Caller {
    pub(crate) address: Option<std::net::SocketAddr>,
    pub(crate) impersonator: Option<String>,
}

/// How much of the request object is kept for the audit log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum AuditLevel {
    #[default]
    None,
    /// Only the fields that identify the object.
    Metadata,
    Object,
}

impl Warnings {
    /// Adds a warning, once.
    pub(crate) fn add(&self, text: impl Into<String>) {
        let text = text.into();
        let all = &mut self.0.lock().warnings;
        if all.len() < WARNINGS_MAX && !all.contains(&text) {
            all.push(text);
        }
    }

    /// All warnings, in order, leaving none.
    pub(crate) fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().warnings)
    }

    /// Waits for something that is not this server's own work. Waits that overlap count once.
    pub(crate) async fn wait<T>(&self, other: impl Future<Output = T>) -> T {
        let began = clock::now();
        let output = other.await;
        let (now, (total, last_end)) = (clock::now(), &mut self.0.lock().waited);
        *total += now - last_end.replace(now).map_or(began, |end| end.max(began));
        output
    }

    /// The time spent in [`Self::wait`].
    pub(crate) fn waiting(&self) -> Duration {
        self.0.lock().waited.0
    }

    pub(crate) fn caller(&self) -> parking_lot::MappedMutexGuard<'_, Caller> {
        parking_lot::MutexGuard::map(self.0.lock(), |context| &mut context.caller)
    }

    /// Sets the audit level.
    pub(crate) fn audit(&self, audited: AuditLevel) {
        self.0.lock().audited = audited;
    }

    /// Whether the request is logged.
    pub(crate) fn is_audited(&self) -> bool {
        self.0.lock().audited != AuditLevel::None
    }

    /// Records the request object for the audit log.
    pub(crate) fn requested(&self, object: &Value) {
        let mut context = self.0.lock();
        context.requested = match context.audited {
            AuditLevel::None => return,
            AuditLevel::Metadata => {
                let named = |field: &str| (field.to_owned(), object["metadata"][field].clone());
                let names = ["namespace", "name", "uid", "resourceVersion"].map(named);
                Some(serde_json::json!({"metadata": serde_json::Map::from_iter(names)}))
            }
            AuditLevel::Object => Some(object.clone()),
        };
    }

    /// The request object, reduced to the audit level.
    pub(crate) fn take_requested(&self) -> Option<Value> {
        self.0.lock().requested.take()
    }

    /// Adds an audit annotation. The first value of a key stays.
    pub(crate) fn annotate(&self, key: impl Into<String>, value: impl Into<String>) {
        let all = &mut self.0.lock().annotations;
        if all.len() < ANNOTATIONS_MAX {
            all.entry(key.into()).or_insert_with(|| value.into());
        }
    }

    /// Records the authorization decision of an audited request. The first one stays.
    pub(crate) fn decided(&self, is_allowed: bool) {
        if self.is_audited() {
            let decision = if is_allowed { "allow" } else { "forbid" };
            self.annotate("authorization.k8s.io/decision", decision);
        }
    }

    /// All audit annotations, leaving none.
    pub(crate) fn take_annotations(&self) -> BTreeMap<String, String> {
        std::mem::take(&mut self.0.lock().annotations)
    }
}

/// A JSON response.
pub(crate) fn json(status: StatusCode, value: &Value) -> Response {
    let bytes = serde_json::to_vec(value).expect("a JSON value always has a JSON form");
    with_type(status, "application/json", bytes)
}

/// A plain text response, with the headers that Go's `http.Error` sets.
pub(crate) fn text(status: StatusCode, text: impl Into<String>) -> Response {
    let mut response = with_type(status, "text/plain; charset=utf-8", text.into());
    let headers = response.headers_mut();
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// A response with the given content type.
pub(crate) fn with_type(
    status: StatusCode,
    content_type: &'static str,
    bytes: impl Into<bytes::Bytes>,
) -> Response {
    let mut response = http::Response::new(body::full(bytes));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// A JSON Status response. The error is attached as an extension, so that a filter can encode it in
/// another media type.
pub(crate) fn error(error: &ApiError) -> Response {
    let code = StatusCode::from_u16(error.code()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut json = error.to_json();
    json.push(b'\n');
    let mut response = with_type(code, "application/json", json);
    if code == StatusCode::FORBIDDEN {
        let headers = response.headers_mut();
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    }
    response.extensions_mut().insert(error.clone());
    if let Some(seconds) = error.retry_after_seconds() {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

/// Whether a client asks for WebSocket.
pub(crate) fn is_websocket(headers: &HeaderMap) -> bool {
    let protocol = headers.get(header::UPGRADE);
    protocol.is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// The subprotocols that a client offers, in its order; none if it does not ask for WebSocket.
pub(crate) fn websocket_protocols(headers: &HeaderMap) -> Vec<&str> {
    if !is_websocket(headers) {
        return Vec::new();
    }
    let lists = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter();
    let lists = lists.filter_map(|list| list.to_str().ok());
    lists.flat_map(|list| list.split(',')).map(str::trim).collect()
}
