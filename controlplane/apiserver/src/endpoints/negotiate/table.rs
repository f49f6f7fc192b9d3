//! Builds Tables and PartialObjectMetadata. A row includes its object's metadata by default, which
//! kubectl needs for names, namespaces and sorting.

use jiff::Timestamp;
use kijabi_common::clock;
use kijabi_kinds::kind::Kind;
use kijabi_model::field::FieldError;
use serde_json::{Value, json};

use crate::base::status::ApiError;

/// How much of its object a Table row includes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum IncludeObject {
    /// Nothing.
    None,
    /// The metadata.
    #[default]
    Metadata,
    /// The whole object.
    Object,
}

impl IncludeObject {
    /// Reads the parameter `includeObject`.
    pub(crate) fn parse(text: &str) -> Result<Self, ApiError> {
        match text {
            "" | "Metadata" => Ok(Self::Metadata),
            "None" => Ok(Self::None),
            "Object" => Ok(Self::Object),
            other => {
                let detail = "must be 'Metadata', 'Object', 'None', or empty";
                let error = FieldError::invalid("includeObject", &other.into(), detail);
                Err(ApiError::invalid_options("TableOptions", &[error]))
            }
        }
    }
}

/// A table of `rows`; its metadata is the caller's.
pub(super) fn table(kind: &Kind, version: &str, headers: bool, rows: Vec<Value>) -> Value {
    let mut table = json!({
        "kind": "Table",
        "apiVersion": format!("meta.k8s.io/{version}"),
        "metadata": {},
        "columnDefinitions": if headers { columns(kind) } else { Value::Null },
    });
    table["rows"] = rows.into();
    table
}

/// The row of an object.
pub(super) fn row(kind: &Kind, version: &str, output: &super::Output, object: &Value) -> Value {
    let now = output.now.unwrap_or_else(clock::wall_ms);
    let now = Timestamp::from_millisecond(now as i64).unwrap_or(Timestamp::UNIX_EPOCH);
    let beside = match output.include {
        IncludeObject::None => Value::Null,
        IncludeObject::Metadata => partial_metadata(object, version),
        IncludeObject::Object => object.clone(),
    };
    let cells = Value::Array(kind.rules().row(object, now));
    let mut row = Value::from_iter([("cells", cells), ("object", beside)]);
    let conditions = kind.rules().row_conditions(object);
    if !conditions.is_empty() {
        row["conditions"] = conditions.into();
    }
    row
}

fn columns(kind: &Kind) -> Value {
    if let Some(custom) = &kind.custom {
        return custom.column_definitions();
    }
    let column = |column: &kijabi_kinds::strategy::Column| {
        json!({
            "name": column.name,
            "type": column.kind,
            "format": column.format,
            "description": column.description,
            "priority": column.priority,
        })
    };
    kind.columns.iter().map(column).collect()
}

/// The `PartialObjectMetadata` of an object.
pub(crate) fn partial_metadata(object: &Value, version: &str) -> Value {
    json!({
        "kind": "PartialObjectMetadata",
        "apiVersion": format!("meta.k8s.io/{version}"),
        "metadata": object["metadata"],
    })
}
