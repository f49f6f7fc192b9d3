//! Validation of a CRD version's schema: unsupported OpenAPI features, list types and keys, and
//! defaults. `structural.rs` checks that it is structural.

use kijabi_model::field::FieldError;
use serde_json::Value;

use super::{rules, structural};
use crate::custom::field_path::{Errors, FieldPath, PathSegment};
use crate::custom::rules::Rules;
use crate::custom::schema::{Schema, parts};
use crate::custom::{check, format, prune};
use crate::kinds::look::Look;

const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];
/// The keywords allowed at the root when `/status` is enabled, since status is validated against
/// its subschema alone.
const AT_ROOT: [(&str, &str); 22] = [
    ("description", "Description"),
    ("type", "Type"),
    ("format", "Format"),
    ("title", "Title"),
    ("maximum", "Maximum"),
    ("exclusiveMaximum", "ExclusiveMaximum"),
    ("minimum", "Minimum"),
    ("exclusiveMinimum", "ExclusiveMinimum"),
    ("maxLength", "MaxLength"),
    ("minLength", "MinLength"),
    ("pattern", "Pattern"),
    ("maxItems", "MaxItems"),
    ("minItems", "MinItems"),
    ("uniqueItems", "UniqueItems"),
    ("multipleOf", "MultipleOf"),
    ("required", "Required"),
    ("items", "Items"),
    ("properties", "Properties"),
    ("externalDocs", "ExternalDocs"),
    ("example", "Example"),
    ("x-kubernetes-preserve-unknown-fields", "XPreserveUnknownFields"),
    ("x-kubernetes-validations", "XValidations"),
];

/// Validates the schema at `path`.
pub(super) fn check(schema: &Value, path: &str, has_status: bool) -> Vec<FieldError> {
    let mut errors = Errors::default();
    if has_status {
        errors.extend(root_error(schema, path));
    }
    if schema.flag("nullable") {
        let text = "nullable cannot be true at the root";
        errors.add(FieldError::forbidden(format!("{path}.nullable"), text));
    }
    let structural = structural::check(schema, path);
    if structural.is_empty() {
        defaults(schema, &mut FieldPath::at(path), &mut errors, validate_default_by_schema);
    }
    errors.extend(structural);
    let mut walk = Validator { cursor: FieldPath::at(path), errors };
    walk.node(schema, None);
    if walk.errors.is_empty() {
        walk.errors.extend(rules::validate_expressions(schema, path));
    }
    if walk.errors.is_empty() {
        defaults(schema, &mut FieldPath::at(path), &mut walk.errors, validate_default_by_rules);
    }
    walk.errors.into_vec()
}

fn root_error(schema: &Value, path: &str) -> Option<FieldError> {
    let odd = schema.as_object()?.keys();
    let mut odd = odd.filter(|key| !AT_ROOT.iter().any(|(name, _)| *name == key.as_str()));
    odd.next()?;
    let allowed: Vec<&str> = AT_ROOT.iter().map(|(_, name)| *name).collect();
    let text = format!(
        "only [{}] fields are allowed at the root of the schema if the status subresource is enabled",
        allowed.join(" ")
    );
    Some(FieldError::invalid(path, schema, &text))
}

/// Lists the formats that validation will ignore.
pub(super) fn unknown_formats(definition: &Value) -> Vec<String> {
    fn collect(schema: &Value, found: &mut Vec<String>) {
        let format = schema.text("format");
        if !format.is_empty() && !format::is_known(schema.text("type"), format) {
            found.push(format.into());
        }
        parts(schema).for_each(|part| collect(part, found));
    }
    let mut found = Vec::new();
    for version in definition.get_or_null("spec").list("versions") {
        collect(version.get_or_null("schema").get_or_null("openAPIV3Schema"), &mut found);
    }
    found.sort();
    found.dedup();
    found
}

/// Checks each default with `rule`, which gets its schema, the value and its path.
fn defaults(
    schema: &Value,
    cursor: &mut FieldPath,
    errors: &mut Errors,
    rule: fn(&Schema, &Value, &str) -> Vec<FieldError>,
) {
    if schema.has("default") {
        errors.extend(rule(&Schema::of(schema), &schema["default"], &cursor.field("default")));
    }
    if let Some(items) = schema.get("items") {
        let before = cursor.push(PathSegment::Field("items"));
        defaults(items, cursor, errors, rule);
        cursor.truncate(before);
    }
    for (name, part) in schema.entries("properties") {
        let before = cursor.push(PathSegment::Field("properties"));
        cursor.push(PathSegment::Key(name));
        defaults(part, cursor, errors, rule);
        cursor.truncate(before);
    }
}

/// A default must be valid, and unchanged by pruning.
fn validate_default_by_schema(schema: &Schema, default: &Value, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut pruned = default.clone();
    prune::prune_part(&mut pruned, schema);
    if pruned != *default {
        errors.push(FieldError::invalid(path, default, "must not have unknown fields"));
    }
    errors.extend(check::check(schema, default, None, path));
    errors
}

fn validate_default_by_rules(schema: &Schema, default: &Value, path: &str) -> Vec<FieldError> {
    let mut errors =
        Rules::of_part(schema).map(|rules| rules.check(default, None)).unwrap_or_default();
    for error in &mut errors {
        error.field =
            if error.field == "<nil>" { path.into() } else { format!("{path}.{}", error.field) };
    }
    errors
}

struct Validator {
    cursor: FieldPath,
    errors: Errors,
}

impl Validator {
    fn forbid(&mut self, field: &str, text: &str) {
        self.errors.add(FieldError::forbidden(self.cursor.field(field), text));
    }

    fn require(&mut self, field: &str, text: &str) {
        self.errors.add(FieldError::required(self.cursor.field(field), text));
    }

    fn refuse(&mut self, field: &str, value: &Value, text: &str) {
        self.errors.add(FieldError::invalid(self.cursor.field(field), value, text));
    }

    /// `no_default` is the reason why defaults are forbidden here, if they are.
    fn node(&mut self, schema: &Value, no_default: Option<&str>) {
        self.standard(schema, no_default);
        if schema.flag("uniqueItems") {
            let text = "uniqueItems cannot be set to true since the runtime complexity becomes \
                        quadratic";
            self.forbid("uniqueItems", text);
        }
        let additional = schema.get_or_null("additionalProperties");
        if !additional.is_null() && schema.size("properties") > 0 && *additional != true {
            let text = "additionalProperties and properties are mutual exclusive";
            self.forbid("additionalProperties", text);
        }
        self.lists(schema);
        self.errors.extend(rules::validate_fields(schema, &mut self.cursor));
        for name in ["additionalProperties", "not", "items"] {
            if let Some(part) = schema.get(name).filter(|part| part.is_object()) {
                let before = self.cursor.push(PathSegment::Field(name));
                self.node(part, no_default);
                self.cursor.truncate(before);
            }
        }
        let is_root = self.cursor.path().ends_with("openAPIV3Schema");
        for (name, part) in schema.entries("properties") {
            let is_meta = is_root && ["metadata", "kind", "apiVersion"].contains(&name);
            let why = is_meta.then(|| format!("in top-level {name}"));
            let before = self.cursor.push(PathSegment::Field("properties"));
            self.cursor.push(PathSegment::Key(name));
            self.node(part, why.as_deref().or(no_default));
            self.cursor.truncate(before);
        }
        for name in ["allOf", "oneOf", "anyOf"] {
            for (at, part) in schema.list(name).iter().enumerate() {
                let before = self.cursor.push(PathSegment::Field(name));
                self.cursor.push(PathSegment::Index(at));
                self.node(part, no_default);
                self.cursor.truncate(before);
            }
        }
    }

    fn standard(&mut self, schema: &Value, no_default: Option<&str>) {
        let type_name = schema.text("type");
        if !type_name.is_empty() && !TYPES.contains(&type_name) {
            let field = self.cursor.field("type");
            self.errors.add(FieldError::not_supported(field, &type_name.into(), &TYPES));
        }
        if let Some(why) = no_default.filter(|_| schema.has("default")) {
            self.forbid("default", &format!("must not be set {why}"));
        }
        for name in
            ["id", "additionalItems", "patternProperties", "definitions", "dependencies", "$ref"]
        {
            if schema.has(name) {
                self.forbid(name, &format!("{name} is not supported"));
            }
        }
        if type_name == "null" {
            self.forbid("type", "type cannot be set to null, use nullable as an alternative");
        }
        if schema.get_or_null("items").is_array() {
            self.forbid("items", "items must be a schema object and not an array");
        }
        let preserves = schema.get_or_null("x-kubernetes-preserve-unknown-fields");
        if *preserves == false {
            let name = "x-kubernetes-preserve-unknown-fields";
            self.refuse(name, preserves, "must be true or undefined");
        }
    }

    fn lists(&mut self, schema: &Value) {
        let type_name = schema.text("type");
        for (marker, wanted, words) in [
            ("x-kubernetes-map-type", "object", &["atomic", "granular"][..]),
            ("x-kubernetes-list-type", "array", &["atomic", "set", "map"][..]),
        ] {
            if !schema.has(marker) {
                continue;
            }
            let text = format!("must be {wanted} if {marker} is specified");
            if type_name.is_empty() {
                self.require("type", &text);
            } else if type_name != wanted {
                self.refuse("type", &type_name.into(), &text);
            }
            if !words.contains(&schema.text(marker)) {
                let field = self.cursor.field(marker);
                self.errors.add(FieldError::not_supported(field, &schema[marker], words));
            }
        }
        let list_type = schema.text("x-kubernetes-list-type");
        let keys = schema.list("x-kubernetes-list-map-keys");
        if !keys.is_empty() && list_type != "map" {
            let text = "must be map if x-kubernetes-list-map-keys is non-empty";
            if list_type.is_empty() {
                self.require("x-kubernetes-list-type", text);
            } else {
                self.refuse("x-kubernetes-list-type", &list_type.into(), text);
            }
        }
        let items = schema.get_or_null("items");
        match list_type {
            "set" => self.set(items),
            "map" => self.map(items, schema.get_or_null("x-kubernetes-list-map-keys")),
            _ => {}
        }
        if matches!(list_type, "set" | "map") && items.flag("nullable") {
            let text = format!("cannot be nullable when x-kubernetes-list-type is {list_type}");
            self.forbid("items.nullable", &text);
        }
    }

    fn set(&mut self, items: &Value) {
        let text = "must be atomic as item of a list with x-kubernetes-list-type=set";
        for (type_name, marker, unset_is_fine) in
            [("array", "x-kubernetes-list-type", true), ("object", "x-kubernetes-map-type", false)]
        {
            let kind = items.text(marker);
            let is_fine = kind == "atomic" || (kind.is_empty() && unset_is_fine);
            if items.text("type") == type_name && !is_fine {
                self.refuse(&format!("items.{marker}"), items.get_or_null(marker), text);
            }
        }
    }

    fn map(&mut self, items: &Value, keys: &Value) {
        let list = keys.as_array().map(Vec::as_slice).unwrap_or_default();
        if list.is_empty() {
            let text = "must not be empty if x-kubernetes-list-type is map";
            self.require("x-kubernetes-list-map-keys", text);
        }
        if items.is_null() {
            self.require("items", "must have a schema if x-kubernetes-list-type is map");
            return;
        }
        if items.text("type") != "object" {
            let text = "must be object if parent array's x-kubernetes-list-type is map";
            self.refuse("items.type", &items.text("type").into(), text);
            return;
        }
        for (at, key) in list.iter().enumerate() {
            let name = key.as_str().unwrap_or_default();
            let part = items.get_or_null("properties").get_or_null(name);
            let path = format!("items.properties[{name}]");
            if part.is_null() {
                let text = "entries must all be names of item properties";
                self.refuse("x-kubernetes-list-map-keys", keys, text);
            } else if matches!(part.text("type"), "array" | "object") {
                let text = "must be a scalar type if parent array's x-kubernetes-list-type is map";
                self.refuse(&format!("{path}.type"), &items["type"], text);
            }
            if list[..at].contains(key) {
                let text = "must not contain duplicate entries";
                self.refuse("x-kubernetes-list-map-keys", keys, text);
            }
            let is_required = items.list("required").contains(key);
            if !part.is_null() && !is_required && !part.has("default") {
                let text = "this property is in x-kubernetes-list-map-keys, so it must have a \
                            default or be a required property";
                self.require(&format!("{path}.default"), text);
            }
            if part.flag("nullable") {
                let text =
                    "this property is in x-kubernetes-list-map-keys, so it cannot be nullable";
                self.forbid(&format!("{path}.nullable"), text);
            }
        }
    }
}
