//! The Common Expression Language with Kubernetes' libraries, for CRD validation rules, admission
//! policies and match conditions.
//!
//! An expression has two costs, both in Kubernetes' units. The estimated worst case decides whether
//! it is accepted, and the runtime cost decides when it is aborted.

mod check;
mod cost;
mod device;
mod escape;
mod estimate;
mod eval;
mod functions;
mod issues;
mod lexer;
mod library;
mod lint;
mod macros;
mod meter;
mod parser;
mod span;
mod syntax;
#[cfg(test)]
mod tests;
mod time;
mod types;
mod value;

pub use check::Environment;
pub use device::{DeviceInput, DeviceSelector};
pub use escape::escape;
pub use escape::is_identifier;
pub use eval::Scope;
pub use meter::{CALL_MAX, Fault, Meter, within};
pub use time::Moment;
pub use types::Type;
pub use types::shape::{Object, Shape};
pub use value::authz::{Access, Authorizer, Decision, Question};
pub use value::collection::{Key, List, Map};
pub use value::semver::Version;
pub use value::url::Url;
pub use value::{Format, Outcome, Text, Value};

use kijabi_model::structural::compile as compile_pattern;
use library::is_conversion;
use syntax::{Expr, Node};

/// A compiled expression.
#[derive(Clone, Debug)]
pub struct Program {
    expr: Expr,
    result: Type,
    cost_max: u64,
    variables: Vec<syntax::Name>,
}

/// Why an expression does not compile.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Syntax or type errors, with their locations.
    Wrong(String),
    /// A constant subexpression always fails, such as `int('x')`.
    Hopeless(String),
}

impl Program {
    /// The recursion depth of an evaluation.
    pub fn depth(&self) -> usize {
        self.expr.depth
    }

    /// Compiles an expression. `root` is the shape of `self`, for the cost estimate.
    pub fn new(
        source: &str,
        environment: &Environment,
        root: Option<&Shape>,
    ) -> Result<Self, Refusal> {
        let chars: Vec<char> = source.chars().collect();
        let wrong = |issues: issues::Issues| Refusal::Wrong(issues.shown(&chars));
        let mut expr = parser::parse(&chars).map_err(wrong)?;
        let result = check::check(&mut expr, environment).map_err(wrong)?;
        let issues = lint::lint(&expr);
        if !issues.is_empty() {
            return Err(wrong(issues));
        }
        let cost_max = root.map_or(0, |root| estimate::max_cost(&expr, root));
        let mut variables = Vec::new();
        names(&expr, &mut variables);
        prepare(&mut expr).map_err(|why| Refusal::Hopeless(why.to_string()))?;
        Ok(Self { expr, result, cost_max, variables })
    }

    /// Replaces the recorded result type by `ty`.
    pub fn forget_result(&mut self, ty: Type) {
        self.result = ty;
    }

    /// The result type.
    pub fn result(&self) -> &Type {
        &self.result
    }

    /// The estimated worst-case cost.
    pub fn cost_max(&self) -> u64 {
        self.cost_max
    }

    /// Whether the expression refers to `variable`.
    pub fn uses(&self, variable: &str) -> bool {
        self.variables.iter().any(|one| **one == *variable)
    }

    /// Reports object literals whose type name does not match their field path.
    pub fn misnamed(&self) -> Option<String> {
        lint::misnamed(&self.expr)
    }

    /// Evaluates the expression.
    pub fn run<'a>(&self, scope: &dyn Scope<'a>, meter: &mut Meter) -> Outcome<'a> {
        meter.allowed(|meter| eval::Evaluator { scope, locals: Vec::new(), meter }.eval(&self.expr))
    }
}

fn names(expr: &Expr, found: &mut Vec<syntax::Name>) {
    if let Node::Ident(name) = &expr.node
        && !found.contains(name)
    {
        found.push(name.clone());
    }
    expr.node.children().into_iter().for_each(|part| names(part, found));
}

/// Folds constant lists and conversions, and precompiles constant regular expressions.
fn prepare(expr: &mut Expr) -> Result<(), Fault> {
    // Types are needed only for checking, and can retain much memory.
    expr.ty = Type::Dyn;
    for part in expr.node.children_mut() {
        prepare(part)?;
    }
    let is_constant = |expr: &Expr| matches!(expr.node, Node::Literal(_));
    match &mut expr.node {
        Node::List(items)
            if items.iter().all(|one| !one.is_optional && is_constant(&one.value)) => {}
        Node::Map(entries)
            if entries.iter().all(|one| {
                !one.is_optional && is_constant(&one.key) && is_constant(&one.value)
            }) => {}
        Node::Call(call) if matches!(call.function.as_ref(), "matches" | "find" | "findAll") => {
            if let Some(Node::Literal(Value::Text(pattern))) = call.args.get(1).map(|one| &one.node)
            {
                let compiled = compile_pattern(pattern);
                // Differs from Kubernetes: the message omits why the pattern is invalid.
                let text = || format!("error parsing regexp: `{}`", &**pattern);
                call.pattern = Some(compiled.map_err(|_| Fault::Failed(text().into()))?);
            }
            return Ok(());
        }
        Node::Call(call) if is_conversion(&call.function) && call.args.iter().all(is_constant) => {}
        _ => return Ok(()),
    }
    let mut meter = Meter::new(CALL_MAX);
    let nothing: [(&str, Value<'static>); 0] = [];
    let value =
        eval::Evaluator { scope: &nothing, locals: Vec::new(), meter: &mut meter }.eval(expr)?;
    expr.node = Node::Literal(value);
    Ok(())
}
