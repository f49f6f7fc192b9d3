//! A cached object: its encoded JSON, and the labels and fields that selectors need.
//!
//! The JSON includes the resourceVersion, so it can be sent unchanged. The protobuf form is cached
//! when a list first needs it.

use std::sync::{Arc, OnceLock};

use kijabi_kinds::kind::Kind;
use kijabi_model::codec::fold::Fold;
use kijabi_model::codec::protobuf;
use kijabi_model::schema::Type;
use serde_json::Value;

use crate::backend::storage::{EncodedObject, Record, Revision, StoreError, decode, parse};

/// The fields that some kind can be selected by; those a kind supports are kept with its objects.
pub(crate) const SELECTABLE: &[&str] = &[
    "spec.nodeName",
    "spec.restartPolicy",
    "spec.schedulerName",
    "spec.serviceAccountName",
    "spec.hostNetwork",
    "status.phase",
    "status.podIP",
    "status.podIPs",
    "status.nominatedNodeName",
    "spec.unschedulable",
    "spec.clusterIP",
    "spec.type",
    "type",
    "status.replicas",
    "status.successful",
    "spec.signerName",
    "involvedObject.kind",
    "involvedObject.namespace",
    "involvedObject.name",
    "involvedObject.uid",
    "involvedObject.apiVersion",
    "involvedObject.resourceVersion",
    "involvedObject.fieldPath",
    "regarding.kind",
    "regarding.namespace",
    "regarding.name",
    "regarding.uid",
    "regarding.apiVersion",
    "regarding.resourceVersion",
    "regarding.fieldPath",
    "reason",
    "reportingComponent",
    "reportingController",
    "source",
];

/// An object at one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    /// `<namespace>/<name>`, or `<name>`.
    pub(crate) place: Box<str>,
    /// The revision of its last write.
    pub(crate) revision: Revision,
    /// Its labels, sorted by key.
    pub(crate) labels: Arc<[(Box<str>, Box<str>)]>,
    /// The fields it can be selected by, where their values are not empty.
    pub(crate) fields: Arc<[(&'static str, Box<str>)]>,
    /// The object in JSON.
    pub(crate) encoded: EncodedObject,
    /// The object as a protobuf message, if a list has asked for it.
    pub(crate) message: OnceLock<Box<[u8]>>,
    /// The object, if [`Entry::shared`] was called.
    pub(crate) parsed: OnceLock<Arc<Value>>,
}

impl Entry {
    /// Encodes and indexes `object`.
    pub(crate) fn new(kind: &Kind, place: &str, revision: Revision, object: &Value) -> Self {
        Self::of_folded(kind, place, revision, object, Fold::NOTHING)
    }

    /// Like `new`, for an object that was read with `fold`.
    pub(super) fn of_folded(
        kind: &Kind,
        place: &str,
        revision: Revision,
        object: &Value,
        fold: Fold,
    ) -> Self {
        let labels = object["metadata"]["labels"].as_object();
        let label = |(key, value): (&String, &Value)| {
            (key.as_str().into(), value.as_str().unwrap_or_default().into())
        };
        let rules = kind.rules();
        let selectable = SELECTABLE.iter().chain(rules.own_selectable_fields());
        let field = |&field: &&'static str| {
            let value = rules.selectable_field(object, field).filter(|value| !value.is_empty())?;
            Some((field, value.into_boxed_str()))
        };
        Self {
            place: place.into(),
            revision,
            labels: labels.into_iter().flatten().map(label).collect(),
            fields: selectable.filter_map(field).collect(),
            encoded: EncodedObject::of_folded(object, fold, revision),
            message: OnceLock::new(),
            parsed: OnceLock::new(),
        }
    }

    /// An entry without selector data, for a write that bypasses the cache.
    pub(super) fn unselectable(place: &str, object: &Value, fold: Fold) -> Self {
        Self {
            place: place.into(),
            revision: Revision(0),
            labels: Arc::default(),
            fields: Arc::default(),
            encoded: EncodedObject::of_folded(object, fold, Revision(0)),
            message: OnceLock::new(),
            parsed: OnceLock::new(),
        }
    }

    /// Decodes a stored record.
    pub(crate) fn read(kind: &Kind, place: &str, record: &Record) -> Result<Self, StoreError> {
        let object = decode(&record.key, &record.value, record.revision)?;
        Ok(Self::new(kind, place, record.revision, &object))
    }

    /// The object.
    pub(crate) fn object(&self) -> Value {
        parse(self.encoded.bytes()).expect("it was encoded from a JSON value")
    }

    /// The object, parsed once and kept: for the few that many requests read.
    pub(crate) fn shared(&self) -> Arc<Value> {
        self.parsed.get_or_init(|| Arc::new(self.object())).clone()
    }

    /// The object as a protobuf message of its type, without an envelope.
    pub(crate) fn message(&self, target: &'static Type) -> &[u8] {
        self.message.get_or_init(|| self.uncached_message(target).into())
    }

    /// Like `message`, without keeping it.
    pub(crate) fn uncached_message(&self, target: &'static Type) -> Vec<u8> {
        let message = protobuf::item_of_text(self.encoded.bytes(), target);
        message.expect("it was encoded from a JSON value")
    }

    /// The same object at another revision.
    pub(crate) fn at(&self, revision: Revision) -> Self {
        Self {
            place: self.place.clone(),
            revision,
            labels: self.labels.clone(),
            fields: self.fields.clone(),
            encoded: self.encoded.at(revision),
            message: OnceLock::new(),
            parsed: OnceLock::new(),
        }
    }

    /// Its namespace, empty for a cluster-scoped object.
    pub(crate) fn namespace(&self) -> &str {
        self.place.split_once('/').map_or("", |(namespace, _)| namespace)
    }

    /// Its name.
    pub(crate) fn name(&self) -> &str {
        self.place.split_once('/').map_or(&self.place, |(_, name)| name)
    }

    /// The value of a label.
    pub(crate) fn label(&self, key: &str) -> Option<&str> {
        let at = self.labels.binary_search_by(|(one, _)| one.as_ref().cmp(key)).ok()?;
        self.labels.get(at).map(|(_, value)| value.as_ref())
    }

    /// The value of a selectable field, empty if it has none.
    pub(crate) fn field(&self, field: &str) -> &str {
        match field {
            "metadata.name" => self.name(),
            "metadata.namespace" => self.namespace(),
            _ => self.fields.iter().find(|(one, _)| *one == field).map_or("", |(_, value)| value),
        }
    }
}

/// Takes entries until their JSON has `bytes`, or none is left.
pub(crate) fn take_batch(
    entries: &mut impl Iterator<Item = Arc<Entry>>,
    mut bytes: usize,
) -> Vec<Arc<Entry>> {
    let mut batch = Vec::new();
    while bytes > 0
        && let Some(entry) = entries.next()
    {
        bytes = bytes.saturating_sub(entry.encoded.bytes().len());
        batch.push(entry);
    }
    batch
}
