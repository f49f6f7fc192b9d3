//! The interpreter, which tracks cost as it evaluates.
//!
//! Logical operators absorb errors in irrelevant operands: `true || 1 / 0 > 0` is true.

use std::collections::BTreeMap;

use super::cost::{Cost, NEW_LIST, NEW_MAP, NEW_OBJECT};
use super::functions::Context;
use super::library::{INSERT, append};
use super::meter::{Fault, Meter};
use super::syntax::{Call, Comprehension, Entry, Expr, Item, Name, Node, Select, SelectKind};
use super::types::Type;
use super::value::collection::{Key, List, Map};
use super::value::{Outcome, Value};

/// Resolves the variables of an evaluation (cel-go's `Activation`).
pub trait Scope<'a> {
    /// The value of a variable, if it exists. The cost of computing it is charged to `meter`.
    fn variable(&self, name: &str, meter: &mut Meter) -> Option<Outcome<'a>>;
}

impl<'a, const N: usize> Scope<'a> for [(&str, Value<'a>); N] {
    fn variable(&self, name: &str, _: &mut Meter) -> Option<Outcome<'a>> {
        self.iter().find(|(one, _)| *one == name).map(|(_, value)| Ok(value.clone()))
    }
}

pub(super) struct Evaluator<'a, 's> {
    pub(super) scope: &'s dyn Scope<'a>,
    /// Comprehension variables, innermost last.
    pub(super) locals: Vec<(Name, Outcome<'a>)>,
    pub(super) meter: &'s mut Meter,
}

impl<'a> Evaluator<'a, '_> {
    pub(super) fn eval(&mut self, expr: &Expr) -> Outcome<'a> {
        match &expr.node {
            Node::Literal(value) => Ok(value.clone()),
            Node::Ident(_) | Node::Select(_) => self.attribute(expr, 1),
            Node::Call(call) if is_index(call) => self.attribute(expr, 1),
            Node::Call(call) => self.call(call),
            Node::List(items) => self.list(items),
            Node::Map(entries) => self.map(entries),
            Node::Object(_, fields) => {
                let mut map = Map::Made(Default::default());
                for field in fields {
                    let value = self.eval(&field.value)?;
                    if let Some(value) = present(value, field.is_optional)? {
                        let key = Value::from(field.name.to_string());
                        map = map.with(&key, value, self.meter)?;
                    }
                }
                self.meter.charge(NEW_OBJECT)?;
                Ok(Value::Map(map))
            }
            Node::Comprehension(fold) => self.fold(fold),
        }
    }

    /// A chain of fields and indexes. Its root costs `root`, and each step 1.
    fn attribute(&mut self, expr: &Expr, root: u64) -> Outcome<'a> {
        match &expr.node {
            Node::Ident(name) => {
                self.meter.charge(root)?;
                self.variable(name)
            }
            Node::Select(select) => self.select(select, root),
            Node::Call(call) if is_index(call) => {
                let of = self.attribute(&call.args[0], root)?;
                let index = self.operand(&call.args[1])?;
                let is_optional = call.function.as_ref() == "_[?_]";
                self.charge_access(optional(of, is_optional, |of| index_of(&of, &index)))
            }
            Node::Call(call) if call.function.as_ref() == "_?_:_" => self.conditional(call),
            _ => {
                let value = self.eval(expr)?;
                self.meter.charge(root)?;
                Ok(value)
            }
        }
    }

    /// Evaluates an operand without charging for its identifier, which the caller's cost covers.
    fn operand(&mut self, expr: &Expr) -> Outcome<'a> {
        match &expr.node {
            Node::Ident(_) | Node::Select(_) => self.attribute(expr, 0),
            Node::Call(call) if is_index(call) => self.attribute(expr, 0),
            _ => self.eval(expr),
        }
    }

    fn variable(&mut self, name: &str) -> Outcome<'a> {
        if let Some((_, value)) = self.locals.iter().rev().find(|(one, _)| **one == *name) {
            return value.clone();
        }
        let found = self.scope.variable(name, self.meter);
        found.unwrap_or_else(|| Err(Fault::new(format!("no such attribute(s): {name}"))))
    }

    /// `variables.?x`, where `variables.x` is declared as a variable and is not a real field.
    fn optional_variable(&mut self, select: &Select) -> Option<Outcome<'a>> {
        let Node::Ident(owner) = &select.of.node else { return None };
        if select.kind != SelectKind::Optional || self.locals.iter().any(|(one, _)| one == owner) {
            return None;
        }
        self.scope.variable(&format!("{owner}.{}", select.field), self.meter)
    }

    fn select(&mut self, select: &Select, root: u64) -> Outcome<'a> {
        if let Some(found) = self.optional_variable(select) {
            self.meter.charge(root)?;
            return match found {
                // A scope gives this for a variable that refers to itself.
                Err(fault) if fault == no_such_key(&select.field) => Ok(Value::Optional(None)),
                found => found.map(|value| Value::optional(Some(value))),
            };
        }
        let of = self.attribute(&select.of, root)?;
        let field = |of: Value<'a>| match of {
            Value::Map(map) => map.field(&select.field).transpose(),
            // A value without fields lacks this one too: `oldObject` is null on create.
            Value::List(_) => Err(Fault::no_overload()),
            _ => Ok(None),
        };
        if select.kind == SelectKind::Presence {
            let of = match of {
                Value::Optional(None) => return Ok(Value::Bool(false)),
                Value::Optional(Some(of)) => (*of).clone(),
                other => other,
            };
            return Ok(Value::Bool(field(of)?.is_some()));
        }
        self.charge_access(optional(of, select.kind == SelectKind::Optional, |of| {
            let found = field(of).map_err(AccessError::Other)?;
            found.ok_or_else(|| AccessError::Absent(no_such_key(&select.field)))
        }))
    }

    /// Charges for a field or index access, unless it is optional and absent.
    fn charge_access(&mut self, found: Outcome<'a>) -> Outcome<'a> {
        if !matches!(found, Ok(Value::Optional(None))) {
            self.meter.charge(1)?;
        }
        found
    }

    fn list(&mut self, items: &[Item]) -> Outcome<'a> {
        let mut all = Vec::with_capacity(items.len());
        for item in items {
            let value = self.eval(&item.value)?;
            all.extend(present(value, item.is_optional)?);
        }
        self.meter.charge(NEW_LIST)?;
        self.meter.work(all.len() * size_of::<Value<'_>>())?;
        Ok(all.into())
    }

    fn map(&mut self, entries: &[Entry]) -> Outcome<'a> {
        let mut made = BTreeMap::new();
        for entry in entries {
            let key = self.eval(&entry.key)?;
            let value = self.eval(&entry.value)?;
            let mark = Key::of(&key).ok_or_else(Fault::no_overload)?;
            self.meter.work(4 * size_of::<Value<'_>>())?;
            match present(value, entry.is_optional)? {
                Some(value) => made.insert(mark, (key, value)),
                None => made.remove(&mark),
            };
        }
        self.meter.charge(NEW_MAP)?;
        Ok(Value::Map(Map::Made(made.into())))
    }

    fn call(&mut self, call: &Call) -> Outcome<'a> {
        match (call.function.as_ref(), call.args.as_slice()) {
            ("_&&_", args) => self.logic(args, false),
            ("_||_", args) => self.logic(args, true),
            ("_?_:_", _) => self.conditional(call),
            ("@not_strictly_false", [arg]) => {
                let value = self.eval(arg);
                self.meter.charge(1)?;
                match value {
                    Err(Fault::TooCostly) => Err(Fault::TooCostly),
                    Ok(Value::Bool(value)) => Ok(Value::Bool(value)),
                    _ => Ok(Value::Bool(true)),
                }
            }
            ("or" | "orValue", [first, second]) => match self.eval(first)? {
                Value::Optional(Some(value)) if call.function.as_ref() == "orValue" => {
                    Ok((*value).clone())
                }
                Value::Optional(None) => self.eval(second),
                value @ Value::Optional(_) => Ok(value),
                _ => Err(Fault::no_overload()),
            },
            (_, args) => {
                let args = args.iter().map(|arg| self.eval(arg)).collect::<Result<Vec<_>, _>>();
                match args {
                    Ok(args) => self.apply(call, &args),
                    Err(why) => {
                        // The call is charged although it is not made.
                        self.meter.charge(1)?;
                        Err(why)
                    }
                }
            }
        }
    }

    /// Calls a function with evaluated arguments.
    fn apply(&mut self, call: &Call, args: &[Value<'a>]) -> Outcome<'a> {
        let run = call.run.ok_or_else(Fault::no_overload)?;
        let mut context = Context {
            meter: self.meter,
            function: &call.function,
            pattern: call.pattern.as_ref(),
            result: match call.overloads.as_slice() {
                [one] => &one.result,
                _ => &Type::Dyn,
            },
        };
        let result = match run(&mut context, args) {
            Ok(result) => result,
            Err(why) => {
                self.meter.charge(1)?;
                return Err(why);
            }
        };
        let cost = match call.overloads.as_slice() {
            [one] => one.cost,
            // Dynamic dispatch: the arguments' types select the overload.
            several => match args {
                [Value::Text(_) | Value::Bytes(_), Value::Text(_) | Value::Bytes(_)]
                    if call.function.as_ref() == "_+_" =>
                {
                    Cost::JoinTexts
                }
                [_, Value::List(_)] if call.function.as_ref() == "@in" => Cost::Search,
                _ => several.first().map_or(Cost::One, |one| one.cost),
            },
        };
        let is_known = matches!((cost, args), (Cost::Search, [_, Value::List(List::Made(_))]))
            && matches!(call.args[1].node, Node::Literal(_));
        let cost = if is_known { 0 } else { cost.of(args, &result, self.meter)? };
        self.meter.charge(cost)?;
        Ok(result)
    }

    /// `&&` and `||`: one operand equal to `deciding` wins, even over errors.
    fn logic(&mut self, args: &[Expr], deciding: bool) -> Outcome<'a> {
        let mut fault = None;
        for arg in args {
            match self.eval(arg) {
                Ok(Value::Bool(value)) if value == deciding => return Ok(Value::Bool(deciding)),
                Ok(Value::Bool(_)) => {}
                Ok(_) => fault = fault.or(Some(Fault::no_overload())),
                Err(Fault::TooCostly) => return Err(Fault::TooCostly),
                Err(why) => fault = fault.or(Some(why)),
            }
        }
        fault.map_or(Ok(Value::Bool(!deciding)), Err)
    }

    fn conditional(&mut self, call: &Call) -> Outcome<'a> {
        match self.eval(&call.args[0])? {
            Value::Bool(true) => self.operand(&call.args[1]),
            Value::Bool(false) => self.operand(&call.args[2]),
            _ => Err(Fault::no_overload()),
        }
    }

    fn fold(&mut self, fold: &Comprehension) -> Outcome<'a> {
        let range = if fold.is_binding() { None } else { Some(self.eval(&fold.range)?) };
        let start = self.eval(&fold.start);
        let slot = self.locals.len();
        self.locals.push((fold.result.clone(), start));
        let ended = range.map_or(Ok(()), |range| self.iterate(fold, &range, slot));
        self.locals.truncate(slot + 1);
        let result = ended.and_then(|()| self.eval(&fold.end));
        self.locals.truncate(slot);
        result
    }

    fn iterate(
        &mut self,
        fold: &Comprehension,
        range: &Value<'a>,
        slot: usize,
    ) -> Result<(), Fault> {
        match range {
            Value::List(list) => {
                for (at, item) in (0..).zip(list.iter()) {
                    let (key, value) = match &fold.value {
                        Some(_) => (Ok(Value::Int(at)), Some(item)),
                        None => (item, None),
                    };
                    if !self.iteration(fold, slot, key, value)? {
                        break;
                    }
                }
            }
            Value::Map(map) => {
                self.meter.work(map.len())?;
                for key in map.keys() {
                    let value = match &fold.value {
                        Some(_) => map.find(&key),
                        None => None,
                    };
                    if !self.iteration(fold, slot, Ok(key), value)? {
                        break;
                    }
                }
            }
            _ => return Err(Fault::no_overload()),
        }
        Ok(())
    }

    /// Runs one iteration and returns whether to continue.
    fn iteration(
        &mut self,
        fold: &Comprehension,
        slot: usize,
        key: Outcome<'a>,
        value: Option<Outcome<'a>>,
    ) -> Result<bool, Fault> {
        self.meter.work(8)?;
        self.locals.truncate(slot + 1);
        self.locals.push((fold.key.clone(), key));
        if let (Some(name), Some(value)) = (&fold.value, value) {
            self.locals.push((name.clone(), value));
        }
        let is_endless = matches!(fold.condition.node, Node::Literal(_));
        if !is_endless && matches!(self.eval(&fold.condition)?, Value::Bool(false)) {
            return Ok(false);
        }
        let result = self.step(&fold.step, slot);
        if matches!(result, Err(Fault::TooCostly)) {
            return Err(Fault::TooCostly);
        }
        // A comprehension that cannot short-circuit keeps its first error.
        let goes_on = !is_endless || result.is_ok();
        self.locals[slot].1 = result;
        Ok(goes_on)
    }

    /// The accumulator after one more iteration. Appends and inserts happen in place.
    fn step(&mut self, step: &Expr, slot: usize) -> Outcome<'a> {
        let is_result = |expr: &Expr, this: &Self| matches!(&expr.node, Node::Ident(name) if *name == this.locals[slot].0);
        let Node::Call(call) = &step.node else {
            return if is_result(step, self) {
                self.take_accumulator(slot)
            } else {
                self.eval(step)
            };
        };
        match (call.function.as_ref(), call.args.as_slice()) {
            ("_?_:_", [test, then, otherwise]) => match self.eval(test)? {
                Value::Bool(true) => self.step(then, slot),
                Value::Bool(false) => self.step(otherwise, slot),
                _ => Err(Fault::no_overload()),
            },
            ("_+_", [result, more])
                if is_result(result, self) && matches!(more.node, Node::List(_)) =>
            {
                let more = self.eval(more)?;
                self.meter.charge(2)?;
                match self.take_accumulator(slot)? {
                    Value::List(list) => append(list, &more, self.meter),
                    _ => Err(Fault::no_overload()),
                }
            }
            (INSERT, [result, key, value]) if is_result(result, self) => {
                let (key, value) = (self.eval(key)?, self.eval(value)?);
                self.meter.charge(2)?;
                match self.take_accumulator(slot)? {
                    Value::Map(map) => map.with(&key, value, self.meter).map(Value::Map),
                    _ => Err(Fault::no_overload()),
                }
            }
            _ => self.eval(step),
        }
    }

    /// Takes the accumulator, which is put back after the iteration.
    fn take_accumulator(&mut self, slot: usize) -> Outcome<'a> {
        std::mem::replace(&mut self.locals[slot].1, Ok(Value::Null))
    }
}

fn is_index(call: &Call) -> bool {
    matches!(call.function.as_ref(), "_[_]" | "_[?_]")
}

/// The value of a literal's element; `None` for an empty optional one.
fn present(value: Value<'_>, is_optional: bool) -> Result<Option<Value<'_>>, Fault> {
    match value {
        value if !is_optional => Ok(Some(value)),
        Value::Optional(value) => Ok(value.map(|value| (*value).clone())),
        _ => Err(Fault::new("cannot initialize optional list element from non-optional value")),
    }
}

/// Why a field or index access has no value.
enum AccessError {
    /// The key or index does not exist, which an optional access turns into `optional.none()`.
    Absent(Fault),
    Other(Fault),
}

fn no_such_key(key: &str) -> Fault {
    Fault::new(format!("no such key: {key}"))
}

/// Optional chaining: once one access is optional, so are all that follow.
fn optional<'a>(
    of: Value<'a>,
    is_optional: bool,
    find: impl FnOnce(Value<'a>) -> Result<Value<'a>, AccessError>,
) -> Outcome<'a> {
    let (of, is_optional) = match of {
        Value::Optional(None) => return Ok(Value::Optional(None)),
        Value::Optional(Some(of)) => ((*of).clone(), true),
        of => (of, is_optional),
    };
    match find(of) {
        Ok(value) if is_optional => Ok(Value::optional(Some(value))),
        Ok(value) => Ok(value),
        Err(AccessError::Absent(_)) if is_optional => Ok(Value::Optional(None)),
        Err(AccessError::Absent(fault) | AccessError::Other(fault)) => Err(fault),
    }
}

fn index_of<'a>(of: &Value<'a>, index: &Value<'a>) -> Result<Value<'a>, AccessError> {
    let shown = || match index {
        Value::Text(text) => text.to_string(),
        Value::Int(number) => number.to_string(),
        Value::Uint(number) => number.to_string(),
        Value::Double(number) => number.to_string(),
        Value::Bool(value) => value.to_string(),
        other => other.type_name().to_owned(),
    };
    let found = match of {
        Value::List(list) => {
            let at = match index {
                Value::Int(at) => *at,
                Value::Uint(at) => *at as i64,
                Value::Double(at) if at.fract() == 0.0 => *at as i64,
                _ => {
                    let text = format!("unsupported index type '{}' in list", index.type_name());
                    return Err(AccessError::Other(Fault::new(text)));
                }
            };
            let found = usize::try_from(at).ok().and_then(|at| list.get(at));
            found.ok_or_else(|| Fault::new(format!("index out of bounds: {at}")))
        }
        Value::Map(map) => map.find(index).ok_or_else(|| no_such_key(&shown())),
        _ => Err(no_such_key(&shown())),
    };
    found.map_err(AccessError::Absent)?.map_err(AccessError::Other)
}
