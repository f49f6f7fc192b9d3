//! Checks that a schema is structural: every node has a type, and `allOf`, `anyOf`, `oneOf` and
//! `not` constrain only fields declared outside them. Pruning, defaulting and merging rely on this.

use std::collections::BTreeSet;

use kijabi_model::field::FieldError;
use serde_json::Value;

use crate::custom::field_path::{Errors, FieldPath, PathSegment};
use crate::custom::schema::compile;
use crate::kinds::look::Look;

const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";
const EMBEDDED: &str = "x-kubernetes-embedded-resource";
const INT_OR_STRING: &str = "x-kubernetes-int-or-string";

/// The keywords forbidden inside `allOf` and the like, with Kubernetes' messages.
const NOT_NESTED: [(&str, &str); 13] = [
    ("type", "must be empty to be structural"),
    ("additionalProperties", "must be undefined to be structural"),
    ("default", "must be undefined to be structural"),
    ("title", "must be empty to be structural"),
    ("description", "must be empty to be structural"),
    ("nullable", "must be false to be structural"),
    (PRESERVE, "must be false to be structural"),
    (EMBEDDED, "must be false to be structural"),
    (INT_OR_STRING, "must be false to be structural"),
    ("x-kubernetes-list-map-keys", "must be empty to be structural"),
    ("x-kubernetes-list-type", "must be undefined to be structural"),
    ("x-kubernetes-map-type", "must be undefined to be structural"),
    ("x-kubernetes-validations", "must be empty to be structural"),
];

/// The most distinct patterns in one schema.
const PATTERNS_MAX: usize = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Level {
    Root,
    Item,
    Field,
}

/// Validates the schema at `path`. Errors are sorted by message.
pub(super) fn check(schema: &Value, path: &str) -> Vec<FieldError> {
    let mut walk = Validator {
        cursor: FieldPath::at(path),
        errors: Errors::default(),
        patterns: BTreeSet::new(),
    };
    walk.node(schema, Level::Root);
    let mut errors = walk.errors.into_vec();
    errors.sort_by_cached_key(ToString::to_string);
    errors
}

struct Validator {
    cursor: FieldPath,
    errors: Errors,
    /// Patterns already compiled; compilation is expensive.
    patterns: BTreeSet<String>,
}

impl Validator {
    fn add(&mut self, make: impl FnOnce(String, &str) -> FieldError, field: &str, text: &str) {
        self.errors.add(make(self.cursor.field(field), text));
    }

    fn below(&mut self, steps: &[PathSegment<'_>], inner: impl FnOnce(&mut Self)) {
        let before = self.cursor.path().len();
        for step in steps {
            self.cursor.push(*step);
        }
        inner(self);
        self.cursor.truncate(before);
    }

    fn node(&mut self, schema: &Value, level: Level) {
        let items = schema.get_or_null("items");
        if items.is_object() {
            self.below(&[PathSegment::Field("items")], |walk| walk.node(items, Level::Item));
        } else if schema.text("type") == "array" && items.is_null() {
            self.add(FieldError::required, "items", "must be specified");
        }
        for (name, part) in schema.entries("properties") {
            let steps = [PathSegment::Field("properties"), PathSegment::Key(name)];
            self.below(&steps, |walk| walk.node(part, Level::Field));
        }
        let additional = schema.get_or_null("additionalProperties");
        if !additional.is_null() && level == Level::Root {
            let text = "must not be used at the root";
            self.add(FieldError::forbidden, "additionalProperties", text);
        }
        if additional.is_object() {
            let steps = [PathSegment::Field("additionalProperties")];
            self.below(&steps, |walk| walk.node(additional, Level::Field));
        }
        if schema.flag(INT_OR_STRING) {
            for marker in [PRESERVE, EMBEDDED] {
                if schema.flag(marker) {
                    let text = "must be false if x-kubernetes-int-or-string is true";
                    let field = self.cursor.field(marker);
                    self.errors.add(FieldError::invalid(field, &true.into(), text));
                }
            }
        }
        // Kubernetes looks for undeclared fields only in the root's value validations.
        self.limits(schema, (level == Level::Root).then_some(schema));
        self.types(schema, level);
        self.metadata(schema, level);
    }

    fn types(&mut self, schema: &Value, level: Level) {
        let type_name = schema.text("type");
        let field = self.cursor.field("type");
        if schema.flag(EMBEDDED) {
            let text = "must be object if x-kubernetes-embedded-resource is true";
            match type_name {
                "object" => {}
                "" => self.errors.add(FieldError::required(field, text)),
                other => self.errors.add(FieldError::invalid(field, &other.into(), text)),
            }
            if schema.has("additionalProperties") {
                let text = "must not be used if x-kubernetes-embedded-resource is set";
                self.add(FieldError::forbidden, "additionalProperties", text);
            }
            if !schema.flag(PRESERVE) && schema.size("properties") == 0 {
                let text = "must not be empty if x-kubernetes-embedded-resource is true without \
                            x-kubernetes-preserve-unknown-fields";
                self.add(FieldError::required, "properties", text);
            }
        } else if type_name.is_empty() && !schema.flag(INT_OR_STRING) && !schema.flag(PRESERVE) {
            let text = match level {
                Level::Root => "must not be empty at the root",
                Level::Item => "must not be empty for specified array items",
                Level::Field => "must not be empty for specified object fields",
            };
            self.errors.add(FieldError::required(field, text));
        }
        if level == Level::Root && !matches!(type_name, "" | "object") {
            let text = "must be object at the root";
            let error = FieldError::invalid(self.cursor.field("type"), &type_name.into(), text);
            self.errors.add(error);
        }
    }

    /// A schema may restrict the standard resource fields slightly, but not redefine them.
    fn metadata(&mut self, schema: &Value, level: Level) {
        let properties = schema.get_or_null("properties");
        if level == Level::Root || schema.flag(EMBEDDED) {
            for (name, wanted) in
                [("kind", "string"), ("apiVersion", "string"), ("metadata", "object")]
            {
                let part = properties.get_or_null(name);
                if !part.is_null() && part.text("type") != wanted {
                    let field = self.cursor.field(&format!("properties[{name}].type"));
                    let text = format!("must be {wanted}");
                    let value = part.text("type").into();
                    self.errors.add(FieldError::invalid(field, &value, &text));
                }
            }
        }
        let metadata = properties.get_or_null("metadata");
        let names = ["name", "generateName"];
        let is_plain = |name: &str| matches!(name, "type" | "default" | "properties");
        let only_names =
            metadata.entries("properties").iter().all(|(name, _)| names.contains(name));
        let is_fine = metadata.is_null()
            || (only_names
                && metadata.as_object().is_some_and(|all| all.keys().all(|k| is_plain(k))));
        if level == Level::Root && !is_fine {
            let text = "must not specify anything other than name and generateName, but metadata is \
                        implicitly specified";
            self.add(FieldError::forbidden, "properties[metadata]", text);
        }
    }

    /// Checks a node's value validations against `structure`, the schema that declares its fields.
    fn limits(&mut self, schema: &Value, structure: Option<&Value>) {
        let is_either = |list: &[Value]| {
            let types: Vec<&str> = list.iter().map(|one| one.text("type")).collect();
            types == ["integer", "string"]
                && list.iter().all(|one| one.as_object().is_some_and(|all| all.len() == 1))
        };
        for name in ["anyOf", "allOf", "oneOf"] {
            let all = schema.list(name);
            // The two permitted OpenAPI spellings of `x-kubernetes-int-or-string`.
            if name == "anyOf" && is_either(all) {
                continue;
            }
            for (at, part) in all.iter().enumerate() {
                let first_is_either = name == "allOf" && at == 0 && is_either(part.list("anyOf"));
                let steps = [PathSegment::Field(name), PathSegment::Index(at)];
                if !first_is_either {
                    self.below(&steps, |walk| walk.nested(part, structure));
                }
            }
        }
        if let Some(part) = schema.get("not") {
            self.below(&[PathSegment::Field("not")], |walk| walk.nested(part, structure));
        }
        self.pattern(schema.text("pattern"));
    }

    fn pattern(&mut self, pattern: &str) {
        if pattern.is_empty() || self.patterns.contains(pattern) {
            return;
        }
        let why = if self.patterns.len() >= PATTERNS_MAX {
            "there are too many".to_owned()
        } else {
            match compile(pattern) {
                Ok(_) => {
                    self.patterns.insert(pattern.to_owned());
                    return;
                }
                // The parser's message has several lines; the last one says what is wrong.
                Err(error) => {
                    let error = error.to_string();
                    error.lines().last().unwrap_or_default().trim_start_matches("error: ").into()
                }
            }
        };
        // Differs from Kubernetes: the detail is this parser's text, and patterns are bounded in number.
        let text = format!("must be a valid regular expression, but isn't: {why}");
        let field = self.cursor.field("pattern");
        self.errors.add(FieldError::invalid(field, &pattern.into(), &text));
    }

    fn nested(&mut self, schema: &Value, structure: Option<&Value>) {
        self.limits(schema, structure);
        for (name, text) in NOT_NESTED {
            if schema.has(name) && schema[name] != false {
                self.add(FieldError::forbidden, name, text);
            }
        }
        if let Some(items) = schema.get("items") {
            let known = structure.map(|structure| &structure["items"]);
            self.below(&[PathSegment::Field("items")], |walk| walk.require_declared(items, known));
        }
        for (name, part) in schema.entries("properties") {
            let known = structure.map(|structure| &structure["properties"][name]);
            let steps = [PathSegment::Field("properties"), PathSegment::Key(name)];
            self.below(&steps, |walk| walk.require_declared(part, known));
            if name == "metadata" {
                let text = "must not be specified in a nested context";
                self.add(FieldError::forbidden, "properties[metadata]", text);
            }
        }
    }

    /// A constrained field must be declared outside `allOf` and the like.
    fn require_declared(&mut self, schema: &Value, structure: Option<&Value>) {
        if !structure.is_some_and(Value::is_null) {
            return self.nested(schema, structure);
        }
        let here = self.cursor.path();
        let text = format!("because it is defined in {here}");
        self.errors.add(FieldError::required(structural_path(here), &text));
        // Its children are undeclared too; report only the parent.
        self.nested(schema, None);
    }
}

/// Maps a path inside `allOf` and the like to its structural counterpart.
fn structural_path(path: &str) -> String {
    let is_nested = |part: &&str| {
        !["allOf[", "anyOf[", "oneOf["].iter().any(|start| part.starts_with(start))
            && *part != "not"
    };
    path.split('.').filter(is_nested).collect::<Vec<_>>().join(".")
}
