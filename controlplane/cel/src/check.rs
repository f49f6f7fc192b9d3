//! The type checker. It resolves identifiers and overloads, and annotates the syntax tree in place.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::functions::{Function, Overload};
use super::issues::Issues;
use super::library;
use super::macros::qualified;
use super::syntax::{
    Call, Comprehension, Entry, Expr, Field, Item, Name, Node, Select, SelectKind,
};
use super::types::shape::Object;
use super::types::{Bindings, Type, more_general};
use super::value::{Text, Value};

/// The declarations that an expression may refer to.
#[derive(Clone, Debug, Default)]
pub struct Environment {
    variables: BTreeMap<Name, Type>,
    /// Whether `JSONPatch` and untyped `Object` literals are allowed.
    has_patches: bool,
}

impl Environment {
    /// Declares a variable. Its name may be qualified with dots.
    #[must_use]
    pub fn with(mut self, name: &str, ty: Type) -> Self {
        self.variables.insert(name.into(), ty);
        self
    }

    /// Adds a field to the object `owner` and declares it as a variable too, so that both
    /// `owner.field` and `has(owner.field)` compile.
    pub fn add_field(&mut self, owner: &str, field: &str, ty: Type) {
        let whole = self.variables.entry(owner.into());
        let whole = whole.or_insert_with(|| Object::known(&format!("kubernetes.{owner}"), &[]));
        if let Type::Object(object) = whole {
            Arc::make_mut(object).add(field, &ty);
        }
        self.variables.insert(format!("{owner}.{field}").into(), ty);
    }

    /// Removes a variable and its fields.
    #[must_use]
    pub fn without(mut self, name: &str) -> Self {
        let is_field = |one: &str| one.strip_prefix(name).is_some_and(|rest| rest.starts_with('.'));
        self.variables.retain(|one, _| **one != *name && !is_field(one));
        self
    }

    /// Allows `JSONPatch` and untyped object literals: `Object{spec: Object.spec{…}}`.
    #[must_use]
    pub fn with_patches(mut self) -> Self {
        self.has_patches = true;
        self
    }

    /// The type of an object literal with this name.
    fn object(&self, name: &str) -> Option<Type> {
        match name {
            _ if !self.has_patches => None,
            "JSONPatch" => Some(Object::patch()),
            "Object" => Some(Object::any(name)),
            _ => name.starts_with("Object.").then(|| Object::any(name)),
        }
    }

    fn variable(&self, name: &str) -> Option<&Type> {
        self.variables.get(name)
    }
}

/// Resolves a type identifier.
fn type_named(name: &str) -> Option<(&'static str, Type)> {
    let dyn_ = || Type::Dyn;
    Some(match name {
        "bool" => ("bool", Type::Bool),
        "bytes" => ("bytes", Type::Bytes),
        "double" => ("double", Type::Double),
        "int" => ("int", Type::Int),
        "uint" => ("uint", Type::Uint),
        "string" => ("string", Type::Text),
        "null_type" => ("null_type", Type::Null),
        "list" => ("list", Type::list(dyn_())),
        "map" => ("map", Type::map(dyn_(), dyn_())),
        "type" => ("type", Type::Meta(Arc::new(dyn_()))),
        "optional_type" => ("optional_type", Type::optional(dyn_())),
        "google.protobuf.Duration" => ("google.protobuf.Duration", Type::Duration),
        "google.protobuf.Timestamp" => ("google.protobuf.Timestamp", Type::Timestamp),
        "net.IP" => ("net.IP", Type::Named("net.IP")),
        "net.CIDR" => ("net.CIDR", Type::Named("net.CIDR")),
        _ => return None,
    })
}

/// Type-checks an expression and returns its type.
pub(super) fn check(expr: &mut Expr, environment: &Environment) -> Result<Type, Issues> {
    let mut checker = Checker {
        environment,
        locals: Vec::new(),
        bindings: Bindings::default(),
        issues: Issues::default(),
    };
    checker.expr(expr);
    finalize_types(expr, &checker.bindings, &mut 0);
    if checker.issues.is_empty() { Ok(expr.ty.clone()) } else { Err(checker.issues) }
}

/// Substitutes the inferred types for type variables, and numbers the nodes.
fn finalize_types(expr: &mut Expr, bindings: &Bindings, id: &mut usize) {
    expr.ty = bindings.finalized(&expr.ty);
    expr.id = *id;
    *id += 1;
    for part in expr.node.children_mut() {
        finalize_types(part, bindings, id);
    }
}

struct Checker<'e> {
    environment: &'e Environment,
    locals: Vec<(Name, Type)>,
    bindings: Bindings,
    issues: Issues,
}

impl Checker<'_> {
    fn expr(&mut self, expr: &mut Expr) {
        if let Some((node, ty)) = self.resolve_name(&expr.node) {
            (expr.node, expr.ty) = (node, ty);
            return;
        }
        let at = expr.at;
        let ty = match &mut expr.node {
            Node::Literal(value) => literal(value),
            Node::Ident(name) => {
                let text = format!("undeclared reference to '{name}' (in container '')");
                self.issues.add(at, text);
                Type::Error
            }
            Node::Select(select) => self.select(at, select),
            Node::Call(call) => self.call(at, call),
            Node::List(items) => self.list(items),
            Node::Map(entries) => self.map(entries),
            Node::Object(name, fields) => self.object(at, name, fields),
            Node::Comprehension(fold) => self.fold(fold),
        };
        // A type can double in size at each step, and types are traversed recursively.
        let mut parts = 500;
        expr.ty = if ty.is_within(&mut parts) {
            ty
        } else {
            self.issues.add(at, "the type of the expression is too large");
            Type::Error
        };
    }

    /// Resolves a possibly qualified identifier.
    fn resolve_name(&self, node: &Node) -> Option<(Node, Type)> {
        let name = qualified(node)?;
        let (name, is_global) = match name.strip_prefix('.') {
            Some(name) => (name, true),
            None => (name.as_str(), false),
        };
        let first = name.split('.').next().unwrap_or(name);
        if !is_global
            && let Some((_, ty)) = self.locals.iter().rev().find(|(one, _)| **one == *first)
        {
            let is_whole = first.len() == name.len();
            return is_whole.then(|| (Node::Ident(name.into()), ty.clone()));
        }
        if let Some(ty) = self.environment.variable(name) {
            return Some((Node::Ident(name.into()), ty.clone()));
        }
        let (name, ty) = type_named(name)?;
        Some((Node::Literal(Value::Type(Text::Held(name))), Type::Meta(Arc::new(ty))))
    }

    fn mismatch(&mut self, at: usize, wanted: &Type, found: &Type) {
        self.issues.add(at, format!("expected type '{wanted}' but found '{found}'"));
    }

    fn select(&mut self, at: usize, select: &mut Select) -> Type {
        self.expr(&mut select.of);
        let operand = self.bindings.resolved(&select.of.ty);
        let (target, was_optional) = operand.unwrapped();
        let field = match target {
            Type::Map(_, values) => (**values).clone(),
            Type::Object(object) if object.is_open => Type::Dyn,
            Type::Object(object) => match object.field(&select.field) {
                Some((_, shape)) => shape.type_of().unwrap_or_default(),
                None => {
                    self.issues.add(at, format!("undefined field '{}'", select.field));
                    Type::Error
                }
            },
            Type::Param(_) => {
                self.bindings.fits(&[Type::Dyn], std::slice::from_ref(target));
                Type::Dyn
            }
            other => {
                if !other.is_open() {
                    let text = format!("type '{other}' does not support field selection");
                    self.issues.add(at, text);
                }
                Type::Dyn
            }
        };
        match select.kind {
            SelectKind::Presence => Type::Bool,
            SelectKind::Optional => Type::optional(field),
            SelectKind::Value if was_optional => Type::optional(field),
            SelectKind::Value => field,
        }
    }

    fn call(&mut self, at: usize, call: &mut Call) -> Type {
        let target = usize::from(call.is_member);
        for arg in &mut call.args[target..] {
            self.expr(arg);
        }
        let mut found = None;
        if call.is_member
            && let Some(prefix) = qualified(&call.args[0].node)
        {
            found = library::find(&format!("{prefix}.{}", call.function));
            if let Some((name, _)) = found {
                call.function = name.into();
                call.is_member = false;
                call.args.remove(0);
            }
        }
        if call.is_member {
            self.expr(&mut call.args[0]);
        }
        let name = call.function.trim_start_matches('.').to_owned();
        let Some((name, function)) = found.or_else(|| library::find(&name)) else {
            let text = format!("undeclared reference to '{}' (in container '')", call.function);
            self.issues.add(at, text);
            return Type::Error;
        };
        call.function = name.into();
        call.run = Some(function.run);
        if matches!(name, "_&&_" | "_||_") {
            return self.logic(call, function);
        }
        self.overloads(at, call, function)
    }

    /// `&&` and `||` may have any number of arguments.
    fn logic(&mut self, call: &mut Call, function: &'static Function) -> Type {
        call.overloads = function.overloads.iter().collect();
        let mut result = Type::Bool;
        for arg in &call.args {
            let ty = self.bindings.resolved(&arg.ty);
            if !self.bindings.fits(std::slice::from_ref(&ty), &[Type::Bool]) {
                self.mismatch(arg.at, &Type::Bool, &ty);
                result = Type::Error;
            }
        }
        result
    }

    fn overloads(&mut self, at: usize, call: &mut Call, function: &'static Function) -> Type {
        let given: Vec<Type> = call.args.iter().map(|arg| arg.ty.clone()).collect();
        let mut result: Option<Type> = None;
        for overload in &function.overloads {
            if overload.is_member != call.is_member || overload.params.len() != given.len() {
                continue;
            }
            let Some(found) = self.match_overload(&given, overload) else { continue };
            call.overloads.push(overload);
            result = Some(match result {
                Some(known) if known != Type::Dyn && known != found => Type::Dyn,
                Some(known) => known,
                None => found,
            });
        }
        result.unwrap_or_else(|| {
            let given: Vec<String> =
                given.iter().map(|ty| self.bindings.finalized(ty).to_string()).collect();
            let signature = match given.split_first() {
                Some((target, rest)) if call.is_member => format!("{target}.({})", rest.join(", ")),
                _ => format!("({})", given.join(", ")),
            };
            let text = format!(
                "found no matching overload for '{}' applied to '{signature}'",
                call.function
            );
            self.issues.add(at, text);
            Type::Error
        })
    }

    /// The result type of an overload, if the arguments are assignable to it.
    fn match_overload(&mut self, given: &[Type], overload: &Overload) -> Option<Type> {
        let first = self.bindings.fresh(overload.variables);
        let own = |ty: &Type| ty.with_params(&mut |at| Type::Param(first + at));
        let wanted: Vec<Type> = overload.params.iter().map(own).collect();
        let fits = self.bindings.fits(given, &wanted);
        fits.then(|| self.bindings.resolved(&own(&overload.result)))
    }

    fn joined(&mut self, known: Option<Type>, next: &Type) -> Type {
        match known {
            None => next.clone(),
            Some(known)
                if self.bindings.fits(std::slice::from_ref(&known), std::slice::from_ref(next)) =>
            {
                more_general(&known, next).clone()
            }
            Some(_) => Type::Dyn,
        }
    }

    /// The type of a literal's element, unwrapped if the element is optional.
    fn item(&mut self, value: &mut Expr, is_optional: bool) -> Type {
        self.expr(value);
        if !is_optional {
            return value.ty.clone();
        }
        let (inner, was_optional) = value.ty.unwrapped();
        let inner = inner.clone();
        if !was_optional && !inner.is_open() {
            self.mismatch(value.at, &Type::optional(inner.clone()), &inner);
        }
        inner
    }

    fn unknown(&mut self) -> Type {
        Type::Param(self.bindings.fresh(1))
    }

    fn list(&mut self, items: &mut [Item]) -> Type {
        let mut all = None;
        for item in items {
            let ty = self.item(&mut item.value, item.is_optional);
            all = Some(self.joined(all, &ty));
        }
        Type::list(all.unwrap_or_else(|| self.unknown()))
    }

    fn map(&mut self, entries: &mut [Entry]) -> Type {
        let (mut keys, mut values) = (None, None);
        for entry in entries {
            let key = self.item(&mut entry.key, false);
            keys = Some(self.joined(keys, &key));
            let value = self.item(&mut entry.value, entry.is_optional);
            values = Some(self.joined(values, &value));
        }
        let keys = keys.unwrap_or_else(|| self.unknown());
        Type::map(keys, values.unwrap_or_else(|| self.unknown()))
    }

    fn object(&mut self, at: usize, name: &Name, fields: &mut [Field]) -> Type {
        let Some(Type::Object(object)) = self.environment.object(name) else {
            let text = format!("undeclared reference to '{name}' (in container '')");
            self.issues.add(at, text);
            return Type::Error;
        };
        for field in fields {
            let value = self.item(&mut field.value, field.is_optional);
            if object.is_open {
                continue;
            }
            let Some((_, shape)) = object.field(&field.name) else {
                self.issues.add(field.at, format!("undefined field '{}'", field.name));
                continue;
            };
            let wanted = shape.type_of().unwrap_or_default();
            if !self.bindings.fits(std::slice::from_ref(&wanted), std::slice::from_ref(&value)) {
                let text = format!(
                    "expected type of field '{}' is '{wanted}' but provided type is '{value}'",
                    field.name
                );
                self.issues.add(field.at, text);
            }
        }
        Type::Object(object)
    }

    fn fold(&mut self, fold: &mut Comprehension) -> Type {
        self.expr(&mut fold.range);
        self.expr(&mut fold.start);
        let range = self.bindings.resolved(&fold.range.ty);
        let (key, value) = match &range {
            Type::List(items) if fold.value.is_some() => (Type::Int, (**items).clone()),
            Type::List(items) => ((**items).clone(), Type::Dyn),
            Type::Map(keys, values) => ((**keys).clone(), (**values).clone()),
            Type::Dyn | Type::Error | Type::Param(_) => {
                self.bindings.fits(&[Type::Dyn], std::slice::from_ref(&range));
                (Type::Dyn, Type::Dyn)
            }
            other => {
                let text = format!(
                    "expression of type '{other}' cannot be range of a comprehension (must be list, \
                     map, or dynamic)"
                );
                self.issues.add(fold.range.at, text);
                (Type::Error, Type::Error)
            }
        };
        let result = fold.start.ty.clone();
        self.locals.push((fold.result.clone(), result.clone()));
        let depth = self.locals.len();
        self.locals.push((fold.key.clone(), key));
        self.locals.extend(fold.value.clone().map(|name| (name, value)));
        self.expr(&mut fold.condition);
        self.expect(&fold.condition, &Type::Bool);
        self.expr(&mut fold.step);
        self.expect(&fold.step, &result);
        self.locals.truncate(depth);
        self.expr(&mut fold.end);
        self.locals.pop();
        self.bindings.resolved(&fold.end.ty)
    }

    fn expect(&mut self, expr: &Expr, wanted: &Type) {
        if !self.bindings.fits(std::slice::from_ref(wanted), std::slice::from_ref(&expr.ty)) {
            let (wanted, found) =
                (self.bindings.finalized(wanted), self.bindings.finalized(&expr.ty));
            self.mismatch(expr.at, &wanted, &found);
        }
    }
}

fn literal(value: &Value<'_>) -> Type {
    match value {
        Value::Null => Type::Null,
        Value::Bool(_) => Type::Bool,
        Value::Int(_) => Type::Int,
        Value::Uint(_) => Type::Uint,
        Value::Double(_) => Type::Double,
        Value::Text(_) => Type::Text,
        Value::Bytes(_) => Type::Bytes,
        _ => Type::Dyn,
    }
}
