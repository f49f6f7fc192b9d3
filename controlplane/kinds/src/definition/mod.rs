//! Builds the served kinds of a CustomResourceDefinition.
//!
//! Names come from `status.acceptedNames`, so a CRD whose names were not accepted is not served.

mod names;

use std::sync::{Arc, OnceLock};

use kijabi_model::codec::excerpt::Fields;
use serde_json::Value;

use crate::custom::conversion::Conversion;
use crate::custom::schema::Schema;
use crate::custom::{Column, Custom, Scale, VERBS, VersionSchema, path};
use crate::kind::{Kind, by_priority};
use crate::kinds::binding::Binding;
use crate::kinds::customresourcedefinition::status;
use crate::kinds::look::Look as _;
use crate::kinds::served::KINDS;
use crate::table;

/// The verbs that discovery lists for a terminating CRD. Existing objects can still be updated, so
/// that their finalizers can be removed.
const VERBS_TERMINATING: &[&str] = &["delete", "deletecollection", "get", "list", "watch"];

/// One kind per served version of a CRD, or the reason why it cannot be served.
pub fn kinds(definition: &Value) -> Result<Vec<Arc<Kind>>, String> {
    let is_accepted = ["NamesAccepted", "Established"];
    if !is_accepted.iter().any(|condition| status::is_true(definition, condition)) {
        return Ok(Vec::new());
    }
    let spec = definition.get_or_null("spec");
    if overlaps(definition) {
        return Err("the program has a resource of this name itself".into());
    }
    let group = spec.text("group");
    let versions = spec.list("versions");
    let read = |source: &Value| {
        let schema = source.get_or_null("schema").get_or_null("openAPIV3Schema");
        Arc::new(VersionSchema {
            api_version: format!("{group}/{}", source.text("name")),
            schema: Schema::of(schema),
            source: schema.clone(),
            rules: OnceLock::new(),
        })
    };
    let read: Vec<_> = versions.iter().map(|one| (one, read(one))).collect();
    let stored = read.iter().find(|(one, _)| one.flag("storage"));
    let (_, stored) = stored.ok_or("no version is stored")?;
    let is_terminating = is_terminating(definition);
    // Stored objects must be reachable for deletion even if no version is served.
    let is_served = |one: &Value| one.flag("served") || (is_terminating && one.flag("storage"));
    read.iter()
        .filter(|(source, _)| is_served(source))
        .map(|(source, version)| {
            kind(definition, source, version, stored).map_err(|error| error.to_string())
        })
        .collect()
}

/// Whether the CRD names a built-in resource, in any version. Such a CRD neither replaces the
/// resource nor owns its objects.
pub fn overlaps(definition: &Value) -> bool {
    let spec = definition.get_or_null("spec");
    let (group, plural) = (spec.text("group"), spec.get_or_null("names").text("plural"));
    KINDS.iter().any(|kind| kind.group == group && kind.plural == plural)
}

fn is_terminating(definition: &Value) -> bool {
    definition.get_or_null("metadata").has("deletionTimestamp")
        || status::is_true(definition, "Terminating")
}

fn kind(
    definition: &Value,
    source: &Value,
    version: &Arc<VersionSchema>,
    stored: &Arc<VersionSchema>,
) -> Result<Arc<Kind>, names::TooManyNames> {
    let spec = definition.get_or_null("spec");
    let accepted = definition.get_or_null("status").get_or_null("acceptedNames");
    let texts = |field: &str| names::list(accepted.list(field).iter().filter_map(Value::as_str));
    let group = spec.text("group");
    let subresources = source.get_or_null("subresources");
    let (has_status, has_scale) = (subresources.has("status"), subresources.has("scale"));
    let is_terminating = is_terminating(definition);
    let columns = columns(source);
    let custom = Custom {
        version: version.clone(),
        stored: stored.clone(),
        list_kind: accepted.text("listKind").into(),
        has_status,
        scale: has_scale.then(|| scale(subresources.get_or_null("scale"))),
        row_fields: Arc::new(row_fields(&columns)),
        columns,
        selectable: selectable([source])?,
        indexed: selectable(spec.list("versions"))?,
        is_terminating,
        uid: definition.get_or_null("metadata").text("uid").into(),
        conversion: Conversion::of(definition),
    };
    Ok(Arc::new(Kind {
        group: names::text(group)?,
        version: names::text(source.text("name"))?,
        kind: names::text(accepted.text("kind"))?,
        plural: names::text(accepted.text("plural"))?,
        singular: names::text(accepted.text("singular"))?,
        short_names: texts("shortNames")?,
        categories: texts("categories")?,
        namespaced: spec.text("scope") == "Namespaced",
        verbs: if is_terminating { VERBS_TERMINATING } else { VERBS },
        subresources: names::subresources(accepted.text("kind"), has_status, has_scale)?,
        storage_prefix: names::text(&format!("{group}/{}", accepted.text("plural")))?,
        schema: "kijabi.custom.Object",
        strategy: &Binding,
        columns: &[],
        deprecation: names::text(&deprecation(spec, source))?,
        custom: Some(Box::new(custom)),
    }))
}

/// The fields that `versions` can be selected by, each once.
fn selectable<'a>(
    versions: impl IntoIterator<Item = &'a Value>,
) -> Result<Vec<&'static str>, names::TooManyNames> {
    let fields = versions.into_iter().flat_map(|version| version.list("selectableFields"));
    let mut all = Vec::new();
    for field in fields {
        let path = field.text("jsonPath");
        let name = names::text(path.strip_prefix('.').unwrap_or(path))?;
        if !all.contains(&name) {
            all.push(name);
        }
    }
    Ok(all)
}

fn scale(source: &Value) -> Scale {
    Scale {
        spec: source.text("specReplicasPath").into(),
        status: source.text("statusReplicasPath").into(),
        selector: source.text("labelSelectorPath").into(),
    }
}

fn columns(version: &Value) -> Vec<Column> {
    let sources = version.list("additionalPrinterColumns");
    if sources.is_empty() {
        return vec![Column {
            name: "Age".into(),
            kind: "date".into(),
            format: String::new(),
            description: table::AGE.description.into(),
            priority: 0,
            path: path::parse(".metadata.creationTimestamp").unwrap_or_default(),
        }];
    }
    // As in Kubernetes, the table ends at the first column that does not parse.
    let column = |source: &Value| {
        let json_path = source.text("jsonPath");
        let given = source.text("description");
        let usual = format!("Custom resource definition column (in JSONPath format): {json_path}");
        Some(Column {
            name: source.text("name").into(),
            kind: source.text("type").into(),
            format: source.text("format").into(),
            description: if given.is_empty() { usual } else { given.into() },
            priority: source.int("priority"),
            path: path::parse(json_path)?,
        })
    };
    sources.iter().map_while(column).collect()
}

fn row_fields(columns: &[Column]) -> Fields {
    let mut fields = Fields::default();
    // It decides whose defaults apply.
    fields.insert(["apiVersion"]);
    for column in columns {
        if path::leading_names(&column.path).next() != Some("metadata") {
            fields.insert(path::leading_names(&column.path));
        }
    }
    fields
}

/// The text of the `Warning` header of a deprecated version.
fn deprecation(spec: &Value, version: &Value) -> String {
    if !version.flag("deprecated") {
        return String::new();
    }
    if version.has("deprecationWarning") {
        return version.text("deprecationWarning").into();
    }
    let (group, kind) = (spec.text("group"), spec.get_or_null("names").text("kind"));
    let name = version.text("name");
    let newer = |one: &&Value| {
        let is_offered = one.flag("served") && !one.flag("deprecated");
        is_offered && by_priority(one.text("name"), name).is_lt()
    };
    let newer = spec.list("versions").iter().filter(newer).map(|one| one.text("name"));
    match newer.min_by(|a, b| by_priority(a, b)) {
        Some(newer) => {
            format!("{group}/{name} {kind} is deprecated; use {group}/{newer} {kind}")
        }
        None => format!("{group}/{name} {kind} is deprecated"),
    }
}
