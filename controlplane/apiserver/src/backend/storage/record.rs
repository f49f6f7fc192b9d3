//! Encodes and decodes stored objects.
//!
//! Objects are stored as JSON without `metadata.resourceVersion`, which is filled in from the mod
//! revision on read (RV-1). kube-apiserver's protobuf and its v1beta1 CRDs are also read.

use bytes::Bytes;
use kijabi_kinds::catalogue;
use kijabi_kinds::custom::old_form;
use kijabi_model::codec;
use serde_json::Value;

use super::{EncodedObject, Revision, StoreError, encryption};

/// One key with its value as the store has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    /// The key.
    pub(crate) key: Bytes,
    /// The stored bytes.
    pub(crate) value: Bytes,
    /// When it was last written.
    pub(crate) revision: Revision,
    /// The attached lease, or 0.
    pub(crate) lease: i64,
    /// Whether it should be rewritten, because its encryption key or its defaults are outdated.
    pub(crate) is_stale: bool,
}

impl Record {
    /// The field in which an object lists what could not be read of its stored protobuf.
    pub(crate) const UNKNOWN_FIELDS: &str = "unknownFields";

    /// The object, with its resourceVersion.
    pub(crate) fn object(&self) -> Result<Value, StoreError> {
        decode(&self.key, &self.value, self.revision)
    }
}

/// The object in `value`, with its resourceVersion.
pub(crate) fn decode(key: &[u8], value: &[u8], revision: Revision) -> Result<Value, StoreError> {
    let corrupt =
        |why: String| StoreError::Corrupt { key: String::from_utf8_lossy(key).into_owned(), why };
    if value.starts_with(encryption::PREFIX) {
        let shown = value.splitn(6, |byte| *byte == b':').take(5).map(String::from_utf8_lossy);
        let shown = shown.collect::<Vec<_>>().join(":");
        return Err(corrupt(format!("it is encrypted ({shown}), and no provider can read it")));
    }
    let mut object: Value = if value.starts_with(codec::protobuf::PREFIX) {
        codec::decode_stored_strict(value)
            .map(|decoded| marked(decoded, value))
            .map(defaulted)
            .map_err(|e| corrupt(e.to_string()))?
    } else {
        parse(value).map_err(|e| corrupt(e.to_string()))?
    };
    if object.get("apiVersion").is_some_and(|version| version == old_form::OLD_VERSION) {
        old_form::to_v1(&mut object);
    }
    let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) else {
        return Err(corrupt("it has no metadata".into()));
    };
    metadata.insert("resourceVersion".into(), Value::String(revision.to_string()));
    Ok(object)
}

/// JSON that a server has written.
pub(crate) fn parse(json: &[u8]) -> serde_json::Result<Value> {
    codec::plain::read(json).map_or_else(|| serde_json::from_slice(json), Ok)
}

/// Protobuf has no names, so a newer version's fields cannot be kept as JSON. The object lists them.
fn marked(decoded: codec::Decoded, stored: &[u8]) -> Value {
    let codec::Decoded { mut object, strict } = decoded;
    let unknown = strict.iter().filter_map(|it| it.strip_prefix("unknown field "));
    let mut paths: Vec<_> = unknown.map(|it| it.trim_matches('"')).collect();
    if object["kind"] == "DeviceTaintRule" {
        paths.extend(removed_selector(stored));
        // The rest of the selector would evict the pods of other devices, too.
        if paths.iter().any(|it| it.starts_with("spec.deviceSelector."))
            && let Some(spec) = object["spec"].as_object_mut()
        {
            spec.remove("deviceSelector");
        }
    }
    if !paths.is_empty() {
        object[Record::UNKNOWN_FIELDS] = paths.into();
    }
    object
}

/// The path of `deviceClassName`, if a stored DeviceTaintRule has it. Decoding skips removed fields.
fn removed_selector(stored: &[u8]) -> Option<&'static str> {
    #[derive(prost::Message)]
    struct Fields {
        #[prost(bytes = "vec", tag = "1")]
        first: Vec<u8>,
        #[prost(bytes = "vec", tag = "2")]
        second: Vec<u8>,
    }
    let read = |bytes: &[u8]| <Fields as prost::Message>::decode(bytes).ok();
    let envelope = read(stored.strip_prefix(codec::protobuf::PREFIX)?)?;
    let rule = read(&envelope.second)?;
    let spec = read(&rule.second)?;
    let selector = read(&spec.first)?;
    (!selector.first.is_empty()).then_some("spec.deviceSelector.#1")
}

/// kube-apiserver applies defaults when it reads. Without them an update would seem to change
/// immutable fields that are newer than the object, or that protobuf does not hold.
fn defaulted(mut object: Value) -> Value {
    let api_version = object["apiVersion"].as_str().unwrap_or_default();
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    if let Some(kind) =
        catalogue::by_kind(group, version, object["kind"].as_str().unwrap_or_default())
    {
        kind.rules().default(&mut object);
    }
    object
}

/// The bytes to store for `object`.
pub(crate) fn encode(object: &Value) -> Vec<u8> {
    EncodedObject::new(object, Revision(0)).stored().concat()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_version_is_not_stored_but_comes_from_the_revision() {
        let object = json!({"metadata": {"name": "x", "resourceVersion": "3"}, "data": {"a": "b"}});
        let stored = encode(&object);
        assert_eq!(stored, br#"{"metadata":{"name":"x"},"data":{"a":"b"}}"#);
        let back = decode(b"/k", &stored, Revision(7)).unwrap();
        assert_eq!(back["metadata"]["resourceVersion"], "7");
    }

    #[test]
    fn what_kube_apiserver_stored_is_read() {
        let lease = json!({
            "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
            "metadata": {"name": "x", "namespace": "g", "labels": {"a": "b"}},
            "spec": {"holderIdentity": "me", "leaseDurationSeconds": 15},
        });
        let target = kijabi_model::schema::type_of_kind("coordination.k8s.io", "v1", "Lease");
        let stored = codec::protobuf::encode(&lease, target.unwrap());
        let read = decode(b"/k", &stored, Revision(7)).unwrap();
        assert_eq!((&read["kind"], &read["spec"]), (&lease["kind"], &lease["spec"]));
        assert_eq!(read["metadata"]["labels"], lease["metadata"]["labels"]);
        assert_eq!(read["metadata"]["resourceVersion"], "7");
    }

    fn read_as(
        group: &str,
        version: &str,
        kind: &str,
        mut object: Value,
    ) -> Result<Value, StoreError> {
        object["apiVersion"] = format!("{group}/{version}").into();
        object["kind"] = kind.into();
        object["metadata"] = json!({"name": "x"});
        let target = kijabi_model::schema::type_of_kind(group, "v1", kind).unwrap();
        decode(b"/k", &codec::protobuf::encode(&object, target), Revision(7))
    }

    #[test]
    fn a_beta_version_is_read_whole_or_not_at_all() {
        let class = json!({"driverName": "d"});
        let read = read_as("storage.k8s.io", "v1beta1", "VolumeAttributesClass", class).unwrap();
        assert_eq!(read["apiVersion"], "storage.k8s.io/v1");
        assert_eq!(read["driverName"], "d");
        assert!(read_as("networking.k8s.io", "v1beta1", "Ingress", json!({})).is_err());
    }

    #[test]
    fn what_protobuf_drops_comes_back_as_a_default() {
        let set = json!({"spec": {"volumeClaimTemplates": [{"metadata": {"name": "data"}}]}});
        let read = read_as("apps", "v1", "StatefulSet", set).unwrap();
        assert_eq!(read["spec"]["volumeClaimTemplates"][0]["kind"], "PersistentVolumeClaim");
    }

    #[test]
    fn a_definition_that_kube_apiserver_stored_keeps_its_schema() {
        let stored =
            br#"{"apiVersion":"apiextensions.k8s.io/v1beta1","metadata":{"name":"x"},"spec":{
            "version":"v1","validation":{"a":1},"versions":[{"name":"v1"}]}}"#;
        let read = decode(b"/k", stored, Revision(7)).unwrap();
        assert_eq!(read["apiVersion"], "apiextensions.k8s.io/v1");
        assert_eq!(read["spec"]["versions"][0]["schema"], json!({"a": 1}));
    }

    #[test]
    fn a_value_that_is_no_object_is_an_error_that_names_its_key() {
        for bad in [&b"{"[..], b"[]", b"{}", b"k8s\0", b"k8s:enc:aescbc:v1:k:x"] {
            let error = decode(b"/registry/pods/g/x", bad, Revision(1)).unwrap_err();
            assert!(error.to_string().contains("/registry/pods/g/x"), "{error}");
        }
    }
}
