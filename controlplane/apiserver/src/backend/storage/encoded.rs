//! An object's JSON, encoded once for the store, the watch cache and the response.
//!
//! These differ in `resourceVersion`, `managedFields`, `kind` and `apiVersion`. The encoder notes
//! where those are, so each form is a few slices of the same bytes.

use std::borrow::Cow;
use std::io::Write as _;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use kijabi_model::codec::excerpt::Fields;
use kijabi_model::codec::fold::Fold;
use kijabi_model::codec::plain;
use serde_json::Value;

use super::Revision;
use crate::base::limits::TYPICAL_OBJECT_BYTES;

const VERSION: &str = "resourceVersion";
/// An excerpt is kept if the object is at least this many times as large.
const EXCERPT_RATIO_MIN: usize = 4;
const TYPE_FIELDS: [&str; 2] = ["kind", "apiVersion"];

/// Whether a response includes `metadata.managedFields` (KEP-5958).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ManagedFields {
    /// The default.
    Keep,
    /// The client asked for `drop=metadata.managedFields`.
    Drop,
}

/// Compact JSON of an object at one revision, with `kind` and `apiVersion` first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EncodedObject {
    bytes: Box<[u8]>,
    /// Offset of the first field after `kind` and `apiVersion`.
    rest: usize,
    /// The value of `metadata`.
    metadata: Range<usize>,
    /// The `managedFields` member and its comma, or an empty range. It precedes `version`.
    managed: Range<usize>,
    /// The `resourceVersion` member, without a comma.
    version: Range<usize>,
    reduced: OnceLock<Box<Self>>,
    excerpt: OnceLock<Box<Excerpt>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Excerpt {
    fields: Arc<Fields>,
    json: Box<[u8]>,
}

impl EncodedObject {
    /// Encodes `object` with `revision` as its resourceVersion, and without a `selfLink`.
    pub(crate) fn new(object: &Value, revision: Revision) -> Self {
        Self::of_folded(object, Fold::NOTHING, revision)
    }

    /// Like `new`, for an object that was read with `fold`.
    pub(crate) fn of_folded(object: &Value, fold: Fold, revision: Revision) -> Self {
        let mut out = Vec::with_capacity(TYPICAL_OBJECT_BYTES);
        out.push(b'{');
        for name in TYPE_FIELDS {
            if let Some(value) = object.get(name) {
                member(&mut out, name, value, fold);
            }
        }
        let rest = out.len();
        out.extend_from_slice(b"\"metadata\":");
        let start = out.len();
        out.push(b'{');
        let mut managed = start..start;
        let mut metadata = members(&object["metadata"]).peekable();
        while let Some((name, value)) = metadata.next_if(|(name, _)| *name < VERSION) {
            let range = member(&mut out, name, value, fold.of("metadata"));
            if name == "managedFields" {
                managed = range;
            }
        }
        let version = version_member(&mut out, revision);
        out.push(b',');
        for (name, value) in metadata.filter(|(name, _)| ![VERSION, "selfLink"].contains(name)) {
            member(&mut out, name, value, fold.of("metadata"));
        }
        close(&mut out);
        let metadata = start..out.len();
        out.push(b',');
        for (name, value) in members(object) {
            if name != "metadata" && !TYPE_FIELDS.contains(&name) {
                member(&mut out, name, value, fold);
            }
        }
        close(&mut out);
        // The copy has no spare capacity.
        Self {
            bytes: out.as_slice().into(),
            rest,
            metadata,
            managed,
            version,
            reduced: OnceLock::new(),
            excerpt: OnceLock::new(),
        }
    }

    /// The same object at another revision.
    pub(crate) fn at(&self, revision: Revision) -> Self {
        let mut member = Vec::with_capacity(self.version.len() * 2);
        version_member(&mut member, revision);
        let Range { start, end } = self.version;
        Self {
            bytes: [&self.bytes[..start], &member, &self.bytes[end..]].concat().into(),
            rest: self.rest,
            metadata: self.metadata.start..self.metadata.end + member.len() - self.version.len(),
            managed: self.managed.clone(),
            version: start..start + member.len(),
            reduced: OnceLock::new(),
            excerpt: OnceLock::new(),
        }
    }

    /// The same offsets with other bytes, to take the document out or put it back.
    pub(crate) fn with_bytes(&self, bytes: Vec<u8>) -> Self {
        Self {
            bytes: bytes.into(),
            rest: self.rest,
            metadata: self.metadata.clone(),
            managed: self.managed.clone(),
            version: self.version.clone(),
            reduced: OnceLock::new(),
            excerpt: OnceLock::new(),
        }
    }

    /// The same object with fewer fields, which `reduce` makes on the first call.
    pub(crate) fn reduced(&self, reduce: impl FnOnce() -> Self) -> &Self {
        self.reduced.get_or_init(|| Box::new(reduce()))
    }

    /// The JSON of only `fields`. The first small one is kept for the next call.
    pub(crate) fn excerpt(&self, fields: &Arc<Fields>) -> Cow<'_, [u8]> {
        if let Some(kept) = self.excerpt.get().filter(|kept| kept.fields == *fields) {
            return Cow::Borrowed(&kept.json);
        }
        let json = fields.excerpt(&self.bytes).expect("it was encoded from a JSON value");
        if json.len() * EXCERPT_RATIO_MIN <= self.bytes.len() {
            self.excerpt.get_or_init(|| {
                Box::new(Excerpt { fields: fields.clone(), json: json[..].into() })
            });
        }
        Cow::Owned(json)
    }

    /// The whole document.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The stored form, which has no resourceVersion (RV-1).
    pub(crate) fn stored(&self) -> [&[u8]; 2] {
        let (head, tail) = (&self.bytes[..self.version.start], &self.bytes[self.version.end..]);
        match head.strip_suffix(b",") {
            Some(head) => [head, tail],
            None => [head, tail.strip_prefix(b",").unwrap_or(tail)],
        }
    }

    /// The object as a response or a watch event has it.
    pub(crate) fn object(&self, managed: ManagedFields) -> [&[u8]; 2] {
        self.slices(0..self.bytes.len(), managed)
    }

    /// What follows the `{` of a list item, which has no `kind` and `apiVersion`.
    pub(crate) fn item(&self, managed: ManagedFields) -> [&[u8]; 2] {
        self.slices(self.rest..self.bytes.len(), managed)
    }

    /// The value of `metadata`.
    pub(crate) fn metadata(&self, managed: ManagedFields) -> [&[u8]; 2] {
        self.slices(self.metadata.clone(), managed)
    }

    fn slices(&self, range: Range<usize>, managed: ManagedFields) -> [&[u8]; 2] {
        let Range { start, end } = self.managed;
        match managed {
            ManagedFields::Keep => [&self.bytes[range], &[]],
            ManagedFields::Drop => [&self.bytes[range.start..start], &self.bytes[end..range.end]],
        }
    }
}

/// In the order of their names.
fn members(object: &Value) -> impl Iterator<Item = (&str, &Value)> {
    object.as_object().into_iter().flatten().map(|(name, value)| (name.as_str(), value))
}

/// Appends `"name":value,` and returns where it is. `fold` is that of its object.
fn member(out: &mut Vec<u8>, name: &str, value: &Value, fold: Fold) -> Range<usize> {
    let start = out.len();
    plain::write_string(out, name);
    out.push(b':');
    fold.of(name).write(out, value);
    out.push(b',');
    start..out.len()
}

fn version_member(out: &mut Vec<u8>, revision: Revision) -> Range<usize> {
    let start = out.len();
    write!(out, r#""{VERSION}":"{revision}""#).expect("writing to a Vec does not fail");
    start..out.len()
}

/// Replaces the last member's comma.
fn close(out: &mut Vec<u8>) {
    out.pop();
    out.push(b'}');
}

#[cfg(test)]
mod tests {
    use kijabi_model::objectmeta;
    use serde_json::json;

    use super::*;

    fn parse(parts: &[&[u8]]) -> Value {
        serde_json::from_slice(&parts.concat()).unwrap()
    }

    #[test]
    fn encodings_match_the_object_for_any_set_of_metadata_fields() {
        let names = ["labels", "managedFields", "name", VERSION, "selfLink", "uid"];
        for chosen in 0..1 << names.len() {
            let mut object =
                json!({"kind": "K", "apiVersion": "v1", "metadata": {}, "a": ["\"", 1]});
            for (_, name) in names.iter().enumerate().filter(|(bit, _)| chosen >> bit & 1 == 1) {
                object["metadata"][name] = ",".into();
            }
            let encoded = EncodedObject::new(&object, Revision(999)).at(Revision(12));
            assert_eq!(encoded.at(Revision(1_000)), EncodedObject::new(&object, Revision(1_000)));
            objectmeta::set(&mut object, "selfLink", Value::Null);
            objectmeta::set(&mut object, VERSION, Value::Null);
            assert_eq!(parse(&encoded.stored()), object);
            object["metadata"][VERSION] = "12".into();
            for managed in [ManagedFields::Keep, ManagedFields::Drop] {
                assert_eq!(parse(&encoded.object(managed)), object);
                assert_eq!(parse(&encoded.metadata(managed)), object["metadata"]);
                let item = json!({"metadata": object["metadata"], "a": object["a"]});
                assert_eq!(parse(&[b"{", &encoded.item(managed).concat()]), item);
                objectmeta::set(&mut object, "managedFields", Value::Null);
            }
        }
    }
}
