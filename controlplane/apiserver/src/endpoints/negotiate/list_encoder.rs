//! Encodes a list item by item, in every shape and format.
//!
//! The head, the items and the tail together are the encoding of the list as one value. Items of
//! built-in kinds omit `kind` and `apiVersion`; the cached JSON is laid out so that these can be
//! skipped without decoding.

use kijabi_common::clock;
use kijabi_kinds::kind::Kind;
use kijabi_model::codec::{plain, protobuf, yaml_write};
use kijabi_model::schema::{self, Type};
use prost::encoding::{WireType, encode_key, encode_varint};
use serde_json::{Map, Value, json};

use super::items::Item;
use super::table::IncludeObject;
use super::{Format, Output, Shape, partial_metadata, table};
use crate::backend::storage::{Revision, parse};
use crate::base::status::ApiError;

/// What starts each line of an item in indented JSON.
const ITEM_LINE: &str = "\n    ";
/// The field numbers of every list in protobuf.
const METADATA_FIELD: u32 = 1;
const ITEMS_FIELD: u32 = 2;
/// The two empty fields that follow the message in a protobuf envelope.
const ENVELOPE_TAIL_BYTES: usize = 4;

/// The metadata of a list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ListMeta {
    /// The revision of the list.
    pub(crate) revision: Revision,
    /// Where the next page begins, empty if there is none.
    pub(crate) next: String,
    /// How many objects follow, if that is known.
    pub(crate) remaining: Option<i64>,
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

/// The encoder of one list.
#[derive(Clone)]
pub(crate) struct ListEncoder {
    output: Output,
    meta: ListMeta,
    /// Whether the items are copies of cached JSON.
    is_verbatim: bool,
    has_items: bool,
}

impl ListEncoder {
    /// `is_cached` says whether the items are [`Item::Cached`].
    pub(crate) fn new(output: &Output, meta: &ListMeta, is_cached: bool) -> Result<Self, ApiError> {
        let form = output.form;
        if matches!(form.shape, Shape::Metadata(_)) {
            return Err(ApiError::not_acceptable_transform(
                "you requested PartialObjectMetadata, but the requested object is a list",
            ));
        }
        let is_compact = form.format == Format::Json && !output.pretty;
        // All rows count their ages up to the same time.
        let now = Some(output.now.unwrap_or_else(clock::wall_ms));
        Ok(Self {
            output: Output { now, ..output.clone() },
            meta: meta.clone(),
            is_verbatim: is_cached && is_compact && form.shape == Shape::Object,
            has_items: false,
        })
    }

    /// Appends an item, with what separates it from the one before.
    pub(crate) fn put(&mut self, out: &mut Vec<u8>, kind: &Kind, item: Item) {
        let is_first = !std::mem::replace(&mut self.has_items, true);
        match self.output.form.format {
            Format::Protobuf => self.put_protobuf(out, kind, item),
            Format::Yaml => {
                let sequence = Value::Array(vec![self.value(kind, item)]);
                out.extend_from_slice(yaml_write::write(&sequence).as_bytes());
            }
            Format::Json => {
                if !is_first {
                    out.push(b',');
                }
                self.put_json(out, kind, item);
            }
        }
    }

    /// The list whose items are all in `items`.
    pub(crate) fn whole(&self, kind: &Kind, items: &[u8]) -> Vec<u8> {
        let [head, tail] = self.head_and_tail(kind, items.len());
        [head.as_slice(), items, tail.as_slice()].concat()
    }

    /// What surrounds the items, once the first has been put. Only protobuf needs `items_bytes`.
    pub(super) fn head_and_tail(&self, kind: &Kind, items_bytes: usize) -> [Vec<u8>; 2] {
        let format = self.output.form.format;
        if format == Format::Protobuf {
            return self.envelope(kind, items_bytes);
        }
        let empty = self.without_items(kind);
        if !self.has_items {
            return [empty, Vec::new()];
        }
        // Nothing that follows the items has brackets.
        let at = empty.windows(2).rposition(|pair| pair == b"[]").expect("a list has items");
        let (before, after) = (&empty[..at], &empty[at + 2..]);
        match format {
            Format::Yaml => [[before.trim_ascii_end(), b"\n"].concat(), after[1..].to_vec()],
            _ if self.output.pretty => [[before, b"["].concat(), [&b"\n  ]"[..], after].concat()],
            _ => [[before, b"["].concat(), [&b"]"[..], after].concat()],
        }
    }

    fn put_json(&self, out: &mut Vec<u8>, kind: &Kind, item: Item) {
        if self.output.pretty {
            let text = serde_json::to_string_pretty(&self.value(kind, item));
            // A line break within a string is escaped.
            for line in text.expect("a JSON value always has a JSON form").split('\n') {
                out.extend_from_slice(ITEM_LINE.as_bytes());
                out.extend_from_slice(line.as_bytes());
            }
            return;
        }
        let managed = self.output.form.managed;
        match (self.output.form.shape, item.with_served_metadata(kind)) {
            (_, Some(encoded)) if self.is_verbatim => {
                let [head, tail] = encoded.item(managed);
                put_all(out, &[b"{", head, tail]);
            }
            (Shape::MetadataList(version), Some(encoded)) => {
                let [head, tail] = encoded.metadata(managed);
                put_all(out, &[br#"{"apiVersion":"meta.k8s.io/"#, version.as_bytes()]);
                put_all(
                    out,
                    &[br#"","kind":"PartialObjectMetadata","metadata":"#, head, tail, b"}"],
                );
            }
            _ => plain::write(out, &self.value(kind, item)),
        }
    }

    fn put_protobuf(&self, out: &mut Vec<u8>, kind: &Kind, item: Item) {
        match (self.output.form.shape, item) {
            (Shape::MetadataList(_), item) => {
                let target =
                    meta_type("io.k8s.apimachinery.pkg.apis.meta.v1.PartialObjectMetadata");
                put_field(out, ITEMS_FIELD, &protobuf::item(&self.value(kind, item), target));
            }
            (_, Item::Cached(entry, _)) => {
                put_field(out, ITEMS_FIELD, entry.message(kind.schema_type()));
            }
            (_, item) => {
                let message = protobuf::item(&item.into_object(kind), kind.schema_type());
                put_field(out, ITEMS_FIELD, &message);
            }
        }
    }

    /// An item in the requested shape.
    fn value(&self, kind: &Kind, item: Item) -> Value {
        let output = &self.output;
        match output.form.shape {
            Shape::Table(version) => {
                let object = match output.include {
                    IncludeObject::Object => item.into_object(kind),
                    IncludeObject::Metadata | IncludeObject::None => item.into_row_object(kind),
                };
                table::row(kind, version, output, &object)
            }
            Shape::MetadataList(version) | Shape::Metadata(version) => {
                let Some(encoded) = item.with_served_metadata(kind) else {
                    return output.trimmed(partial_metadata(&item.into_object(kind), version));
                };
                let mut partial = partial_metadata(&Value::Null, version);
                partial["metadata"] = parse(&encoded.metadata(output.form.managed).concat())
                    .expect("it was encoded from a JSON value");
                partial
            }
            Shape::Object => {
                let mut object = output.trimmed(item.into_object(kind));
                if kind.custom.is_none()
                    && let Some(fields) = object.as_object_mut()
                {
                    fields.remove("kind");
                    fields.remove("apiVersion");
                }
                object
            }
        }
    }

    /// The list's `apiVersion` and `kind`, unless it is a Table.
    fn type_meta(&self, kind: &Kind) -> (String, String) {
        match self.output.form.shape {
            Shape::MetadataList(version) => {
                (format!("meta.k8s.io/{version}"), "PartialObjectMetadataList".into())
            }
            _ => (kind.api_version(), kind.list_kind()),
        }
    }

    /// The text of the list if it had no items.
    fn without_items(&self, kind: &Kind) -> Vec<u8> {
        let ((api_version, list_kind), mut meta) = (self.type_meta(kind), self.meta.value());
        if self.is_verbatim {
            let types = format!(r#""kind":"{list_kind}","apiVersion":"{api_version}""#);
            return format!("{{{types},\"metadata\":{meta},\"items\":[]}}\n").into_bytes();
        }
        let shape = self.output.form.shape;
        if shape == Shape::Object && kind.custom.is_some() && self.meta.next.is_empty() {
            meta["continue"] = "".into();
        }
        let mut list = match shape {
            Shape::Table(version) => table::table(kind, version, true, Vec::new()),
            _ => json!({"kind": list_kind, "apiVersion": api_version, "items": []}),
        };
        list["metadata"] = meta;
        self.output.text(&list).into()
    }

    fn envelope(&self, kind: &Kind, items_bytes: usize) -> [Vec<u8>; 2] {
        let (api_version, list_kind) = self.type_meta(kind);
        let target = meta_type("io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta");
        let mut meta = Vec::new();
        put_field(&mut meta, METADATA_FIELD, &protobuf::item(&self.meta.value(), target));
        let mut head = protobuf::enveloped(&api_version, &list_kind, &[]);
        let tail = head.split_off(head.len() - ENVELOPE_TAIL_BYTES);
        // Replaces the length of the empty message.
        head.pop();
        encode_varint((meta.len() + items_bytes) as u64, &mut head);
        head.append(&mut meta);
        [head, tail]
    }
}

fn meta_type(name: &str) -> &'static Type {
    schema::type_named(name).expect("the table has it")
}

fn put_all(out: &mut Vec<u8>, parts: &[&[u8]]) {
    for part in parts {
        out.extend_from_slice(part);
    }
}

fn put_field(out: &mut Vec<u8>, number: u32, message: &[u8]) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(message.len() as u64, out);
    out.extend_from_slice(message);
}
