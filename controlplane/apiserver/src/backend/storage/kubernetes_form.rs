//! The form in which kube-apiserver stores a built-in object, for one that is too large as JSON.

use kijabi_kinds::custom::old_form;
use kijabi_model::codec::protobuf;
use serde_json::Value;

use super::{Revision, decode, encode};

/// `None` if that form would lose something, such as a field of a newer version.
pub(crate) fn encode_as_kubernetes(object: &Value) -> Option<Vec<u8>> {
    let bytes = if object["kind"] == "CustomResourceDefinition" {
        encode(&with_shared_schema(object.clone())?)
    } else {
        protobuf::encode_named(object)?
    };
    is_kept(object, &decode(b"", &bytes, Revision(0)).ok()?).then_some(bytes)
}

/// Protobuf does not tell a zero value from an absent one.
fn is_kept(written: &Value, read: &Value) -> bool {
    match written {
        Value::Null => true,
        Value::Object(fields) => fields.iter().all(|(name, it)| is_kept(it, &read[name])),
        Value::Array(items) => items.iter().enumerate().all(|(at, it)| is_kept(it, &read[at])),
        _ if read.is_null() => [Value::from(0), false.into(), "".into()].contains(written),
        _ => written == read,
    }
}

/// A definition in v1beta1, if all its versions have the same schema. That is then stored once.
fn with_shared_schema(mut definition: Value) -> Option<Value> {
    definition["apiVersion"] = old_form::OLD_VERSION.into();
    let spec = definition.get_mut("spec")?;
    let schema = spec.pointer("/versions/0/schema")?.clone();
    for version in spec["versions"].as_array_mut()? {
        if version.as_object_mut()?.remove("schema")? != schema {
            return None;
        }
        let columns = version.get_mut("additionalPrinterColumns").and_then(Value::as_array_mut);
        for column in columns.into_iter().flatten() {
            column["JSONPath"] = column.as_object_mut()?.remove("jsonPath")?;
        }
    }
    spec["validation"] = schema;
    spec["preserveUnknownFields"] = spec["preserveUnknownFields"].as_bool().unwrap_or(false).into();
    if let Some(conversion) = spec.get_mut("conversion")
        && let Some(webhook) = conversion.as_object_mut()?.remove("webhook")
    {
        conversion["webhookClientConfig"] = webhook["clientConfig"].clone();
        conversion["conversionReviewVersions"] = webhook["conversionReviewVersions"].clone();
    }
    Some(definition)
}
