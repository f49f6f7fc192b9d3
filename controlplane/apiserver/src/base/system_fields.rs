//! Server-set metadata: timestamps, the UID and field managers.

use std::borrow::Cow;
use std::sync::{LazyLock, OnceLock};

use jiff::Timestamp;
use kijabi_common::{clock, rng};
use kijabi_kinds::catalogue::KINDS;
use kijabi_kinds::kind::Kind;
use kijabi_model::managed::{Rules, Write};
use kijabi_model::{codec, objectmeta};
use serde_json::{Map, Value};

/// The wall clock as Kubernetes writes it.
pub(crate) fn timestamp() -> String {
    timestamp_after(0)
}

pub(crate) fn timestamp_after(seconds: i64) -> String {
    let now = clock::wall_ms() as i64 / 1_000;
    let at = Timestamp::from_second(now.saturating_add(seconds));
    format!("{:.0}", at.unwrap_or(Timestamp::MAX))
}

pub(crate) fn new_uid() -> String {
    let mut bytes = [0; 16];
    rng::fill(&mut bytes);
    uuid::Builder::from_random_bytes(bytes).into_uuid().to_string()
}

/// A string field of `metadata`, or empty.
pub(crate) fn meta<'a>(object: &'a Value, field: &str) -> &'a str {
    object
        .get("metadata")
        .and_then(|one| one.get(field))
        .and_then(Value::as_str)
        .unwrap_or_default()
}

/// Resets the system fields of a new object.
pub(crate) fn fill_metadata(object: &mut Value) {
    let cleared =
        ["deletionTimestamp", "deletionGracePeriodSeconds", "selfLink", "resourceVersion"];
    for field in cleared {
        objectmeta::set(object, field, Value::Null);
    }
    objectmeta::set(object, "creationTimestamp", timestamp().into());
    objectmeta::set(object, "uid", new_uid().into());
}

/// The empty object of a kind in normal form.
pub(crate) fn empty(kind: &Kind) -> Cow<'static, Value> {
    static BUILT_IN: LazyLock<Vec<OnceLock<Value>>> =
        LazyLock::new(|| vec![OnceLock::new(); KINDS.len()]);
    match KINDS.iter().zip(&*BUILT_IN).find(|(known, _)| std::ptr::eq(*known, kind)) {
        Some((_, kept)) => Cow::Borrowed(kept.get_or_init(|| new_empty(kind))),
        None => Cow::Owned(new_empty(kind)),
    }
}

fn new_empty(kind: &Kind) -> Value {
    let mut object = codec::normalized(Value::Object(Map::new()), kind.schema_type());
    object["kind"] = kind.kind.into();
    object["apiVersion"] = kind.api_version().into();
    object
}

/// Calls `act` with the schema and the `managedFields` entry of a write by `manager`.
pub(crate) fn with_write_by<T>(
    kind: &Kind,
    subresource: &str,
    manager: &str,
    act: impl FnOnce(Rules<'_>, &Write<'_>) -> T,
) -> T {
    let (api_version, reset) = (&kind.api_version(), reset_fields(kind, subresource));
    let write = Write { manager, api_version, subresource, time: now(), reset };
    let rules = match &kind.custom {
        Some(custom) => Rules::Custom(custom.schema()),
        None => Rules::Known(kind.schema_type()),
    };
    act(rules, &write)
}

/// The fields that a write to this subresource cannot change, and so does not own.
fn reset_fields(kind: &Kind, subresource: &str) -> &'static [&'static [&'static str]] {
    if kind.plural == "certificatesigningrequests" {
        return match subresource {
            "status" => &[&["spec"], &["status", "conditions"]],
            "approval" => &[&["spec"], &["status", "certificate"]],
            _ => &[&["spec"], &["status"]],
        };
    }
    match subresource {
        "status" if kind.custom.is_some() => &[&["spec"]],
        "status"
            if matches!(
                kind.plural,
                "volumeattachments" | "devicetaintrules" | "storageversionmigrations"
            ) =>
        {
            &[&["metadata"], &["spec"]]
        }
        "status" if kind.plural == "pods" => {
            &[&["spec"], &["metadata", "deletionTimestamp"], &["metadata", "ownerReferences"]]
        }
        "status" if kind.plural == "deployments" => &[&["spec"], &["metadata", "labels"]],
        "status" => &[&["spec"]],
        "finalize" => &[&["status"]],
        _ if kind.subresource("status").is_some() => &[&["status"]],
        _ => &[],
    }
}

/// The wall clock, in whole seconds as `managedFields` has it.
pub(crate) fn now() -> Timestamp {
    Timestamp::from_second((clock::wall_ms() / 1_000) as i64).unwrap_or(Timestamp::UNIX_EPOCH)
}
