//! Targets whose input is an API object or a patch of one.

use std::sync::LazyLock;

use jiff::Timestamp;
use kijabi_kinds::catalogue;
use kijabi_kinds::kind::Kind;
use kijabi_model::codec::{self, Expected, Media, yaml_write};
use kijabi_model::managed::{self, Rules, Write};
use kijabi_model::objectmeta;
use kijabi_model::patch::{self as patches, PatchFormat};
use serde_json::Value;

use crate::lines;

/// Valid objects of nearly every kind.
const DOCUMENTS: &str = include_str!("../../tools/api_diff/seeds.yaml");

fn documents() -> impl Iterator<Item = &'static str> {
    DOCUMENTS.split("\n---\n")
}

fn from_json(text: &[u8]) -> Option<Value> {
    codec::json::parse(text).ok().map(Value::from)
}

fn from_yaml(text: &[u8]) -> Option<Value> {
    codec::yaml::parse(text).ok().map(|document| document.node.into())
}

fn kind_of(object: &Value) -> Option<&'static Kind> {
    let api_version = object["apiVersion"].as_str()?;
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    catalogue::by_kind(group, version, object["kind"].as_str()?)
}

fn decoded(body: &[u8]) -> Option<(&'static Kind, Value)> {
    let kind = kind_of(&from_json(body)?)?;
    let expected = Expected { group: kind.group, version: kind.version, kind: kind.kind };
    Some((kind, codec::decode(body, Media::Json, expected).ok()?.object))
}

/// Equality, except that `1.0` and `1` are one number, as they are to YAML and to Go.
fn is_same(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Number(one), Value::Number(other)) => one.as_f64() == other.as_f64(),
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len() && one.iter().zip(other).all(|(a, b)| is_same(a, b))
        }
        (Value::Object(one), Value::Object(other)) => {
            one.len() == other.len()
                && one.iter().all(|(key, a)| other.get(key).is_some_and(|b| is_same(a, b)))
        }
        _ => one == other,
    }
}

/// A value reads back from the JSON and from the YAML that is written of it.
fn survives_writing(value: &Value) {
    let json = value.to_string();
    assert!(from_json(json.as_bytes()).is_some_and(|back| is_same(value, &back)), "{json}");
    let yaml = yaml_write::write(value);
    let back = from_yaml(yaml.as_bytes());
    assert!(back.as_ref().is_some_and(|back| is_same(value, back)), "{json}\n{yaml}\n{back:?}");
}

pub(crate) fn json(input: &[u8]) -> bool {
    let Some(value) = from_json(input) else { return false };
    survives_writing(&value);
    true
}

pub(crate) fn yaml(input: &[u8]) -> bool {
    let Some(value) = from_yaml(input) else { return false };
    survives_writing(&value);
    true
}

pub(crate) fn protobuf(input: &[u8]) -> bool {
    let Ok(object) = codec::decode_stored(input) else { return false };
    if let Some(kind) = kind_of(&object) {
        admit(kind, object);
    }
    true
}

pub(crate) fn validation(input: &[u8]) -> bool {
    decoded(input).is_some_and(|(kind, object)| admit(kind, object))
}

/// Takes an object through creation and a status update. What is valid reads back in both encodings.
fn admit(kind: &Kind, mut sent: Value) -> bool {
    let rules = kind.rules();
    rules.default(&mut sent);
    if kind.namespaced {
        objectmeta::set(&mut sent, "namespace", "default".into());
    }
    let mut object = sent.clone();
    rules.prepare_create(&mut object);
    let names = |name: &str, is_prefix| rules.validate_name(name, is_prefix);
    let mut errors = objectmeta::validate_any_create(&object, kind.namespaced, names);
    errors.extend(rules.validate_create(&object));
    if !errors.is_empty() {
        return false;
    }
    rules.warnings(&object, None);
    rules.validate_update(&sent, &object);
    rules.prepare_status_update(&mut sent, &object);
    if rules.validate_status_update(&sent, &object).is_empty() {
        object = sent;
    }
    rules.row(&object, Timestamp::UNIX_EPOCH);
    let json = object.to_string();
    assert!(decoded(json.as_bytes()).is_some(), "{json}");
    let read = codec::decode_stored(&codec::protobuf::encode(&object, kind.schema_type()));
    assert!(read.is_ok(), "{json}: {read:?}");
    true
}

/// The first byte chooses the type of the patch, the second one the object.
pub(crate) fn patch(input: &[u8]) -> bool {
    static LIVE: LazyLock<Vec<(&'static Kind, Value)>> =
        LazyLock::new(|| object_seeds().iter().filter_map(|body| decoded(body)).collect());
    let [format, number, body @ ..] = input else { return false };
    let (kind, live) = &LIVE[usize::from(*number) % LIVE.len()];
    let (target, api_version) = (kind.schema_type(), kind.api_version());
    let write = |manager| Write {
        manager,
        api_version: &api_version,
        subresource: "",
        time: Timestamp::UNIX_EPOCH,
        reset: &[],
    };
    let formats = [PatchFormat::Json, PatchFormat::Merge, PatchFormat::Strategic];
    let rules = Rules::Known(target);
    let patched = match formats.get(usize::from(format % 4)) {
        Some(format) => patches::applied(*format, live, body, target, false).ok(),
        None => managed::read_patch(body).ok().and_then(|(config, _)| {
            let merged = managed::apply(rules, live, &config, kind.kind, &write("applier"), true);
            codec::normal(merged.ok()?, target).ok()
        }),
    };
    let Some(mut object) = patched.map(|patched| patched.object) else { return false };
    kind.rules().default(&mut object);
    managed::track_update(rules, live, &mut object, &write("patcher"));
    kind.rules().prepare_update(&mut object, live);
    kind.rules().validate_update(&object, live);
    true
}

/// The documents without the field that is only for `api_diff`.
fn objects() -> impl Iterator<Item = Value> {
    documents().map(|text| {
        let mut object = from_yaml(text.as_bytes()).expect("a valid document");
        object.as_object_mut().expect("an object").remove("focus");
        object
    })
}

pub(crate) fn object_seeds() -> Vec<Vec<u8>> {
    objects().map(|object| object.to_string().into()).collect()
}

pub(crate) fn json_seeds() -> Vec<Vec<u8>> {
    lines(
        r#"
        {"a": [1, -0, 2.5e-3, 1e19, 9223372036854775807, true, false, null], "a": {}}
        ["\u00e9\ud83d\udc4b\ud800", "\b\f\n\r\t\/\\\"", "é", ""]
        {"yes": "no", "1": "0x1f", "~": "null", "a: b": " #x", "text": "one\n two\n\n"}
        "#,
    )
}

pub(crate) fn yaml_seeds() -> Vec<Vec<u8>> {
    let special = [
        "base: &base {a: 1, b: [yes, ~, 0o17, 0x1f, 1_000, .5, 2001-01-01]}\ncopy: {<<: *base}\n",
        "%YAML 1.1\n---\na: |+\n  one\n\n  two\nb: >-\n  three\nc: !!binary eA==\nd: !!str 1\n...\n",
        "? 1\n: - 'it''s'\n  - \"\\u00e9\\n\" # comment\n  - !!float 1\n",
    ];
    documents().take(4).chain(special).map(Vec::from).collect()
}

pub(crate) fn protobuf_seeds() -> Vec<Vec<u8>> {
    let encoded = |body: &Vec<u8>| codec::protobuf::encode_named(&decoded(body)?.1);
    object_seeds().iter().filter_map(encoded).collect()
}

pub(crate) fn patch_seeds() -> Vec<Vec<u8>> {
    let to_pod = [
        (0, r#"[{"op":"add","path":"/spec/containers/-","value":{"name":"d"}}]"#),
        (0, r#"[{"op":"copy","from":"/spec/volumes/0","path":"/spec/volumes/1"}]"#),
        (
            0,
            r#"[{"op":"move","from":"/metadata/name","path":"/spec/a~1b"},{"op":"remove","path":"/spec"}]"#,
        ),
        (
            0,
            r#"[{"op":"test","path":"/kind","value":"Pod"},{"op":"replace","path":"/spec","value":{}}]"#,
        ),
        (
            1,
            r#"{"metadata":{"labels":{"a":null},"managedFields":[{"manager":"m","operation":"Update","apiVersion":"v1","fieldsType":"FieldsV1","fieldsV1":{"f:spec":{"f:containers":{"k:{\"name\":\"c\"}":{".":{}},"v:1":{},"i:0":{}}}}}]}}"#,
        ),
        (
            2,
            r#"{"spec":{"$setElementOrder/containers":[{"name":"d"},{"name":"c"}],"containers":[{"name":"d"}]}}"#,
        ),
        (
            2,
            r#"{"spec":{"containers":[{"name":"c","$patch":"delete"}],"volumes":[{"name":"v","$retainKeys":["name"]}]}}"#,
        ),
        (
            2,
            r#"{"metadata":{"$deleteFromPrimitiveList/finalizers":["a"]},"spec":{"$patch":"replace"}}"#,
        ),
    ];
    let pod = objects().position(|object| object["kind"] == "Pod").expect("a pod") as u8;
    let to_pod = to_pod.map(|(format, text)| [&[format, pod][..], text.as_bytes()].concat());
    let whole = object_seeds().into_iter().zip(0_u8..);
    let whole = whole.map(|(body, number)| [&[2 + number % 2, number][..], &body].concat());
    whole.chain(to_pod).collect()
}
