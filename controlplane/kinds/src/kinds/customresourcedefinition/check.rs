//! Validation of a CustomResourceDefinition, except for its schemas.
//!
//! Error paths follow Kubernetes' internal type, which hoists fields that all versions share: the
//! schema of a single version is at `spec.validation`.

use kijabi_model::field::FieldError;
use kijabi_model::name;
use serde_json::Value;

use super::schema;
use super::status::is_true;
use crate::check::{immutable, one_of};
use crate::kinds::client_config;
use crate::kinds::look::{Look, same};

const COLUMN_TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
const COLUMN_FORMATS: [&str; 8] =
    ["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];
const APPROVAL: &str = "api-approved.kubernetes.io";
const SELECTABLE_MAX: usize = 8;

/// Validates a CRD. `old` is the stored object on update.
pub(super) fn definition(object: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let spec = object.get_or_null("spec");
    let mut errors = Vec::new();
    if old.is_none() {
        let wanted = format!("{}.{}", spec.get_or_null("names").text("plural"), spec.text("group"));
        for field in ["generateName", "name"] {
            let name = object.get_or_null("metadata").text(field);
            if !name.is_empty() && name != wanted {
                let text = "must be spec.names.plural+\".\"+spec.group";
                errors.push(FieldError::invalid(format!("metadata.{field}"), &name.into(), text));
            }
        }
    }
    errors.extend(validate_spec(spec));
    if let Some(old) = old {
        let old_spec = old.get_or_null("spec");
        let names =
            |spec: &Value, field: &str| spec.get_or_null("names").get_or_null(field).clone();
        if is_true(old, "Established") {
            errors.extend(immutable("spec.scope", &spec["scope"], &old_spec["scope"]));
            let (new, old) = (names(spec, "kind"), names(old_spec, "kind"));
            errors.extend(immutable("spec.names.kind", &new, &old));
        }
        errors.extend(immutable("spec.group", &spec["group"], &old_spec["group"]));
        let (new, old) = (names(spec, "plural"), names(old_spec, "plural"));
        errors.extend(immutable("spec.names.plural", &new, &old));
    }
    let status = object.get_or_null("status");
    errors.extend(names("status.acceptedNames", status.get_or_null("acceptedNames")));
    errors.extend(validate_stored_versions(
        status.get_or_null("storedVersions"),
        spec.list("versions"),
    ));
    errors.extend(approval_error(object, old));
    if spec.flag("preserveUnknownFields") {
        let text = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in \
                    spec.versions[*].schema instead";
        errors.push(FieldError::invalid("spec.preserveUnknownFields", &true.into(), text));
    }
    errors
}

fn validate_spec(spec: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let group = spec.text("group");
    if group.is_empty() {
        errors.push(FieldError::required("spec.group", ""));
    } else {
        errors.extend(validate_label("spec.group", group, &name::dns1123_subdomain(group)));
        if !group.contains('.') {
            let text = "should be a domain with at least one dot";
            errors.push(FieldError::invalid("spec.group", &group.into(), text));
        }
    }
    match spec.text("scope") {
        "" => errors.push(FieldError::required("spec.scope", "")),
        scope => errors.extend(one_of("spec.scope", scope, &["Cluster", "Namespaced"])),
    }
    let versions = spec.list("versions");
    for (at, version) in versions.iter().enumerate() {
        if !version.get_or_null("schema").has("openAPIV3Schema") {
            let field = format!("spec.versions[{at}].schema.openAPIV3Schema");
            errors.push(FieldError::required(field, ""));
        }
    }
    let shared = |field: &str| {
        let first = versions.first().map(|one| one.get_or_null(field));
        first.is_some_and(|first| versions.iter().all(|one| same(one.get_or_null(field), first)))
    };
    let shared = PARTS.map(|(field, top)| (field, top, shared(field)));
    for (at, version) in versions.iter().enumerate() {
        let path = format!("spec.versions[{at}]");
        let name = version.text("name");
        errors.extend(validate_label(&format!("{path}.name"), name, &name::dns1035_label(name)));
        errors.extend(validate_deprecation(&path, version));
        for (field, _, _) in shared.iter().filter(|(_, _, shared)| !shared) {
            errors.extend(validate_part(version, field, &format!("{path}.{field}")));
        }
    }
    errors.extend(version_errors(versions));
    // Kubernetes also checks the first name as the field that v1beta1 had for it.
    if let Some(first) = versions.first().map(|one| one.text("name")).filter(|one| !one.is_empty())
    {
        errors.extend(validate_label("spec.version", first, &name::dns1035_label(first)));
    }
    errors.extend(required_names(spec.get_or_null("names")));
    for (field, top, _) in shared.iter().filter(|(_, _, shared)| *shared) {
        let version = versions.first().unwrap_or(&Value::Null);
        errors.extend(validate_part(version, field, &format!("spec.{top}")));
    }
    errors.extend(validate_conversion(spec.get_or_null("conversion")));
    errors
}

/// The per-version fields, each with its top-level name when all versions agree.
const PARTS: [(&str, &str); 4] = [
    ("schema", "validation"),
    ("subresources", "subresources"),
    ("additionalPrinterColumns", "additionalPrinterColumns"),
    ("selectableFields", "selectableFields"),
];

fn validate_part(version: &Value, field: &str, path: &str) -> Vec<FieldError> {
    let schema = version.get_or_null("schema").get_or_null("openAPIV3Schema");
    match field {
        "schema" if schema.is_null() => Vec::new(),
        "schema" => {
            let has_status = version.get_or_null("subresources").has("status");
            schema::check(schema, &format!("{path}.openAPIV3Schema"), has_status)
        }
        "subresources" => validate_scale(version.get_or_null(field).get_or_null("scale"), path),
        "additionalPrinterColumns" => {
            let columns = version.list(field).iter().enumerate();
            columns.flat_map(|(at, one)| validate_column(one, &format!("{path}[{at}]"))).collect()
        }
        _ => validate_selectable(version.list(field), schema, path),
    }
}

/// The internal form of versions, as far as an error shows it.
// Differs from Kubernetes: refused lists of versions are shown without schemas, subresources and columns.
fn version_errors(versions: &[Value]) -> Vec<FieldError> {
    let shown = || {
        let one = |version: &Value| {
            format!(
                "{{\"Name\":{},\"Served\":{},\"Storage\":{},\"Deprecated\":{},\
                 \"DeprecationWarning\":{},\"Schema\":null,\"Subresources\":null,\
                 \"AdditionalPrinterColumns\":null,\"SelectableFields\":null}}",
                version["name"],
                version.flag("served"),
                version.flag("storage"),
                version.flag("deprecated"),
                version.get_or_null("deprecationWarning"),
            )
        };
        format!("[{}]", versions.iter().map(one).collect::<Vec<_>>().join(","))
    };
    let mut errors = Vec::new();
    let mut refuse = |text| errors.push(FieldError::invalid_text("spec.versions", &shown(), text));
    let mut names: Vec<&str> = versions.iter().map(|one| one.text("name")).collect();
    names.sort_unstable();
    if names.windows(2).any(|pair| pair[0] == pair[1]) {
        refuse("must contain unique version names");
    }
    if versions.iter().filter(|one| one.flag("storage")).count() != 1 {
        refuse("must have exactly one version marked as storage version");
    }
    errors
}

/// Joins all messages about a name into one error.
fn validate_label(path: &str, value: &str, texts: &[String]) -> Option<FieldError> {
    (!texts.is_empty()).then(|| FieldError::invalid(path, &value.into(), &texts.join(",")))
}

fn validate_deprecation(path: &str, version: &Value) -> Vec<FieldError> {
    let warning = version.get_or_null("deprecationWarning");
    let Some(text) = warning.as_str() else { return Vec::new() };
    let mut wrong = Vec::new();
    if version.flag("deprecated") {
        if text.len() > 256 {
            wrong.push("must be <= 256 characters long".to_owned());
        }
        if text.is_empty() {
            wrong.push("must not be an empty string".to_owned());
        }
        let odd = text.char_indices().find(|(_, ch)| ch.is_control());
        wrong.extend(odd.map(|(at, _)| {
            format!(
                "must only contain printable UTF-8 characters; non-printable character found at \
                 index {at}"
            )
        }));
    } else {
        wrong.push("can only be set for deprecated versions".to_owned());
    }
    let field = format!("{path}.deprecationWarning");
    wrong.iter().map(|text| FieldError::invalid(&field, warning, text)).collect()
}

fn required_names(given: &Value) -> Vec<FieldError> {
    let fields = ["plural", "singular", "kind", "listKind"];
    let missing = fields.into_iter().filter(|field| given.text(field).is_empty());
    let missing = missing.map(|field| FieldError::required(format!("spec.names.{field}"), ""));
    missing.chain(names("spec.names", given)).collect()
}

/// Validates a CRD's requested or accepted names.
pub(super) fn names(path: &str, names: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for field in ["plural", "singular", "kind", "listKind"] {
        let value = names.text(field);
        let is_kind = matches!(field, "kind" | "listKind");
        let mut wrong = name::dns1035_label(&value.to_lowercase());
        if !is_kind {
            wrong = name::dns1035_label(value);
        } else if let Some(first) = wrong.first_mut() {
            *first = format!("may have mixed case, but should otherwise match: {first}");
        }
        if !value.is_empty() {
            errors.extend(validate_label(&format!("{path}.{field}"), value, &wrong));
        }
    }
    let list = |field: &str| -> Vec<FieldError> {
        let all = names.list(field).iter().filter_map(Value::as_str).enumerate();
        all.filter_map(|(at, one)| {
            validate_label(&format!("{path}.{field}[{at}]"), one, &name::dns1035_label(one))
        })
        .collect()
    };
    errors.extend(list("shortNames"));
    let (kind, list_kind) = (names.text("kind"), names.get_or_null("listKind"));
    if !kind.is_empty() && *list_kind == kind {
        let text = "kind and listKind may not be the same";
        errors.push(FieldError::invalid(format!("{path}.listKind"), list_kind, text));
    }
    errors.extend(list("categories"));
    errors
}

fn validate_scale(scale: &Value, path: &str) -> Vec<FieldError> {
    if scale.is_null() {
        return Vec::new();
    }
    let mut errors = Vec::new();
    for (field, roots, where_) in [
        ("specReplicasPath", &[".spec."][..], "under .spec"),
        ("statusReplicasPath", &[".status."][..], "under .status"),
        ("labelSelectorPath", &[".spec.", ".status."][..], "under either .spec or .status"),
    ] {
        let (value, path) = (scale.text(field), format!("{path}.scale.{field}"));
        if value.is_empty() {
            if field != "labelSelectorPath" {
                errors.push(FieldError::required(path, ""));
            }
        } else if !value.starts_with('.') {
            let text = "must be a simple json path starting with .";
            errors.push(FieldError::invalid(path, &value.into(), text));
        } else if !roots.iter().any(|root| value.starts_with(root)) {
            let text = format!("should be a json path {where_}");
            errors.push(FieldError::invalid(path, &value.into(), &text));
        }
    }
    errors
}

fn validate_column(column: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if column.text("name").is_empty() {
        errors.push(FieldError::required(format!("{path}.name"), ""));
    }
    let one_of = |all: &[&str]| format!("must be one of {}", all.join(","));
    match column.text("type") {
        "" => errors.push(FieldError::required(format!("{path}.type"), &one_of(&COLUMN_TYPES))),
        kind if COLUMN_TYPES.contains(&kind) => {}
        kind => errors.push(FieldError::invalid(
            format!("{path}.type"),
            &kind.into(),
            &one_of(&COLUMN_TYPES),
        )),
    }
    let format = column.text("format");
    if !format.is_empty() && !COLUMN_FORMATS.contains(&format) {
        let field = format!("{path}.format");
        errors.push(FieldError::invalid(field, &format.into(), &one_of(&COLUMN_FORMATS)));
    }
    match column.text("jsonPath") {
        "" => errors.push(FieldError::required(format!("{path}.JSONPath"), "")),
        json_path if !json_path.starts_with('.') => {
            let text = "must be a simple json path starting with .";
            let field = format!("{path}.JSONPath");
            errors.push(FieldError::invalid(field, &json_path.into(), text));
        }
        _ => {}
    }
    errors
}

fn validate_selectable(fields: &[Value], schema: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut known: Vec<&str> = Vec::new();
    for (at, field) in fields.iter().enumerate() {
        let (json_path, place) = (field.text("jsonPath"), format!("{path}[{at}].jsonPath"));
        if json_path.is_empty() {
            errors.push(FieldError::required(place, ""));
            continue;
        }
        let mut refuse = |text: &str| {
            errors.push(FieldError::invalid(&place, &json_path.into(), text));
        };
        let mut found = schema;
        for name in json_path.strip_prefix('.').unwrap_or_default().split('.') {
            found = found.get_or_null("properties").get_or_null(name);
        }
        if found.is_null() {
            refuse("is an invalid path: does not refer to a valid field");
            continue;
        }
        if json_path.starts_with(".metadata") {
            refuse("must not point to fields in metadata");
        }
        if !matches!(found.text("type"), "string" | "boolean" | "integer") {
            refuse(
                "must point to a field of type string, boolean or integer. Enum string fields \
                 and strings with formats are allowed.",
            );
        }
        if known.contains(&json_path) {
            errors.push(FieldError::duplicate(place, &json_path.into()));
        } else {
            known.push(json_path);
        }
    }
    if known.len() > SELECTABLE_MAX {
        errors.push(crate::check::too_many(path, known.len(), SELECTABLE_MAX));
    }
    errors
}

fn validate_conversion(conversion: &Value) -> Vec<FieldError> {
    let at = |field: &str| format!("spec.conversion.{field}");
    let strategy = conversion.text("strategy");
    if strategy.is_empty() {
        return vec![FieldError::required(at("strategy"), "")];
    }
    let mut errors = one_of(&at("strategy"), strategy, &["None", "Webhook"]);
    // Error paths use the internal type's field names.
    let (config_at, versions_at) = (at("webhookClientConfig"), at("conversionReviewVersions"));
    let webhook = conversion.get_or_null("webhook");
    let (config, versions) =
        (webhook.get_or_null("clientConfig"), webhook.get_or_null("conversionReviewVersions"));
    if strategy == "Webhook" {
        if config.is_null() {
            let text = "required when strategy is set to Webhook";
            errors.push(FieldError::required(config_at, text));
        } else {
            errors.extend(client_config::errors(&config_at, config));
        }
        errors.extend(client_config::review_versions(&versions_at, versions, "", true));
        return errors;
    }
    let text = "should not be set when strategy is not set to Webhook";
    if !config.is_null() {
        errors.push(FieldError::forbidden(config_at, text));
    }
    if !webhook.list("conversionReviewVersions").is_empty() {
        errors.push(FieldError::forbidden(versions_at, text));
    }
    errors
}

fn validate_stored_versions(stored: &Value, versions: &[Value]) -> Vec<FieldError> {
    let path = "status.storedVersions";
    let all = stored.as_array().map(Vec::as_slice).unwrap_or_default();
    if all.is_empty() {
        return vec![FieldError::invalid(path, stored, "must have at least one stored version")];
    }
    let is_gone = |(_, one): &(usize, &Value)| !versions.iter().any(|other| other["name"] == **one);
    let gone = all.iter().enumerate().filter(is_gone);
    let unlisted = versions.iter().filter(|one| one.flag("storage") && !all.contains(&one["name"]));
    let unlisted = unlisted.map(|one| {
        let text = format!("must have the storage version {}", one.text("name"));
        FieldError::invalid(path, stored, &text)
    });
    gone.map(|(at, one)| {
        let name = one.as_str().unwrap_or_default();
        let text = format!(
            "missing from spec.versions; {name} was previously a storage version, and must remain \
             in spec.versions until a storage migration ensures no data remains persisted in \
             {name} and removes {name} from status.storedVersions"
        );
        FieldError::invalid(format!("{path}[{at}]"), one, &text)
    })
    .chain(unlisted.take(1))
    .collect()
}

/// The state of the `api-approved.kubernetes.io` annotation in a protected group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Approval {
    Missing,
    Invalid,
    Bypassed,
    Approved,
}

/// The approval state and its message; `None` if the group is not protected.
pub(super) fn approval(definition: &Value) -> Option<(Approval, String)> {
    let group = definition.get_or_null("spec").text("group");
    let is_own = |domain: &str| {
        group.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    if !["k8s.io", "kubernetes.io"].into_iter().any(is_own) {
        return None;
    }
    let given = definition.get_or_null("metadata").get_or_null("annotations").text(APPROVAL);
    let see = "see https://github.com/kubernetes/enhancements/pull/1111";
    let must = format!("protected groups must have approval annotation {APPROVAL:?}");
    let has_host = given.split_once("://").is_some_and(|(scheme, rest)| {
        !scheme.is_empty() && !rest.is_empty() && !rest.starts_with('/')
    });
    Some(match given {
        "" => (Approval::Missing, format!("{must}, {see}")),
        text if text.starts_with("unapproved") => {
            (Approval::Bypassed, format!("not approved: {text:?}"))
        }
        text if has_host => (Approval::Approved, format!("approved in {text}")),
        _ => {
            let either = "with either a URL or a reason starting with \"unapproved\"";
            (Approval::Invalid, format!("{must} {either}, {see}"))
        }
    })
}

fn approval_error(object: &Value, old: Option<&Value>) -> Option<FieldError> {
    let (state, why) = approval(object)?;
    if old.and_then(approval).is_some_and(|(old, _)| old == state) {
        return None;
    }
    let field = format!("metadata.annotations[{APPROVAL}]");
    let given = object["metadata"]["annotations"].get_or_null(APPROVAL);
    match state {
        Approval::Missing => Some(FieldError::required(field, &why)),
        Approval::Invalid => Some(FieldError::invalid(field, given, &why)),
        Approval::Bypassed | Approval::Approved => None,
    }
}
