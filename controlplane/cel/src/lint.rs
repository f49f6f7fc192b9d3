//! Checks that follow type checking (cel-go's AST validators): invalid constant arguments, and
//! literals with mixed element types, which are usually mistakes.

use super::functions::Context;
use super::issues::Issues;
use super::library::{Clause, clauses};
use super::meter::{CALL_MAX, Meter};
use super::syntax::{Call, Expr, Node};
use super::types::Type;
use super::value::Value;
use kijabi_model::structural::compile;

/// Validates a type-checked expression.
pub(super) fn lint(expr: &Expr) -> Issues {
    let mut issues = Issues::default();
    visit(expr, false, &mut issues);
    issues
}

/// Reports object literals whose type name does not match their field path.
pub(super) fn misnamed(expr: &Expr) -> Option<String> {
    let mut wrong = Vec::new();
    names(expr, None, &mut wrong);
    (!wrong.is_empty()).then(|| wrong.join("\n"))
}

fn names(expr: &Expr, place: Option<&str>, wrong: &mut Vec<String>) {
    let Node::Object(name, fields) = &expr.node else {
        return expr.node.children().into_iter().for_each(|part| names(part, place, wrong));
    };
    let place = place.unwrap_or(name);
    if *place != **name {
        wrong.push(format!(
            "unexpected type name \"{name}\", expected {place:?}, which matches field name path from \
             root Object type"
        ));
    }
    for field in fields {
        let inner = format!("{place}.{}", field.name);
        // The value of a JSON patch starts a new path.
        names(&field.value, (&**name != "JSONPatch").then_some(&*inner), wrong);
    }
}

/// `in_format` says that the expression is an argument of `format()`, which takes any types.
fn visit(expr: &Expr, in_format: bool, issues: &mut Issues) {
    match &expr.node {
        Node::Call(call) => check_call(expr, call, issues),
        Node::List(items) if !in_format => {
            let mut types = items.iter().map(|item| (&item.value, item.is_optional));
            check_homogeneous(&mut types, issues);
        }
        Node::Map(entries) if !in_format => {
            check_homogeneous(&mut entries.iter().map(|entry| (&entry.key, false)), issues);
            check_homogeneous(
                &mut entries.iter().map(|entry| (&entry.value, entry.is_optional)),
                issues,
            );
        }
        _ => {}
    }
    let is_format = matches!(&expr.node, Node::Call(call) if call.function.as_ref() == "format");
    for part in expr.node.children() {
        visit(part, in_format || is_format, issues);
    }
}

/// Reports the first element whose type differs from that of the first.
fn check_homogeneous(values: &mut dyn Iterator<Item = (&Expr, bool)>, issues: &mut Issues) {
    let mut first: Option<&Type> = None;
    for (value, is_optional) in values {
        let ty = if is_optional { value.ty.unwrapped().0 } else { &value.ty };
        match first {
            None => first = Some(ty),
            Some(first) if first != ty => {
                issues.add(value.at, format!("expected type '{first}' but found '{ty}'"));
                return;
            }
            Some(_) => {}
        }
    }
}

fn check_call(expr: &Expr, call: &Call, issues: &mut Issues) {
    let function = call.function.as_ref();
    let target = usize::from(call.is_member);
    if let Some(arg) = call.args.get(target)
        && let Node::Literal(value) = &arg.node
    {
        let is_fine = match (function, value) {
            ("duration" | "timestamp", value) => {
                let mut meter = Meter::new(CALL_MAX);
                let mut context =
                    Context { meter: &mut meter, function, pattern: None, result: &Type::Dyn };
                call.run.is_none_or(|run| run(&mut context, std::slice::from_ref(value)).is_ok())
            }
            ("matches", Value::Text(pattern)) => compile(pattern).is_ok(),
            _ => true,
        };
        if !is_fine {
            issues.add(arg.at, format!("invalid {function} argument"));
        }
    }
    if let ("format", [target, args]) = (function, call.args.as_slice())
        && let Node::Literal(Value::Text(format)) = &target.node
        && let Node::List(items) = &args.node
    {
        let items: Vec<&Expr> = items.iter().map(|item| &item.value).collect();
        check_format(expr.at, format, &items, issues);
    }
}

/// Whether the arguments of a format fit its clauses.
fn check_format(at: usize, format: &str, items: &[&Expr], issues: &mut Issues) {
    let mut used = 0;
    for clause in clauses(format) {
        match clause {
            Err(text) => return issues.add(at, text),
            Ok(Clause::Plain(_)) => {}
            Ok(Clause::Value(ch, _)) => {
                let Some(item) = items.get(used) else {
                    return issues.add(at, format!("index {used} out of range"));
                };
                used += 1;
                let kind = item.ty.to_string();
                let kind = kind.split('(').next().unwrap_or_default();
                if let Some(text) = Clause::type_error(ch, kind) {
                    return issues.add(item.at, text);
                }
            }
        }
    }
    if items.len() > used {
        let count = items.len();
        let text =
            format!("too many arguments supplied to string.format (expected {used}, got {count})");
        issues.add(at, text);
    }
}
