//! Validation of a schema's `x-kubernetes-validations`: their fields, compilation and estimated
//! cost.
//!
//! Cost is multiplied by cardinality, so a rule inside a list without `maxItems` can be too costly.

use kijabi_cel::Shape;
use kijabi_model::field::{FieldError, Reason};
use serde_json::Value;

use crate::custom::field_path::{Errors, FieldPath, PathSegment};
use crate::custom::rules::{Compiled, Rule, field_path};
use crate::custom::schema::{Additional, List, Schema};
use crate::kinds::look::Look as _;

/// The estimated cost limit of one rule over a whole object.
const RULE_MAX: u64 = 10_000_000;
/// The estimated cost limit of all rules together.
const TOTAL_MAX: u64 = 100_000_000;
/// How many rules are named when the total is exceeded.
const NAMED_MAX: usize = 4;

const NAME: &str = "x-kubernetes-validations";
const REASONS: [&str; 4] =
    ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];

/// Validates the fields of one schema node's rules, without descending.
pub(super) fn validate_fields(source: &Value, cursor: &mut FieldPath) -> Vec<FieldError> {
    let rules = source.list(NAME);
    if rules.is_empty() {
        return Vec::new();
    }
    let schema = Schema::of(source);
    let up = cursor.push(PathSegment::Field(NAME));
    let mut errors = Vec::new();
    for (at, rule) in schema.rules.iter().enumerate() {
        let up = cursor.push(PathSegment::Index(at));
        errors.extend(validate_rule(rule, &schema, cursor));
        cursor.truncate(up);
    }
    cursor.truncate(up);
    errors
}

fn validate_rule(rule: &Rule, schema: &Schema, cursor: &FieldPath) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let has_breaks = |text: &str| text.trim().contains(['\n', '\r']);
    let is_blank = |text: &str| !text.is_empty() && text.trim().is_empty();
    let refuse = |field: &str, value: &str, text: &str| {
        FieldError::invalid(cursor.field(field), &value.into(), text)
    };
    if rule.expression.trim().is_empty() {
        errors.push(FieldError::required(cursor.field("rule"), "rule is not specified"));
    } else if is_blank(&rule.message) {
        errors.push(refuse("message", &rule.message, "must be non-empty if specified"));
    } else if has_breaks(&rule.message) {
        errors.push(refuse("message", &rule.message, "must not contain line breaks"));
    } else if has_breaks(&rule.expression) && rule.message.is_empty() {
        let text = "message must be specified if rule contains line breaks";
        errors.push(FieldError::required(cursor.field("message"), text));
    }
    if is_blank(&rule.message_expression) {
        let text = "messageExpression must be non-empty if specified";
        errors.push(FieldError::required(cursor.field("messageExpression"), text));
    }
    if !rule.reason.is_empty() && !REASONS.contains(&rule.reason.as_str()) {
        let (field, reason) = (cursor.field("reason"), rule.reason.as_str().into());
        errors.push(FieldError::not_supported(field, &reason, &REASONS));
    }
    let path = &rule.field_path;
    if is_blank(path) {
        errors.push(refuse("fieldPath", path, "must be non-empty if specified"));
    }
    if path.contains(['\n', '\r']) {
        errors.push(refuse("fieldPath", path, "must not contain line breaks"));
    }
    if !path.is_empty() && field_path(path, schema).is_none() {
        errors.push(refuse("fieldPath", path, "must be a valid path"));
    }
    errors
}

/// Compiles the rules and checks their cost. The schema at `path` must be otherwise valid.
pub(super) fn validate_expressions(source: &Value, path: &str) -> Vec<FieldError> {
    let schema = Schema::of(source);
    if !schema.has_rules() {
        return Vec::new();
    }
    let mut walk = Validator {
        cursor: FieldPath::at(path),
        errors: Errors::default(),
        total: 0,
        costly: Vec::new(),
    };
    walk.node(&schema, &Shape::of_schema(&schema, true, "selfType"), Some(1), None);
    if walk.total > TOTAL_MAX {
        for (_, field) in &walk.costly {
            let text = "contributed to estimated rule cost total exceeding cost limit for entire \
                        OpenAPIv3 schema";
            walk.errors.add(FieldError::forbidden(field, text));
        }
        let what = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
        let text = too_costly(what, walk.total, TOTAL_MAX);
        walk.errors.add(FieldError::forbidden(path, &text));
    }
    walk.errors.into_vec()
}

struct Validator {
    cursor: FieldPath,
    errors: Errors,
    total: u64,
    /// The most costly rules, the worst first.
    costly: Vec<(u64, String)>,
}

impl Validator {
    /// `times` is the node's maximum cardinality, if bounded. `unknown` is the path below which old
    /// values cannot be correlated.
    fn node(&mut self, schema: &Schema, shape: &Shape, times: Option<u64>, unknown: Option<&str>) {
        if !schema.has_rules() {
            return;
        }
        for (name, part) in &schema.properties {
            let Some(shape) = shape.field(name) else { continue };
            let up = self.cursor.push(PathSegment::Field("properties"));
            self.cursor.push(PathSegment::Key(name));
            self.node(part, shape, times, unknown);
            self.cursor.truncate(up);
        }
        let limits = &schema.limits;
        let (inner, name, most) = match (&schema.items, &schema.additional) {
            (Some(items), _) => (Some(&**items), "items", limits.items.max),
            (None, Some(Additional::Of(values))) => {
                (Some(&**values), "additionalProperties", limits.properties.max)
            }
            _ => (None, "", None),
        };
        if let (Some(inner), Some(shape)) = (inner, shape.inner()) {
            let here = self.cursor.path().to_owned();
            let is_known = name != "items" || matches!(schema.list, List::Map(_));
            let unknown = unknown.or((!is_known).then_some(here.as_str()));
            let times = times.zip(most).map(|(times, most)| times.saturating_mul(most as u64));
            let up = self.cursor.push(PathSegment::Field(name));
            self.node(inner, shape, times, unknown);
            self.cursor.truncate(up);
        }
        if schema.rules.is_empty() {
            return;
        }
        let up = self.cursor.push(PathSegment::Field(NAME));
        if shape.type_of().is_none() {
            let text = "internal error: failed to construct type information for \
                        x-kubernetes-validations rules: unable to convert structural schema to CEL \
                        declarations";
            let field = self.cursor.path().to_owned();
            self.errors.add(FieldError::with(Reason::Internal, field, "Internal error", text));
        } else {
            let times = times.unwrap_or_else(|| shape.times_max());
            for (at, rule) in schema.rules.iter().enumerate() {
                let up = self.cursor.push(PathSegment::Index(at));
                self.rule(rule, &Compiled::new(rule, schema, shape), times, unknown);
                self.cursor.truncate(up);
            }
        }
        self.cursor.truncate(up);
    }

    fn rule(&mut self, rule: &Rule, compiled: &Compiled, times: u64, unknown: Option<&str>) {
        let shown = shown(rule);
        let cost = compiled.program.as_ref().map_or(0, |program| program.cost_max());
        self.cost("rule", "estimated rule cost", cost.saturating_mul(times));
        if let Err(why) = &compiled.program {
            self.errors.add(FieldError::invalid_text(self.cursor.field("rule"), &shown, why));
        }
        match &compiled.message {
            Some(Ok(program)) => {
                let what = "estimated messageExpression cost";
                self.cost("messageExpression", what, program.cost_max());
            }
            Some(Err(why)) => {
                let field = self.cursor.field("messageExpression");
                self.errors.add(FieldError::invalid_text(field, &shown, why));
            }
            None => {}
        }
        match (compiled.uses_old(), unknown, rule.optional_old_self) {
            (true, Some(place), _) => {
                let text = format!(
                    "oldSelf cannot be used on the uncorrelatable portion of the schema within {place}"
                );
                let field = self.cursor.field("rule");
                self.errors.add(FieldError::invalid(
                    field,
                    &rule.expression.as_str().into(),
                    &text,
                ));
            }
            (false, _, Some(given)) => {
                let text = "may not be set if oldSelf is not used in rule";
                let field = self.cursor.field("optionalOldSelf");
                self.errors.add(FieldError::invalid(field, &given.into(), text));
            }
            _ => {}
        }
    }

    fn cost(&mut self, field: &str, what: &str, cost: u64) {
        let field = self.cursor.field(field);
        self.total = self.total.saturating_add(cost);
        if cost >= TOTAL_MAX / 100 {
            self.costly.push((cost, field.clone()));
            self.costly.sort_by_key(|(cost, _)| std::cmp::Reverse(*cost));
            self.costly.truncate(NAMED_MAX);
        }
        if cost > RULE_MAX {
            self.errors.add(FieldError::forbidden(field, &too_costly(what, cost, RULE_MAX)));
        }
    }
}

fn too_costly(what: &str, cost: u64, most: u64) -> String {
    let times = cost as f64 / most as f64;
    let times = match times {
        times if times > 100.0 => "more than 100x".into(),
        times if times < 1.5 => format!("{times:.6}x"),
        times => format!("{times:.1}x"),
    };
    format!(
        "{what} exceeds budget by factor of {times} (try simplifying the rule, or adding maxItems, \
         maxProperties, and maxLength where arrays, maps, and strings are declared)"
    )
}

/// A rule as errors show it, with the names that its fields have in Go.
fn shown(rule: &Rule) -> String {
    // Go's JSON encoder escapes HTML characters.
    let text = |text: &str| {
        let text = Value::from(text).to_string();
        text.replace('<', "\\u003c").replace('>', "\\u003e").replace('&', "\\u0026")
    };
    let reason = if rule.reason.is_empty() { "null".into() } else { text(&rule.reason) };
    let optional = rule.optional_old_self.map_or("null".into(), |one| one.to_string());
    format!(
        "{{\"Rule\":{},\"Message\":{},\"MessageExpression\":{},\"Reason\":{reason},\
         \"FieldPath\":{},\"OptionalOldSelf\":{optional}}}",
        text(&rule.expression),
        text(&rule.message),
        text(&rule.message_expression),
        text(&rule.field_path),
    )
}
