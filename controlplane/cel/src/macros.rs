//! Expands macros such as `list.all(x, x > 0)` into comprehensions.

use super::library::INSERT;
use super::syntax::{Comprehension, Expr, Item, Name, Node, SelectKind};
use super::value::Value;

/// The accumulator variable, which source code cannot name.
pub(super) const ACCUMULATOR: &str = "@result";
/// The accumulator's former name, which stays reserved.
const LEGACY_ACCUMULATOR: &str = "__result__";
/// The target of `cel.bind`. An environment enables that macro by declaring it as an empty list.
pub(super) const BIND_NAMESPACE: &str = "cel";

/// The offset and message of an invalid argument.
type MacroError = (usize, String);

/// Whether a call with `count` arguments, not counting its receiver, is a macro.
pub(super) fn is_macro(name: &str, has_target: bool, count: usize) -> bool {
    match (has_target, count) {
        (false, 1) => name == "has",
        (true, 2) => matches!(
            name,
            "all"
                | "exists"
                | "exists_one"
                | "existsOne"
                | "map"
                | "filter"
                | "sortBy"
                | "optMap"
                | "optFlatMap"
        ),
        (true, 3) => matches!(
            name,
            "all"
                | "exists"
                | "exists_one"
                | "existsOne"
                | "map"
                | "transformList"
                | "transformMap"
                | "transformMapEntry"
                | "bind"
        ),
        (true, 4) => matches!(name, "transformList" | "transformMap" | "transformMapEntry"),
        _ => false,
    }
}

/// Expands a call that [`is_macro`] has recognised.
pub(super) fn expand(
    at: usize,
    name: &str,
    target: Option<Expr>,
    args: Vec<Expr>,
) -> Result<Expr, MacroError> {
    let make = ExprBuilder(at);
    let Some(target) = target else { return make.presence(args) };
    let count = args.len();
    let mut args = args.into_iter();
    let mut next = || args.next().expect("the number of arguments was looked at");
    match (name, count) {
        ("map" | "filter", _) => {
            let variable = variable(&next(), "argument is not an identifier")?;
            let (filter, value) = match (name, count) {
                ("filter", _) => (Some(next()), make.ident(&variable)),
                (_, 3) => (Some(next()), next()),
                _ => (None, next()),
            };
            Ok(make.accumulate(target, (variable, None), filter, value))
        }
        ("transformList", _) => {
            let variables = variables(&next(), &next())?;
            let filter = (count == 4).then(&mut next);
            Ok(make.accumulate(target, variables, filter, next()))
        }
        ("transformMap" | "transformMapEntry", _) => {
            let variables = variables(&next(), &next())?;
            let filter = (count == 4).then(&mut next);
            let mut insert = vec![make.ident(ACCUMULATOR)];
            if name == "transformMap" {
                insert.push(make.ident(&variables.0));
            }
            insert.push(next());
            let step = make.filtered(filter, make.call(INSERT, insert));
            let start = make.expr(Node::Map(Vec::new()));
            let always = make.literal(Value::Bool(true));
            Ok(make.fold(target, variables, start, always, step, make.ident(ACCUMULATOR)))
        }
        ("bind", _) => make.bind(target, &next(), next(), next()),
        ("sortBy", _) => {
            make.sorted(target, variable(&next(), "argument is not an identifier")?, next())
        }
        ("optMap" | "optFlatMap", _) => {
            let text = format!("{name}() variable name must be a simple identifier");
            let first = next();
            let Node::Ident(variable) = &first.node else { return Err((first.at, text)) };
            Ok(make.optional(target, variable, next(), name == "optMap"))
        }
        _ => {
            let variables = if count == 3 {
                variables(&next(), &next())?
            } else {
                (variable(&next(), "argument must be a simple name")?, None)
            };
            Ok(make.quantifier(name, target, variables, next()))
        }
    }
}

fn variable(expr: &Expr, otherwise: &str) -> Result<Name, MacroError> {
    match &expr.node {
        Node::Ident(name) if matches!(name.as_ref(), ACCUMULATOR | LEGACY_ACCUMULATOR) => {
            Err((expr.at, "iteration variable overwrites accumulator variable".into()))
        }
        Node::Ident(name) => Ok(name.clone()),
        _ => Err((expr.at, otherwise.into())),
    }
}

fn variables(first: &Expr, second: &Expr) -> Result<(Name, Option<Name>), MacroError> {
    let key = variable(first, "argument must be a simple name")?;
    let value = variable(second, "argument must be a simple name")?;
    if key == value {
        return Err((second.at, format!("duplicate variable name: {key}")));
    }
    Ok((key, Some(value)))
}

/// Builds nodes located at the macro call.
struct ExprBuilder(usize);

impl ExprBuilder {
    fn expr(&self, node: Node) -> Expr {
        Expr::new(self.0, node)
    }

    fn ident(&self, name: &str) -> Expr {
        self.expr(Node::Ident(name.into()))
    }

    fn literal(&self, value: Value<'static>) -> Expr {
        self.expr(Node::Literal(value))
    }

    fn call(&self, function: &str, args: Vec<Expr>) -> Expr {
        Expr::call(self.0, function, args)
    }

    fn list(&self, items: Vec<Expr>) -> Expr {
        let items = items.into_iter().map(|value| Item { value, is_optional: false });
        self.expr(Node::List(items.collect()))
    }

    fn fold(
        &self,
        range: Expr,
        (key, value): (Name, Option<Name>),
        start: Expr,
        condition: Expr,
        step: Expr,
        end: Expr,
    ) -> Expr {
        let result = ACCUMULATOR.into();
        let fold = Comprehension { range, key, value, result, start, condition, step, end };
        self.expr(Node::Comprehension(Box::new(fold)))
    }

    fn presence(&self, args: Vec<Expr>) -> Result<Expr, MacroError> {
        let first = args.into_iter().next();
        match first.map(|one| (one.at, one.node)) {
            Some((_, Node::Select(mut select))) if select.kind == SelectKind::Value => {
                select.kind = SelectKind::Presence;
                Ok(self.expr(Node::Select(select)))
            }
            other => {
                let at = other.map_or(self.0, |(at, _)| at);
                Err((at, "invalid argument to has() macro".into()))
            }
        }
    }

    /// Applies `step` only to items that pass the filter.
    fn filtered(&self, filter: Option<Expr>, step: Expr) -> Expr {
        match filter {
            Some(filter) => self.call("_?_:_", vec![filter, step, self.ident(ACCUMULATOR)]),
            None => step,
        }
    }

    fn accumulate(
        &self,
        range: Expr,
        variables: (Name, Option<Name>),
        filter: Option<Expr>,
        value: Expr,
    ) -> Expr {
        let step = self.call("_+_", vec![self.ident(ACCUMULATOR), self.list(vec![value])]);
        let step = self.filtered(filter, step);
        let always = self.literal(Value::Bool(true));
        self.fold(range, variables, self.list(Vec::new()), always, step, self.ident(ACCUMULATOR))
    }

    fn quantifier(
        &self,
        name: &str,
        range: Expr,
        variables: (Name, Option<Name>),
        test: Expr,
    ) -> Expr {
        let result = || self.ident(ACCUMULATOR);
        let goes_on = |while_true: Expr| self.call("@not_strictly_false", vec![while_true]);
        match name {
            "all" => {
                let step = self.call("_&&_", vec![result(), test]);
                let start = self.literal(Value::Bool(true));
                self.fold(range, variables, start, goes_on(result()), step, result())
            }
            "exists" => {
                let step = self.call("_||_", vec![result(), test]);
                let condition = goes_on(self.call("!_", vec![result()]));
                let start = self.literal(Value::Bool(false));
                self.fold(range, variables, start, condition, step, result())
            }
            _ => {
                let one = || self.literal(Value::Int(1));
                let more = self.call("_+_", vec![result(), one()]);
                let step = self.call("_?_:_", vec![test, more, result()]);
                let end = self.call("_==_", vec![result(), one()]);
                let always = self.literal(Value::Bool(true));
                self.fold(range, variables, self.literal(Value::Int(0)), always, step, end)
            }
        }
    }

    /// Binds `name` to `value` within `body`.
    fn binding(&self, name: &str, value: Expr, body: Expr) -> Expr {
        let fold = Comprehension {
            range: self.list(Vec::new()),
            key: "#unused".into(),
            value: None,
            result: name.into(),
            start: value,
            condition: self.literal(Value::Bool(false)),
            step: self.ident(name),
            end: body,
        };
        self.expr(Node::Comprehension(Box::new(fold)))
    }

    fn bind(&self, target: Expr, name: &Expr, value: Expr, body: Expr) -> Result<Expr, MacroError> {
        if qualified(&target.node).as_deref() != Some(BIND_NAMESPACE) {
            return Err((self.0, "undeclared reference to 'bind' (in container '')".into()));
        }
        let name = variable(name, "cel.bind() variable names must be simple identifiers")?;
        let mut bound = self.binding(&name, value, body);
        if let Node::Comprehension(fold) = &mut bound.node {
            fold.range = target;
        }
        Ok(bound)
    }

    fn sorted(&self, target: Expr, variable: Name, key: Expr) -> Result<Expr, MacroError> {
        if matches!(target.node, Node::Literal(_) | Node::Map(_) | Node::Object(..)) {
            let text = "sortBy can only be applied to a list, identifier, comprehension, call or \
                        select expression";
            return Err((target.at, text.into()));
        }
        const INPUT: &str = "@__sortBy_input__";
        let keys = self.accumulate(self.ident(INPUT), (variable, None), None, key);
        let args = vec![self.ident(INPUT), keys];
        let sort = self.expr(Node::call("@sortByAssociatedKeys", true, args));
        Ok(self.binding(INPUT, target, sort))
    }

    fn optional(&self, target: Expr, variable: &Name, body: Expr, wraps: bool) -> Expr {
        let value = self.expr(Node::call("value", true, vec![target.clone()]));
        let bound = self.binding(variable, value, body);
        let bound = if wraps { self.call("optional.of", vec![bound]) } else { bound };
        let has_value = self.expr(Node::call("hasValue", true, vec![target]));
        self.call("_?_:_", vec![has_value, bound, self.call("optional.none", Vec::new())])
    }
}

/// Joins a chain of selections into a qualified name, such as `sets.contains`.
pub(super) fn qualified(node: &Node) -> Option<String> {
    match node {
        Node::Ident(name) => Some(name.to_string()),
        Node::Select(select) if select.kind == SelectKind::Value => {
            Some(format!("{}.{}", qualified(&select.of.node)?, select.field))
        }
        _ => None,
    }
}
