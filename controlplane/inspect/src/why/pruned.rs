//! Decodes only the pod fields that determine health, so that lists of 10,000 pods stay cheap.

use std::borrow::Cow;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// Of an object, or of each in a list: the fields that are kept whole, and those kept in part.
pub(super) struct Shape(&'static [&'static str], &'static [(&'static str, Shape)]);

const METADATA: Shape = Shape(
    &["name", "namespace", "uid", "labels", "creationTimestamp", "deletionTimestamp"],
    &[("ownerReferences", Shape(&["kind", "name", "controller"], &[]))],
);
const CONTAINER: Shape = Shape(
    &["name", "ports"],
    &[
        ("resources", Shape(&["requests"], &[])),
        ("readinessProbe", Shape(&["httpGet", "tcpSocket", "grpc"], &[])),
    ],
);
const VOLUME: Shape = Shape(&["name", "persistentVolumeClaim", "ephemeral", "emptyDir"], &[]);
const SPEC: Shape = Shape(
    &["nodeName", "hostNetwork", "serviceAccountName", "resources"],
    &[("containers", CONTAINER), ("initContainers", CONTAINER), ("volumes", VOLUME)],
);
const STATE: Shape = Shape(&["name", "restartCount", "state", "lastState"], &[]);
const CONDITION: Shape = Shape(&["type", "status", "reason", "message", "lastTransitionTime"], &[]);
const STATUS: Shape = Shape(
    &["phase", "reason", "message", "podIP", "podIPs"],
    &[("conditions", CONDITION), ("containerStatuses", STATE), ("initContainerStatuses", STATE)],
);
pub(super) const PODS: Shape = Shape(
    &[],
    &[("items", Shape(&[], &[("metadata", METADATA), ("spec", SPEC), ("status", STATUS)]))],
);

#[derive(serde::Deserialize)]
struct Key<'a>(#[serde(borrow)] Cow<'a, str>);

impl Shape {
    pub(super) fn read(&self, json: &[u8]) -> serde_json::Result<Value> {
        self.deserialize(&mut serde_json::Deserializer::from_slice(json))
    }
}

impl<'de> DeserializeSeed<'de> for &Shape {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Value, D::Error> {
        from.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &Shape {
    type Value = Value;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object or a list")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        std::iter::from_fn(|| items.next_element_seed(self).transpose()).collect()
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Value, A::Error> {
        let mut kept = Map::new();
        while let Some(Key(key)) = fields.next_key()? {
            if self.0.contains(&&*key) {
                kept.insert(key.into_owned(), fields.next_value()?);
            } else if let Some((_, shape)) = self.1.iter().find(|it| it.0 == key) {
                kept.insert(key.into_owned(), fields.next_value_seed(shape)?);
            } else {
                fields.next_value::<IgnoredAny>()?;
            }
        }
        Ok(kept.into())
    }
}
