//! Serializes lists.
//!
//! Items of built-in kinds omit `kind` and `apiVersion`. The cached JSON is laid out so that these
//! can be skipped without decoding.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::StatusCode;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use kijabi_meta::codec::protobuf;
use kijabi_meta::kind::Kind;
use serde_json::{Map, Value, json};

use super::{Format, Output, Shape, partial_metadata, table};
use crate::backend::cache::Entry;
use crate::backend::storage::{EncodedObject, ManagedFields, Revision};
use crate::base::exchange::{self, Response};
use crate::base::limits::{LIST_PIECE_BYTES, TYPICAL_OBJECT_BYTES};
use crate::base::status::ApiError;

type Shown = fn(&Entry) -> &EncodedObject;

/// The metadata of a list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListMeta {
    /// The revision of the list.
    pub revision: Revision,
    /// Where the next page begins, empty if there is none.
    pub next: String,
    /// How many objects follow, if that is known.
    pub remaining: Option<i64>,
}

impl ListMeta {
    fn value(&self) -> Value {
        let mut meta = Map::new();
        meta.insert("resourceVersion".into(), self.revision.to_string().into());
        if !self.next.is_empty() {
            meta.insert("continue".into(), self.next.as_str().into());
        }
        if let Some(remaining) = self.remaining {
            meta.insert("remainingItemCount".into(), remaining.into());
        }
        Value::Object(meta)
    }
}

/// The objects of a list: cached ones in the form they are asked in, or converted ones.
#[derive(Debug)]
pub enum ListWriter {
    /// As they are cached.
    Cached(Vec<Arc<Entry>>),
    /// Converted for this response.
    Objects(Vec<Value>),
}

impl ListWriter {
    fn objects(self) -> Vec<Value> {
        match self {
            Self::Cached(entries) => entries.iter().map(|entry| entry.object()).collect(),
            Self::Objects(objects) => objects,
        }
    }
}

impl Output {
    /// A response with the bytes that `shown` returns for each entry.
    pub(crate) fn json_list(
        &self,
        kind: &Kind,
        meta: &ListMeta,
        entries: Vec<Arc<Entry>>,
        shown: Shown,
    ) -> Response {
        let body = JsonList::new(kind, meta, entries, self.form.managed, shown).boxed_unsync();
        exchange::with_type(StatusCode::OK, Format::Json.content_type(), "").map(|_| body)
    }

    /// A response with a list.
    pub fn list(
        &self,
        kind: &Kind,
        meta: &ListMeta,
        items: ListWriter,
    ) -> Result<Response, ApiError> {
        let value = match (self.form.shape, items) {
            (Shape::Object, ListWriter::Cached(entries))
                if self.form.format == Format::Json && !self.pretty =>
            {
                return Ok(self.json_list(kind, meta, entries, |entry| &entry.encoded));
            }
            (Shape::Object, items) if self.form.format == Format::Protobuf => {
                let body = protobuf_list(kind, meta, &items);
                return Ok(exchange::with_type(StatusCode::OK, protobuf::MEDIA_TYPE, body));
            }
            (Shape::Object, items) => {
                let objects = items.objects().into_iter().map(|object| self.trimmed(object));
                plain_list(kind, meta, objects.collect())
            }
            (Shape::Table(version), items) => {
                let objects = items.objects();
                let mut table = table::table(kind, version, true, self, &objects);
                table["metadata"] = meta.value();
                table
            }
            (Shape::MetadataList(version), items) => {
                let objects = items.objects();
                let parts =
                    objects.iter().map(|object| self.trimmed(partial_metadata(object, version)));
                json!({
                    "kind": "PartialObjectMetadataList",
                    "apiVersion": format!("meta.k8s.io/{version}"),
                    "metadata": meta.value(),
                    "items": parts.collect::<Vec<_>>(),
                })
            }
            (Shape::Metadata(_), _) => {
                return Err(ApiError::not_acceptable_transform(
                    "you requested PartialObjectMetadata, but the requested object is a list",
                ));
            }
        };
        Ok(self.plain(StatusCode::OK, &value))
    }
}

fn plain_list(kind: &Kind, meta: &ListMeta, mut items: Vec<Value>) -> Value {
    for item in &mut items {
        if kind.custom.is_none()
            && let Some(fields) = item.as_object_mut()
        {
            fields.remove("kind");
            fields.remove("apiVersion");
        }
    }
    let mut metadata = meta.value();
    if kind.custom.is_some() && meta.next.is_empty() {
        metadata["continue"] = "".into();
    }
    json!({
        "kind": kind.list_kind(),
        "apiVersion": kind.api_version(),
        "metadata": metadata,
        "items": items,
    })
}

/// The same as [`plain_list`] in protobuf, which only built-in kinds have.
fn protobuf_list(kind: &Kind, meta: &ListMeta, items: &ListWriter) -> Vec<u8> {
    let target = kind.schema_type();
    let (api_version, list_kind) = (kind.api_version(), kind.list_kind());
    let list = |items: &[&[u8]]| {
        protobuf::list(&api_version, &list_kind, &meta.value(), items.iter().copied())
    };
    match items {
        ListWriter::Cached(entries) => {
            list(&entries.iter().map(|entry| entry.message(target)).collect::<Vec<_>>())
        }
        ListWriter::Objects(objects) => {
            let made: Vec<_> = objects.iter().map(|one| protobuf::item(one, target)).collect();
            list(&made.iter().map(Vec::as_slice).collect::<Vec<_>>())
        }
    }
}

/// The same as [`plain_list`] from cached bytes, copied piece by piece as the client reads.
struct JsonList {
    /// Empty once it is sent.
    head: String,
    entries: std::vec::IntoIter<Arc<Entry>>,
    managed: ManagedFields,
    shown: Shown,
    /// Bytes not sent yet.
    remaining: usize,
}

impl JsonList {
    const TAIL: &[u8] = b"]}\n";

    fn new(
        kind: &Kind,
        meta: &ListMeta,
        entries: Vec<Arc<Entry>>,
        managed: ManagedFields,
        shown: Shown,
    ) -> Self {
        let head = format!(
            r#"{{"kind":"{}","apiVersion":"{}","metadata":{},"items":["#,
            kind.list_kind(),
            kind.api_version(),
            meta.value()
        );
        let items = entries.iter().flat_map(|entry| shown(entry).item(managed));
        let braces_and_commas = (entries.len() * 2).saturating_sub(1);
        let remaining = head.len()
            + items.map(<[u8]>::len).sum::<usize>()
            + braces_and_commas
            + Self::TAIL.len();
        Self { head, entries: entries.into_iter(), managed, shown, remaining }
    }

    fn next_piece(&mut self) -> Bytes {
        let mut out =
            Vec::with_capacity(self.remaining.min(LIST_PIECE_BYTES + TYPICAL_OBJECT_BYTES));
        out.extend_from_slice(std::mem::take(&mut self.head).as_bytes());
        while out.len() < LIST_PIECE_BYTES
            && let Some(entry) = self.entries.next()
        {
            let [head, tail] = (self.shown)(&entry).item(self.managed);
            let comma: &[u8] = if self.entries.len() > 0 { b"," } else { b"" };
            for part in [b"{", head, tail, comma] {
                out.extend_from_slice(part);
            }
        }
        if self.entries.len() == 0 {
            out.extend_from_slice(Self::TAIL);
        }
        self.remaining -= out.len();
        out.into()
    }
}

impl Body for JsonList {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<std::io::Result<Frame<Bytes>>>> {
        Poll::Ready((self.remaining > 0).then(|| Ok(Frame::data(self.next_piece()))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining as u64)
    }
}
