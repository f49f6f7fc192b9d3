//! Serializes watch events as JSON lines or length-prefixed protobuf.
//!
//! Watchers with the same encoding share each frame, except for a watch's first Table, which has
//! the column definitions.

use std::borrow::Cow;

use bytes::{BufMut as _, Bytes, BytesMut};
use kijabi_kinds::kind::{Kind, KindRef};
use kijabi_model::codec::protobuf;
use serde_json::{Map, Value, json};

use crate::backend::cache::{Form, WatchedEvent};
use crate::backend::objects::served;
use crate::backend::storage::Revision;
use crate::base::status::ApiError;
use crate::endpoints::negotiate::{Format, Output, Shape};

const INITIAL_END: &str = "k8s.io/initial-events-end";
/// The size of an event's JSON envelope.
const AROUND_BYTES: usize = 32;

/// Writes the events of one watch.
#[derive(Debug)]
pub(super) struct EventWriter {
    output: Output,
    form: Form,
    /// Whether the next table still needs its column headers.
    headers: bool,
}

impl EventWriter {
    pub(super) fn new(kind: KindRef, output: Output) -> Self {
        let form = Form { kind, words: output.words().into() };
        let headers = matches!(output.form.shape, Shape::Table(_));
        Self { output, form, headers }
    }

    /// The kind that objects are converted to.
    pub(super) fn kind(&self) -> &Kind {
        &self.form.kind
    }

    /// The bytes of `events` that may have to be decoded.
    pub(super) fn bytes_to_decode(&self, events: &[WatchedEvent]) -> usize {
        let is_copied = self.output.form.format == Format::Json
            && matches!(self.output.form.shape, Shape::Object | Shape::Metadata(_))
            && self.form.kind.is_storage_form();
        if is_copied { 0 } else { events.iter().map(|it| it.entry.encoded.bytes().len()).sum() }
    }

    /// Events in the order they are given.
    pub(super) fn events(&mut self, events: &[WatchedEvent]) -> Bytes {
        match events {
            [event] => self.frame(event),
            _ => events.iter().map(|event| self.frame(event)).collect::<Vec<_>>().concat().into(),
        }
    }

    fn frame(&mut self, event: &WatchedEvent) -> Bytes {
        let headers = std::mem::take(&mut self.headers);
        let write = || {
            let mut out = BytesMut::new();
            self.event(&mut out, event, headers);
            out.freeze()
        };
        if headers { write() } else { event.frame(&self.form, write) }
    }

    fn event(&self, out: &mut BytesMut, event: &WatchedEvent, headers: bool) {
        let (kind, event_type) = (&self.form.kind, event.kind.as_str());
        if let Shape::Metadata(version) = self.output.form.shape
            && self.output.form.format != Format::Protobuf
            && kind.is_storage_form()
        {
            // The garbage collector watches everything in this form.
            let head = format!(
                r#"{{"kind":"PartialObjectMetadata","apiVersion":"meta.k8s.io/{version}","metadata":"#
            );
            let [first, second] = event.entry.encoded.metadata(self.output.form.managed);
            put_json(out, event_type, &[head.as_bytes(), first, second, b"}"]);
        } else if self.output.form.shape != Shape::Object || !kind.is_storage_form() {
            let object = served(kind, event.entry.object());
            self.put(out, event_type, &self.shaped(&object, headers));
        } else if self.output.form.format == Format::Protobuf {
            let target = kind.schema_type();
            // A change is cached as a frame. An initial object has none, so its message is cached
            // instead.
            let message = if event.is_change() {
                Cow::Owned(event.entry.uncached_message(target))
            } else {
                Cow::Borrowed(event.entry.message(target))
            };
            let object = protobuf::enveloped(&kind.api_version(), kind.kind, &message);
            out.put_slice(&protobuf::watch_frame(event_type, &object));
        } else {
            put_json(out, event_type, &event.entry.encoded.object(self.output.form.managed));
        }
    }

    fn put(&self, out: &mut BytesMut, event_type: &str, object: &Value) {
        if self.output.form.format == Format::Protobuf {
            // Whatever is offered in protobuf is in the schema table.
            let object = protobuf::encode_named(object).unwrap_or_default();
            out.put_slice(&protobuf::watch_frame(event_type, &object));
        } else {
            put_json(out, event_type, &[object.to_string().as_bytes()]);
        }
    }

    fn whole(&self, event_type: &str, object: &Value) -> Bytes {
        let mut out = BytesMut::new();
        self.put(&mut out, event_type, object);
        out.freeze()
    }

    fn shaped<'a>(&self, object: &'a Value, headers: bool) -> Cow<'a, Value> {
        let shown = self.output.shaped(&self.form.kind, object, headers);
        shown.unwrap_or_else(|error| Cow::Owned(status(&error)))
    }

    /// The event for an object that is in no cache.
    pub(super) fn added(&mut self, object: &Value) -> Bytes {
        let headers = std::mem::take(&mut self.headers);
        self.whole("ADDED", &self.shaped(object, headers))
    }

    /// A BOOKMARK event, annotated if it ends the initial events.
    pub(super) fn bookmark(&mut self, revision: Revision, initial_end: bool) -> Bytes {
        let mut metadata = Map::new();
        metadata.insert("resourceVersion".into(), revision.to_string().into());
        if initial_end {
            metadata.insert("annotations".into(), json!({INITIAL_END: "true"}));
        }
        let object = json!({
            "kind": self.form.kind.kind,
            "apiVersion": self.form.kind.api_version(),
            "metadata": metadata,
        });
        let headers = std::mem::take(&mut self.headers);
        let object = self.shaped(&object, headers);
        self.whole("BOOKMARK", &object)
    }

    /// The last event of a watch that cannot go on.
    pub(super) fn error(&self, error: &ApiError) -> Bytes {
        self.whole("ERROR", &status(error))
    }
}

pub(super) fn put_json(out: &mut BytesMut, event_type: &str, object: &[&[u8]]) {
    out.reserve(object.iter().map(|part| part.len()).sum::<usize>() + AROUND_BYTES);
    out.put_slice(b"{\"type\":\"");
    out.put_slice(event_type.as_bytes());
    out.put_slice(b"\",\"object\":");
    for part in object {
        out.put_slice(part);
    }
    out.put_slice(b"}\n");
}

fn status(error: &ApiError) -> Value {
    serde_json::to_value(error.status()).unwrap_or(Value::Null)
}
