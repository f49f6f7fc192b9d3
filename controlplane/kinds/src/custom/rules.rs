//! Compiles and evaluates CEL validation rules (`x-kubernetes-validations`).
//!
//! For `oldSelf`, list items are correlated by their map keys. Rules ratchet: a failure on a value
//! that the update leaves unchanged is ignored, since the rule may be newer than the value.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use kijabi_cel::{
    CALL_MAX, Environment, Fault, Meter, Program, Refusal, Shape, Type, Value as Cel,
};
use kijabi_model::field::{FieldError, Reason};
use serde_json::Value;

use super::field_path::{Errors, FieldPath, PathSegment};
use super::schema::{Additional, List, Schema};
pub(crate) use kijabi_model::structural::Rule;

/// The runtime cost budget of all rules for one object.
const BUDGET: u64 = 10_000_000;
/// The longest result of a `messageExpression`, in bytes.
const MESSAGE_MAX: usize = 5 * 1024;

/// A compiled rule, or its compile error.
#[derive(Debug)]
pub(crate) struct Compiled {
    rule: Rule,
    pub(crate) program: Result<Program, String>,
    /// The `messageExpression`, if there is one.
    pub(crate) message: Option<Result<Program, String>>,
    /// The `fieldPath` of errors, relative to the value.
    field: Option<String>,
}

impl Compiled {
    /// Compiles a rule of `schema`, with `shape` as the type of `self`.
    pub(crate) fn new(rule: &Rule, schema: &Schema, shape: &Shape) -> Self {
        let ty = shape.type_of().unwrap_or_default();
        let old = match rule.optional_old_self {
            Some(true) => Type::optional(ty.clone()),
            _ => ty.clone(),
        };
        let environment = Environment::default().with("self", ty).with("oldSelf", old);
        let compile =
            |source: &str, wanted: Type, [before, otherwise]: [&str; 2]| match Program::new(
                source,
                &environment,
                Some(shape),
            ) {
                Ok(program) if *program.result() == wanted => Ok(program),
                Ok(_) => Err(otherwise.to_owned()),
                Err(Refusal::Wrong(why)) => Err(format!("{before}compilation failed: {why}")),
                Err(Refusal::Hopeless(why)) => {
                    let before = if before.is_empty() { "program " } else { before };
                    Err(format!("{before}instantiation failed: {why}"))
                }
            };
        let words = ["", "cel expression must evaluate to a bool"];
        let program = compile(&rule.expression, Type::Bool, words);
        let words = ["messageExpression ", "messageExpression must evaluate to a string"];
        let has_message = !rule.message_expression.is_empty() && program.is_ok();
        let message = has_message.then(|| compile(&rule.message_expression, Type::Text, words));
        let field = field_path(&rule.field_path, schema).filter(|path| !path.is_empty());
        Self { rule: rule.clone(), program, message, field }
    }

    pub(crate) fn uses_old(&self) -> bool {
        self.program.as_ref().is_ok_and(|program| program.uses("oldSelf"))
    }
}

/// Normalises a rule's `fieldPath`; `None` if the schema has no such field.
pub(crate) fn field_path(path: &str, schema: &Schema) -> Option<String> {
    let mut cursor = FieldPath::default();
    let mut schema = schema;
    let mut rest = path;
    while !rest.is_empty() {
        let name;
        if let Some(after) = rest.strip_prefix("['") {
            let mut end = 0;
            while !after.get(end..)?.starts_with('\'') {
                end += usize::from(after[end..].starts_with('\\'));
                end += after.get(end..)?.chars().next()?.len_utf8();
            }
            name = unquoted(&after[..end])?;
            rest = after[end..].strip_prefix("']")?;
        } else {
            let after = rest.strip_prefix('.')?;
            let end = after.find(['.', '[', ']']).unwrap_or(after.len());
            name = after[..end].to_owned();
            rest = &after[end..];
            if name.is_empty() {
                return None;
            }
        }
        if schema.properties.is_empty() {
            let Some(Additional::Of(values)) = &schema.additional else { return None };
            cursor.push(PathSegment::Key(&name));
            schema = values;
        } else {
            cursor.push(PathSegment::Field(&name));
            schema = schema.properties.get(&name)?;
        }
    }
    Some(cursor.path().to_owned())
}

fn unquoted(text: &str) -> Option<String> {
    let mut out = String::new();
    let mut chars = text.chars();
    while let Some(ch) = chars.next() {
        out.push(match ch {
            '\\' => match chars.next()? {
                'a' => '\u{7}',
                'b' => '\u{8}',
                'f' => '\u{c}',
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                'v' => '\u{b}',
                plain @ ('\'' | '\\') => plain,
                _ => return None,
            },
            plain => plain,
        });
    }
    Some(out)
}

/// The compiled rules of a schema node and its descendants.
#[derive(Debug)]
pub(crate) struct Rules {
    shape: Arc<Shape>,
    kind: &'static str,
    own: Vec<Compiled>,
    /// The list's `x-kubernetes-list-map-keys`.
    keys: Vec<String>,
    properties: BTreeMap<String, Self>,
    /// The rules of a list's items or a map's values.
    inner: Option<Box<Self>>,
}

impl Rules {
    /// Compiles the rules of a resource's root schema; `None` if there are none.
    pub(crate) fn of(schema: &Schema) -> Option<Self> {
        if !schema.has_rules() {
            return None;
        }
        Self::part(schema, &Arc::new(Shape::of_schema(schema, true, "selfType")))
    }

    /// Compiles the rules of a nested schema.
    pub(crate) fn of_part(schema: &Schema) -> Option<Self> {
        let shape =
            schema.has_rules().then(|| Shape::of_schema(schema, schema.embedded, "selfType"))?;
        Self::part(schema, &Arc::new(shape))
    }

    fn part(schema: &Schema, shape: &Arc<Shape>) -> Option<Self> {
        // Values hidden from CEL have no rules.
        shape.type_of()?;
        let own: Vec<_> =
            schema.rules.iter().map(|rule| Compiled::new(rule, schema, shape)).collect();
        let parts = schema.properties.iter().filter(|(_, part)| part.has_rules());
        let properties: BTreeMap<_, _> = parts
            .filter_map(|(name, part)| Some((name.clone(), Self::part(part, shape.field(name)?)?)))
            .collect();
        let inner = match (&schema.items, &schema.additional) {
            (Some(items), _) => Some(&**items),
            (None, Some(Additional::Of(values))) => Some(&**values),
            _ => None,
        };
        let inner = inner.filter(|inner| inner.has_rules());
        let inner = inner.and_then(|inner| Self::part(inner, shape.inner()?)).map(Box::new);
        let keys = match &schema.list {
            List::Map(keys) => keys.clone(),
            _ => Vec::new(),
        };
        let kind = schema.types.first().map_or("", |kind| match schema.types.len() {
            1 => kind.name(),
            _ => "",
        });
        let has_any = !own.is_empty() || !properties.is_empty() || inner.is_some();
        has_any.then(|| Self { shape: shape.clone(), kind, own, keys, properties, inner })
    }

    /// Evaluates the rules against an object.
    pub(crate) fn check(&self, object: &Value, old: Option<&Value>) -> Vec<FieldError> {
        let mut run =
            Evaluation { cursor: FieldPath::default(), errors: Errors::default(), budget: BUDGET };
        let same = Ratchet { here: old.map(|old| Pair::new(object, old)), above: None };
        // An abort has already recorded its error.
        let _ = run.value(self, object, old, &same);
        run.errors.into_vec()
    }
}

/// A value correlated with its old value.
struct Pair<'a> {
    new: &'a Value,
    old: &'a Value,
    is_same: OnceCell<bool>,
}

impl<'a> Pair<'a> {
    fn new(new: &'a Value, old: &'a Value) -> Rc<Self> {
        Rc::new(Self { new, old, is_same: OnceCell::new() })
    }
}

/// Decides whether an update leaves a value unchanged.
#[derive(Clone, Default)]
struct Ratchet<'a> {
    here: Option<Rc<Pair<'a>>>,
    /// The nearest correlated ancestor, used if this value has no old counterpart.
    above: Option<Rc<Pair<'a>>>,
}

impl<'a> Ratchet<'a> {
    fn is_unchanged(&self) -> bool {
        let pair = self.here.as_ref().or(self.above.as_ref());
        pair.is_some_and(|pair| *pair.is_same.get_or_init(|| pair.new == pair.old))
    }

    fn below(&self, new: &'a Value, old: Option<&'a Value>) -> Self {
        match &self.here {
            Some(here) => {
                Self { here: old.map(|old| Pair::new(new, old)), above: Some(here.clone()) }
            }
            None => self.clone(),
        }
    }
}

/// Aborts the validation.
struct Abort;

struct Evaluation {
    cursor: FieldPath,
    errors: Errors,
    budget: u64,
}

impl Evaluation {
    fn field(&self) -> String {
        match self.cursor.path() {
            "" => "<nil>".into(),
            path => path.into(),
        }
    }

    fn refuse(&mut self, rules: &Rules, text: &str) {
        self.errors.add(FieldError::invalid(self.field(), &rules.kind.into(), text));
    }

    fn value<'a>(
        &mut self,
        rules: &Rules,
        value: &'a Value,
        old: Option<&'a Value>,
        same: &Ratchet<'a>,
    ) -> Result<(), Abort> {
        if value.is_null() {
            return Ok(());
        }
        let old = old.filter(|old| !old.is_null());
        for rule in &rules.own {
            self.rule(rules, rule, value, old, same)?;
        }
        match value {
            Value::Array(items) => self.items(rules, items, old, same),
            Value::Object(fields) => {
                for (name, value) in fields {
                    let (inner, step) = match (rules.properties.get(name), &rules.inner) {
                        (Some(inner), _) => (inner, PathSegment::Field(name)),
                        (None, Some(inner)) => (&**inner, PathSegment::Key(name)),
                        _ => continue,
                    };
                    let old = old.and_then(|old| old.get(name));
                    // The old object was converted to this version, so these two never ratchet.
                    let is_root = same.above.is_none() && same.here.is_some();
                    let same = match name.as_str() {
                        "apiVersion" | "kind" if is_root => Ratchet::default(),
                        _ => same.below(value, old),
                    };
                    let up = self.cursor.push(step);
                    self.value(inner, value, old, &same)?;
                    self.cursor.truncate(up);
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn items<'a>(
        &mut self,
        rules: &Rules,
        items: &'a [Value],
        old: Option<&'a Value>,
        same: &Ratchet<'a>,
    ) -> Result<(), Abort> {
        let Some(inner) = &rules.inner else { return Ok(()) };
        let mark = |item: &Value| {
            let parts = rules.keys.iter().map(|key| item.get(key).map(Value::to_string));
            parts.collect::<Option<Vec<_>>>().filter(|parts| !parts.is_empty())
        };
        let mut known = BTreeMap::new();
        for item in old.and_then(Value::as_array).into_iter().flatten() {
            if let Some(mark) = mark(item) {
                known.entry(mark).or_insert(item);
            }
        }
        for (at, item) in items.iter().enumerate() {
            let old = mark(item).and_then(|mark| known.get(&mark).copied());
            let up = self.cursor.push(PathSegment::Index(at));
            self.value(inner, item, old, &same.below(item, old))?;
            self.cursor.truncate(up);
        }
        Ok(())
    }

    fn rule(
        &mut self,
        rules: &Rules,
        compiled: &Compiled,
        value: &Value,
        old: Option<&Value>,
        same: &Ratchet<'_>,
    ) -> Result<(), Abort> {
        let rule = &compiled.rule;
        let program = match &compiled.program {
            Ok(program) => program,
            Err(why) => {
                self.refuse(rules, &format!("rule compile error: {why}"));
                return Ok(());
            }
        };
        let is_optional = rule.optional_old_self == Some(true);
        let uses_old = compiled.uses_old();
        if uses_old && old.is_none() && !is_optional {
            return Ok(());
        }
        let scope = scope(&rules.shape, value, old, is_optional);
        let mut meter = Meter::new(CALL_MAX);
        let result = match scope {
            Ok(scope) => program.run(&scope, &mut meter),
            Err(why) => Err(why),
        };
        if meter.cost() > self.budget {
            let text = "validation failed due to running out of cost budget, no further validation \
                        rules will be run";
            self.refuse(rules, text);
            return Err(Abort);
        }
        self.budget -= meter.cost();
        match result {
            Ok(Cel::Bool(true)) => return Ok(()),
            Ok(_) => {}
            Err(why) => return self.evaluation_failed(rules, &why, rule.shown()),
        }
        // Differs from Kubernetes: a ratcheted failure does not produce a warning.
        let is_left = !uses_old && same.is_unchanged();
        if is_left {
            return Ok(());
        }
        match self.message(rules, compiled, value, old) {
            Ok(detail) => {
                let error = self.failed(rules, compiled, value, &detail);
                self.errors.add(error);
                Ok(())
            }
            Err(text) => {
                self.refuse(rules, &text);
                Err(Abort)
            }
        }
    }

    /// Reports an evaluation error. Exceeding the cost limit aborts the validation.
    fn evaluation_failed(&mut self, rules: &Rules, why: &Fault, shown: &str) -> Result<(), Abort> {
        if matches!(why, Fault::TooCostly) {
            let text = "no further validation rules will be run due to call cost exceeds limit \
                        for rule";
            self.refuse(rules, &format!("'{why}': {text}: {shown}"));
            return Err(Abort);
        }
        if why.is_no_overload() {
            let text = "call arguments did not match a supported operator, function or macro \
                        signature for rule";
            self.refuse(rules, &format!("'{why}': {text}: {shown}"));
        } else {
            self.refuse(rules, &format!("{why} evaluating rule: {shown}"));
        }
        Ok(())
    }

    fn failed(
        &self,
        rules: &Rules,
        compiled: &Compiled,
        value: &Value,
        detail: &str,
    ) -> FieldError {
        let field = match &compiled.field {
            Some(field) => self.cursor.field(field),
            None => self.field(),
        };
        // Lists and objects are not shown.
        let is_shown = !matches!(rules.kind, "object" | "array");
        match compiled.rule.reason.as_str() {
            "FieldValueForbidden" => FieldError::forbidden(field, detail),
            "FieldValueRequired" => FieldError::required(field, detail),
            "FieldValueDuplicate" if is_shown => FieldError::duplicate(field, value),
            "FieldValueDuplicate" => {
                FieldError::with(Reason::Duplicate, field, "Duplicate value", "")
            }
            _ if is_shown => FieldError::invalid(field, value, detail),
            _ => FieldError::with(Reason::Invalid, field, "Invalid value", detail),
        }
    }

    /// The message of a failed rule. An error aborts the validation.
    fn message(
        &mut self,
        rules: &Rules,
        compiled: &Compiled,
        value: &Value,
        old: Option<&Value>,
    ) -> Result<String, String> {
        let rule = &compiled.rule;
        let usual = || match rule.message.trim() {
            "" => format!("failed rule: {}", rule.shown()),
            message => message.to_owned(),
        };
        let Some(Ok(program)) = &compiled.message else { return Ok(usual()) };
        let mut meter = Meter::new(CALL_MAX);
        let is_optional = rule.optional_old_self == Some(true);
        let Ok(scope) = scope(&rules.shape, value, old, is_optional) else { return Ok(usual()) };
        let result = program.run(&scope, &mut meter);
        if meter.cost() > self.budget {
            return Err(
                "messageExpression evaluation failed due to running out of cost budget, no \
                        further validation rules will be run"
                    .into(),
            );
        }
        self.budget -= meter.cost();
        match result {
            Err(Fault::TooCostly) => Err(format!(
                "no further validation rules will be run due to call cost exceeds limit for \
                 messageExpression: {:?}",
                rule.message_expression
            )),
            Ok(Cel::Text(text)) => {
                let text = text.trim();
                let is_fine = !text.is_empty() && text.len() <= MESSAGE_MAX && !text.contains('\n');
                Ok(if is_fine { text.to_owned() } else { usual() })
            }
            _ => Ok(usual()),
        }
    }
}

/// The variables of a rule.
fn scope<'a>(
    shape: &'a Shape,
    value: &'a Value,
    old: Option<&'a Value>,
    is_optional: bool,
) -> Result<[(&'static str, Cel<'a>); 2], Fault> {
    let old = old.map(|old| Cel::of(old, shape)).transpose()?;
    let old = if is_optional { Cel::optional(old) } else { old.unwrap_or(Cel::Null) };
    Ok([("self", Cel::of(value, shape)?), ("oldSelf", old)])
}
