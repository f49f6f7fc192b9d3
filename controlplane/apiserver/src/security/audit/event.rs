//! Builds a request's audit event and logs it at each stage.

use std::fs::File;
use std::io::{self, Seek as _, Write};
use std::pin::pin;
use std::sync::Arc;

use futures::future::BoxFuture;
use http::{HeaderValue, StatusCode};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use kijabi_common::{clock, tasks};
use kijabi_model::codec::{self, protobuf};
use serde_json::{Map, Value, json};

use super::policy::{Level, Scope, Stage};
use super::{Audit, RequestMetadata};
use crate::base::body;
use crate::base::exchange::{self, Response, Warnings};
use crate::base::offload;
use crate::base::request::RequestInfo;
use crate::base::status::ApiError;
use crate::base::streamed;
use crate::base::user::{User, user_info};

/// The buffer for copying a long list into the log.
const COPY_BYTES: usize = 256 << 10;

/// The audit event of a request in progress.
#[derive(Debug)]
pub(crate) struct Record {
    audit: Arc<Audit>,
    scope: Scope,
    event: Map<String, Value>,
    /// The `responseObject` of a long list, and its size.
    spooled: Option<(File, u64)>,
}

/// An extension of a response with a long list. It encodes the list again as compact JSON, without
/// managed fields if its argument is true.
#[derive(Clone)]
pub(crate) struct ListAsJson(pub(crate) Arc<dyn Fn(bool) -> Encoding + Send + Sync>);

type Encoding = BoxFuture<'static, Result<Response, ApiError>>;

fn time(micros: u64) -> Value {
    let at = jiff::Timestamp::from_microsecond(micros as i64).unwrap_or_default();
    at.strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string().into()
}

fn object_ref(info: &RequestInfo) -> Value {
    let fields = [
        ("resource", &info.resource),
        ("namespace", &info.namespace),
        ("name", &info.name),
        ("apiGroup", &info.api_group),
        ("apiVersion", &info.api_version),
        ("subresource", &info.subresource),
    ];
    let fields = fields.into_iter().filter(|(_, value)| !value.is_empty());
    fields.map(|(field, value)| (field.to_owned(), Value::from(value.as_str()))).collect()
}

impl Record {
    pub(super) fn begin(
        audit: Arc<Audit>,
        scope: Scope,
        asked: &RequestMetadata,
        info: &RequestInfo,
        user: &User,
    ) -> Self {
        let Value::Object(mut event) = json!({
            "kind": "Event",
            "apiVersion": "audit.k8s.io/v1",
            "level": format!("{:?}", scope.level),
            "auditID": asked.id,
            "requestURI": asked.uri,
            "verb": info.verb,
            "user": user_info(user),
            "requestReceivedTimestamp": time(asked.received_us),
        }) else {
            unreachable!("an object was written above")
        };
        if !asked.sources.is_empty() {
            event.insert("sourceIPs".into(), asked.sources.clone().into());
        }
        if !asked.agent.is_empty() {
            event.insert("userAgent".into(), asked.agent.as_str().into());
        }
        if info.is_resource {
            event.insert("objectRef".into(), object_ref(info));
        }
        let mut record = Self { audit, scope, event, spooled: None };
        record.log(Stage::RequestReceived);
        record
    }

    /// Records the impersonated user.
    pub(crate) fn impersonated(&mut self, user: &User) {
        self.event.insert("impersonatedUser".into(), user_info(user));
    }

    /// Whether the body of the request is logged.
    pub(crate) fn wants_request(&self) -> bool {
        self.scope.level >= Level::Request
    }

    fn log(&mut self, stage: Stage) {
        if self.scope.omitted.contains(&stage) {
            return;
        }
        self.event.insert("stage".into(), stage.as_str().into());
        self.event.insert("stageTimestamp".into(), time(clock::wall_us()));
        let mut line =
            serde_json::to_vec(&self.event).expect("a JSON value always has a JSON form");
        let Some((mut list, bytes)) = self.spooled.take() else {
            line.push(b'\n');
            return self.audit.log.write(|log| log.write_all(&line), line.len() as u64);
        };
        line.pop();
        line.extend_from_slice(b",\"responseObject\":");
        let end = b"}\n";
        let write = |log: &mut dyn Write| {
            list.rewind()?;
            log.write_all(&line)?;
            // The line is ended in any case, so that it cannot spoil the next event.
            let copied = io::copy(&mut io::BufReader::with_capacity(COPY_BYTES, list), log);
            copied.and(log.write_all(end))
        };
        self.audit.log.write(write, (line.len() + end.len()) as u64 + bytes);
    }

    /// Encodes a long list into a file. Other events must wait while it is logged, so it cannot be
    /// logged as it is encoded.
    async fn spool(&self, list: ListAsJson) -> io::Result<(File, u64)> {
        let mut file = self.audit.log.spool()?;
        let encoded = list.0(self.scope.without_managed_fields).await;
        let mut body = encoded.map_err(|error| io::Error::other(error.to_string()))?.into_body();
        while let Some(frame) = body.frame().await {
            // Compact JSON has no line break but the last.
            file.write_all(frame?.into_data().unwrap_or_default().trim_ascii_end())?;
        }
        let bytes = file.stream_position()?;
        Ok((file, bytes))
    }

    /// A handler has panicked.
    pub(crate) fn panicked(mut self, why: &str) {
        let status = json!({"metadata": {}, "status": "Failure", "reason": "InternalError",
            "message": format!("APIServer panic'd: {why}"), "code": 500});
        self.event.insert("responseStatus".into(), status);
        self.log(Stage::Panic);
    }

    /// Adds the annotations and the request object that handlers recorded.
    fn add_annotations(&mut self, notes: &Warnings) {
        let annotations = notes.take_annotations();
        if !annotations.is_empty() {
            self.event.insert("annotations".into(), json!(annotations));
        }
        let Some(requested) = notes.take_requested() else { return };
        if let Some(of) = self.event.get_mut("objectRef") {
            for field in ["namespace", "name", "uid", "resourceVersion"] {
                let value = &requested["metadata"][field];
                if of[field].is_null() && value.as_str().is_some_and(|value| !value.is_empty()) {
                    of[field] = value.clone();
                }
            }
            if let Some(of) = of.as_object_mut() {
                of.retain(|_, value| !value.is_null());
            }
        }
        if self.wants_request() {
            let requested = self.shown(requested);
            self.event.insert("requestObject".into(), requested);
        }
    }

    fn shown(&self, mut object: Value) -> Value {
        if self.scope.without_managed_fields {
            remove_managed_fields(&mut object);
            let items = object.get_mut("items").and_then(Value::as_array_mut);
            items.into_iter().flatten().for_each(remove_managed_fields);
        }
        object
    }

    /// The client disconnected before the response. The request may still have taken effect.
    pub(crate) fn abandoned(mut self, notes: &Warnings) {
        self.add_annotations(notes);
        let why = "request did not complete within requested timeout - context canceled";
        self.set_status(&exchange::error(&ApiError::timeout(why, 0)));
        self.log(Stage::ResponseComplete);
    }

    fn set_status(&mut self, response: &Response) {
        let mut status = json!({"metadata": {}, "code": response.status().as_u16()});
        if let Some(error) = response.extensions().get::<ApiError>() {
            status = serde_json::to_value(error.status()).unwrap_or(status);
            if let Some(fields) = status.as_object_mut() {
                fields.remove("kind");
                fields.remove("apiVersion");
            }
        }
        self.event.insert("responseStatus".into(), status);
    }

    /// Logs the response. A stream is logged when it starts and when it ends.
    pub(crate) async fn answered(
        mut self,
        notes: &Warnings,
        is_stream: bool,
        response: Response,
    ) -> Response {
        self.add_annotations(notes);
        self.set_status(&response);
        if is_stream && response.status().is_success() {
            self.log(Stage::ResponseStarted);
            let end = End(self, Stage::ResponseComplete);
            return response.map(|body| {
                streamed::body(futures::StreamExt::inspect(streamed::parts(body), move |_| {
                    let _logged_at_the_end = &end;
                }))
            });
        }
        let is_unknown = response.status() == StatusCode::UNAUTHORIZED;
        let end =
            End(self, if is_unknown { Stage::ResponseStarted } else { Stage::ResponseComplete });
        let wants_object = end.0.scope.level == Level::RequestResponse
            && response.extensions().get::<crate::base::exchange::Confidential>().is_none();
        let list = response.extensions().get::<ListAsJson>().cloned();
        let size = response.body().size_hint().exact();
        match (list, size) {
            (Some(list), _) if wants_object => Box::pin(end.with_list(list)).await,
            (_, Some(_)) if wants_object => return end.with_object(response).await,
            // A large request object comes with a large response.
            (_, Some(bytes)) if end.0.wants_request() => {
                offload::run(bytes as usize, pin!(async { drop(end) })).await;
            }
            _ => drop(end),
        }
        response
    }
}

fn remove_managed_fields(object: &mut Value) {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
}

fn decode(content_type: Option<&HeaderValue>, bytes: &[u8]) -> Option<Value> {
    match content_type.and_then(|one| one.to_str().ok()) {
        Some(protobuf::MEDIA_TYPE) => codec::decode_stored(bytes).ok(),
        Some(json) if json.starts_with("application/json") => serde_json::from_slice(bytes).ok(),
        _ => None,
    }
}

/// Logs the last stage when it is dropped.
struct End(Record, Stage);

impl End {
    /// Logs a long list. If that fails, the event is marked as Kubernetes marks one that it shortened.
    async fn with_list(mut self, list: ListAsJson) {
        match self.0.spool(list).await {
            Ok(spooled) => self.0.spooled = Some(spooled),
            Err(error) => {
                tracing::error!(%error, "an audit event lacks its list");
                let annotations = self.0.event.entry("annotations").or_insert(Value::Null);
                annotations["audit.k8s.io/truncated"] = "true".into();
            }
        }
        let _ = tasks::blocking(move || drop(self)).await;
    }

    /// Buffers a response and logs its object.
    async fn with_object(mut self, response: Response) -> Response {
        let (parts, content) = response.into_parts();
        let bytes = match content.collect().await {
            Ok(collected) => collected.to_bytes(),
            Err(error) => {
                let failure = exchange::error(&ApiError::generic(error.to_string()));
                self.0.set_status(&failure);
                return failure;
            }
        };
        let content_type = parts.headers.get(http::header::CONTENT_TYPE).cloned();
        let response = http::Response::from_parts(parts, body::full(bytes.clone()));
        let size = bytes.len();
        let log = pin!(async move {
            if let Some(object) = decode(content_type.as_ref(), &bytes) {
                let object = self.0.shown(object);
                self.0.event.insert("responseObject".into(), object);
            }
            drop(self);
        });
        offload::run(size, log).await;
        response
    }
}

impl Drop for End {
    fn drop(&mut self) {
        self.0.log(self.1);
    }
}
