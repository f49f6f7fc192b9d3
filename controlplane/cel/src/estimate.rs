//! The static worst-case cost estimate, by which CRD validation rules are accepted or rejected.
//!
//! It must equal Kubernetes' estimate, oddities included, so that the same CRDs are accepted.

use std::collections::HashMap;

use super::cost::{Cost, NEW_LIST, NEW_MAP, NEW_OBJECT, PER_CHAR, PER_REGEX_CHAR};
use super::span::{Span, UNKNOWN, replaced, union};
use super::syntax::{Call, Comprehension, Expr, Name, Node, SelectKind};
use super::types::Type;
use super::types::shape::{Form, KEY, Shape};
use super::value::Value;

/// The worst-case cost of a checked expression. `root` is the shape of `self`.
pub(super) fn max_cost(expr: &Expr, root: &Shape) -> u64 {
    let mut estimator = Estimator {
        root,
        places: HashMap::new(),
        sizes: HashMap::new(),
        entries: HashMap::new(),
        locals: Vec::new(),
    };
    estimator.expr(expr).max
}

/// The schema node that a value comes from; `Some(None)` if that node has no shape.
type Origin<'s> = Option<Option<&'s Shape>>;

/// Sizes of the keys and of the values in a list or map.
#[derive(Clone, Copy, Debug)]
struct EntrySizes {
    is_list: bool,
    key: Span,
    value: Span,
}

struct Local<'s> {
    name: Name,
    place: Origin<'s>,
    size: Option<Span>,
    entry: Option<EntrySizes>,
}

struct Estimator<'s> {
    root: &'s Shape,
    places: HashMap<usize, Origin<'s>>,
    sizes: HashMap<usize, Span>,
    entries: HashMap<usize, EntrySizes>,
    locals: Vec<Local<'s>>,
}

#[derive(Clone, Copy)]
enum PathStep<'n> {
    Item,
    Key,
    Index,
    Field(&'n str),
}

impl<'s> Estimator<'s> {
    /// Descends one step. A value of unknown origin counts as the root, as in Kubernetes.
    fn below(&self, place: Origin<'s>, down: PathStep<'_>) -> Option<&'s Shape> {
        let Some(place) = place else { return Some(self.root) };
        place.and_then(|shape| match (&shape.form, down) {
            (Form::List(items, _), PathStep::Item) => Some(&**items),
            (Form::Map(values), PathStep::Item) => Some(&**values),
            (Form::Map(_), PathStep::Key) => Some(&KEY),
            (Form::Object(object), PathStep::Field(name)) => {
                object.field(name).map(|(_, one)| &**one)
            }
            _ => None,
        })
    }

    fn local(&self, expr: &Expr) -> Option<&Local<'s>> {
        let Node::Ident(name) = &expr.node else { return None };
        self.locals.iter().rev().find(|local| local.name == *name)
    }

    fn origin(&self, expr: &Expr) -> Origin<'s> {
        match self.local(expr) {
            Some(local) => local.place,
            None => self.places.get(&expr.id).copied().flatten(),
        }
    }

    fn size(&self, expr: &Expr) -> Option<Span> {
        if let Some(size) = self.sizes.get(&expr.id) {
            return Some(*size);
        }
        let literal = match &expr.node {
            // The name of a type counts as the whole object, as in Kubernetes.
            Node::Literal(Value::Type(_)) => {
                return Some(Span { min: 0, max: self.root.elements_max });
            }
            Node::Literal(value) => Some(value.size()),
            Node::List(items) => Some(items.len() as u64),
            Node::Map(entries) => Some(entries.len() as u64),
            _ => None,
        };
        if let Some(size) = literal {
            return Some(Span::fixed(size));
        }
        if let Some(Some(shape)) = self.origin(expr) {
            return Some(Span { min: 0, max: shape.elements_max });
        }
        let is_single = |ty: &Type| {
            matches!(
                ty,
                Type::Bool
                    | Type::Double
                    | Type::Duration
                    | Type::Int
                    | Type::Timestamp
                    | Type::Uint
            )
        };
        if is_single(expr.ty.unwrapped().0) {
            return Some(Span::fixed(1));
        }
        self.local(expr).and_then(|local| local.size)
    }

    fn size_or_any(&self, expr: &Expr) -> Span {
        self.size(expr).unwrap_or(UNKNOWN)
    }

    fn entry(&self, expr: &Expr) -> Option<EntrySizes> {
        let known = self.entries.get(&expr.id).copied();
        known.or_else(|| self.local(expr).and_then(|local| local.entry))
    }

    fn expr(&mut self, expr: &Expr) -> Span {
        match &expr.node {
            Node::Literal(Value::Type(_)) => Span::fixed(1),
            Node::Literal(_) => Span::default(),
            Node::Ident(_) => {
                let place = self.local(expr).map_or(Some(Some(self.root)), |local| local.place);
                self.places.insert(expr.id, place);
                Span::fixed(1)
            }
            Node::Select(select) => {
                let cost = self.expr(&select.of);
                match select.kind {
                    SelectKind::Presence => cost,
                    SelectKind::Optional => cost.plus(Span::fixed(1)),
                    SelectKind::Value => {
                        let place = self.origin(&select.of);
                        let place = Some(self.below(place, PathStep::Field(&select.field)));
                        self.places.insert(expr.id, place);
                        let is_read = matches!(select.of.ty, Type::Map(..) | Type::Object(_));
                        cost.plus(Span::fixed(u64::from(is_read)))
                    }
                }
            }
            Node::Call(call) => self.call(expr, call),
            Node::List(items) => {
                let mut cost = Span::fixed(NEW_LIST);
                let mut value = None;
                for item in items {
                    cost = cost.plus(self.expr(&item.value));
                    value = Some(union(value, self.size_or_any(&item.value)));
                }
                let value = value.unwrap_or_default();
                let inner = EntrySizes { is_list: true, key: Span::fixed(1), value };
                self.entries.insert(expr.id, inner);
                cost
            }
            Node::Map(entries) => {
                let mut cost = Span::fixed(NEW_MAP);
                let (mut keys, mut values) = (None, None);
                for entry in entries {
                    cost = cost.plus(self.expr(&entry.key)).plus(self.expr(&entry.value));
                    keys = Some(union(keys, self.size_or_any(&entry.key)));
                    values = Some(union(values, self.size_or_any(&entry.value)));
                }
                let (key, value) = (keys.unwrap_or_default(), values.unwrap_or_default());
                self.entries.insert(expr.id, EntrySizes { is_list: false, key, value });
                cost
            }
            Node::Object(_, fields) => {
                let start = Span::fixed(NEW_OBJECT);
                fields.iter().fold(start, |cost, field| cost.plus(self.expr(&field.value)))
            }
            Node::Comprehension(fold) => self.fold(expr, fold),
        }
    }

    fn fold(&mut self, expr: &Expr, fold: &Comprehension) -> Span {
        let cost = self.expr(&fold.range).plus(self.expr(&fold.start));
        let result = Local {
            name: fold.result.clone(),
            place: self.origin(&fold.start),
            size: self.size(&fold.start),
            entry: self.entry(&fold.start),
        };
        if fold.is_binding() {
            self.locals.push(result);
            let cost = cost.plus(self.expr(&fold.end));
            let (size, entry) = (self.size(&fold.end), self.entry(&fold.end));
            self.locals.pop();
            self.sizes.extend(size.map(|size| (expr.id, size)));
            self.entries.extend(entry.map(|entry| (expr.id, entry)));
            return cost;
        }
        self.locals.push(result);
        let depth = self.locals.len();
        self.variables(fold);
        let each = self.expr(&fold.condition).plus(self.expr(&fold.step));
        self.locals.truncate(depth);
        let cost = cost.plus(self.expr(&fold.end));
        self.locals.pop();
        let times = self.size_or_any(&fold.range);
        match &fold.start.node {
            Node::Literal(_) => {
                let size = self.size(&fold.start);
                self.sizes.extend(size.map(|size| (expr.id, size)));
            }
            Node::List(_) | Node::Map(_) => {
                self.sizes.insert(expr.id, times);
                let entry = self.entry(&fold.step);
                self.entries.extend(entry.map(|entry| (expr.id, entry)));
            }
            _ => {}
        }
        cost.plus(times.times(each))
    }

    /// Declares a comprehension's variables, with what is known of the items.
    fn variables(&mut self, fold: &Comprehension) {
        let (entry, place) = (self.entry(&fold.range), self.origin(&fold.range));
        let is_list = entry.map_or(matches!(fold.range.ty, Type::List(_)), |one| one.is_list);
        let (key, value) = (entry.map(|one| one.key), entry.map(|one| one.value));
        let mut add = |name: &Name, down: PathStep<'_>, size: Option<Span>| {
            let place = Some(self.below(place, down));
            self.locals.push(Local { name: name.clone(), place, size, entry: None });
        };
        match (&fold.value, is_list) {
            (None, true) => add(&fold.key, PathStep::Item, value),
            (None, false) => add(&fold.key, PathStep::Key, key),
            (Some(second), is_list) => {
                add(&fold.key, if is_list { PathStep::Index } else { PathStep::Key }, key);
                add(second, PathStep::Item, value);
            }
        }
    }

    fn call(&mut self, expr: &Expr, call: &Call) -> Span {
        if call.function.as_ref() == "dyn" {
            let cost = self.expr(&call.args[0]).plus(Span::fixed(1));
            let (size, entry) = (self.size(&call.args[0]), self.entry(&call.args[0]));
            self.sizes.extend(size.map(|size| (expr.id, size)));
            self.entries.extend(entry.map(|entry| (expr.id, entry)));
            return cost;
        }
        let costs: Vec<Span> = call.args.iter().map(|arg| self.expr(arg)).collect();
        let mut total: Option<Span> = None;
        let mut size: Option<Span> = None;
        for overload in &call.overloads {
            let (cost, result) = self.overload(expr, call, &costs, overload.cost);
            total = Some(union(total, cost));
            size = match result {
                Some(result) => Some(union(size, result)),
                None => size,
            };
            if overload.cost == Cost::Index {
                size = self.entry(&call.args[0]).map(|entry| entry.value);
                let place = Some(self.below(self.origin(&call.args[0]), PathStep::Item));
                self.places.insert(expr.id, place);
            }
            size = size.or_else(|| self.size(expr));
        }
        self.sizes.extend(size.map(|size| (expr.id, size)));
        total.unwrap_or_default()
    }

    /// The cost of a call including its arguments, and the size of its result if known.
    fn overload(
        &mut self,
        expr: &Expr,
        call: &Call,
        costs: &[Span],
        cost: Cost,
    ) -> (Span, Option<Span>) {
        let all = costs.iter().fold(Span::default(), |sum, one| sum.plus(*one));
        let args = &call.args;
        match cost {
            Cost::Logic => {
                let least = costs.first().map_or(0, |first| first.min);
                (Span { min: least, max: all.max }, None)
            }
            Cost::Choice => {
                let (then, otherwise) = (&args[1], &args[2]);
                let size = self.size_or_any(then).or(self.size_or_any(otherwise));
                if let (Some(one), Some(other)) = (self.entry(then), self.entry(otherwise)) {
                    let inner = joined(one, other);
                    self.entries.insert(expr.id, inner);
                }
                (costs[0].plus(costs[1].or(costs[2])), Some(size))
            }
            Cost::JoinTexts | Cost::JoinLists => {
                if let (Some(one), Some(other)) = (self.entry(&args[0]), self.entry(&args[1])) {
                    let inner = joined(one, other);
                    self.entries.insert(expr.id, inner);
                }
                let size = self.size_or_any(&args[0]).plus(self.size_or_any(&args[1]));
                let own = if cost == Cost::JoinLists { Span::fixed(1) } else { size.by(PER_CHAR) };
                (own.plus(all), Some(size))
            }
            _ => {
                let (own, size) = self.call_cost(call, cost);
                (own.plus(all), size)
            }
        }
    }

    /// The cost of a call without its arguments.
    fn call_cost(&self, call: &Call, cost: Cost) -> (Span, Option<Span>) {
        let args = &call.args;
        let size = |at: usize| args.get(at).map_or(Span::default(), |arg| self.size_or_any(arg));
        let number = |at: usize, otherwise: u64| match args.get(at).map(|arg| &arg.node) {
            Some(Node::Literal(Value::Int(value))) => (*value).max(0) as u64,
            _ => otherwise,
        };
        let first = size(0);
        let one = Span::fixed(1);
        let new_list = |size: Span, factor: f64| {
            (size.by(factor).plus(one).plus(Span::fixed(NEW_LIST)), Some(size))
        };
        match cost {
            Cost::Fixed(cost) => (Span::fixed(cost), None),
            Cost::Scan | Cost::Format => (first.by(PER_CHAR), None),
            Cost::Rewrite => (first.by(PER_CHAR), Some(first)),
            Cost::ScanTwice => (first.by(2.0 * PER_CHAR), None),
            Cost::Replace => (first.by(2.0 * PER_CHAR), Some(replaced(first, size(1), size(2)))),
            Cost::Split => {
                let max = match args.get(2).map(|arg| &arg.node) {
                    Some(Node::Literal(Value::Int(most))) => *most as u64,
                    _ => first.max,
                };
                (first.by(2.0 * PER_CHAR), Some(Span { min: 0, max }))
            }
            Cost::Join => {
                let items = self.items(&args[0]).map(|items| first.times(items));
                let mut joined = items.unwrap_or_default();
                if args.len() > 1 {
                    let gaps =
                        Span { min: first.min.saturating_sub(1), max: first.max.saturating_sub(1) };
                    joined = joined.plus(size(1).times(gaps));
                }
                (joined.by(PER_CHAR), Some(joined))
            }
            Cost::Start => (size(1).by(PER_CHAR), None),
            Cost::Quote => {
                let max = first.max.saturating_mul(2).saturating_add(2);
                (first.by(PER_CHAR), Some(Span { min: first.min.saturating_add(2), max }))
            }
            Cost::ToBytes => {
                let size = Span { min: first.min, max: first.max.saturating_mul(4) };
                (first.by(PER_CHAR), Some(size))
            }
            Cost::ToText => (first.by(PER_CHAR), Some(Span { min: first.min / 4, max: first.max })),
            Cost::Compare => (self.compared(call, first, size(1)), None),
            Cost::Search => (size(1), None),
            Cost::Contains => (first.by(PER_CHAR).times(size(1).by(PER_CHAR)), None),
            Cost::Match | Cost::Find => {
                let cost = first.plus(one).by(PER_CHAR).times(size(1).by(PER_REGEX_CHAR));
                let found = Span { min: 0, max: first.max };
                (cost, call.function.starts_with("find").then_some(found))
            }
            Cost::Traverse => match self.items(&args[0]) {
                Some(items) => {
                    let Type::List(inner) = &args[0].ty else { return (one, None) };
                    let is_text = matches!(**inner, Type::Text | Type::Bytes);
                    let more = if is_text { items.by(PER_CHAR) } else { Span::default() };
                    (first.times(one.plus(more)), None)
                }
                None => (first.by(PER_CHAR), None),
            },
            Cost::Sets(times) => (first.times(size(1)).by(times as f64).plus(one), None),
            Cost::NewList => new_list(first, 1.0),
            Cost::Range => new_list(Span::fixed(number(0, u64::MAX)), 1.0),
            Cost::Slice => {
                let length = number(2, first.max).wrapping_sub(number(1, 0));
                new_list(Span::fixed(length), 1.0)
            }
            Cost::Flatten => {
                let depth = if args.len() > 1 { number(1, u64::MAX) } else { 1 };
                new_list(first, depth as f64)
            }
            Cost::Sort(at) => {
                let is_text = match &args[at].ty {
                    Type::List(items) => matches!(**items, Type::Text | Type::Bytes),
                    _ => false,
                };
                let is_sorted = call.function.as_ref() != "distinct";
                let factor = if is_text && is_sorted { 2.0 + PER_CHAR } else { 2.0 };
                new_list(size(at).times(size(at)), factor)
            }
            Cost::ContainsIp(is_text) | Cost::ContainsCidr(is_text) => {
                let bytes = Span { min: 4, max: 16 };
                let mut own = bytes.plus(bytes).by(PER_CHAR);
                if matches!(cost, Cost::ContainsCidr(_)) {
                    own = own.plus(bytes.by(PER_CHAR)).plus(one);
                }
                let text = if is_text { size(1).by(PER_CHAR) } else { Span::default() };
                (own.plus(text), None)
            }
            Cost::Validate => (size(1).by(PER_CHAR).by(128.0 * PER_REGEX_CHAR), None),
            Cost::Selector => {
                let length = size(1);
                let each = (NEW_LIST + NEW_OBJECT) as f64;
                let cost = Span::fixed(NEW_LIST).plus(length.by(PER_CHAR));
                (cost.plus(length.by(0.5).by(each)), None)
            }
            _ => (one, None),
        }
    }

    /// The size of a list's items, if it is a list.
    fn items(&self, list: &Expr) -> Option<Span> {
        let Type::List(_) = &list.ty else { return None };
        let place = self.origin(list).map(|place| self.below(Some(place), PathStep::Item));
        Some(match place {
            Some(Some(shape)) => Span { min: 0, max: shape.elements_max },
            _ => UNKNOWN,
        })
    }

    fn compared(&self, call: &Call, one: Span, other: Span) -> Span {
        let (left, right) = (&call.args[0], &call.args[1]);
        if let Type::Named(name) = &left.ty
            && left.ty == right.ty
            && call.function.as_ref() == "_==_"
        {
            return match *name {
                "kubernetes.NamedFormat" => Span { min: 1, max: 64 }.by(PER_CHAR),
                "kubernetes.URL" => {
                    let size = self.size(right).unwrap_or(Span::fixed(1));
                    Span { min: 1, max: size.max }.by(PER_CHAR)
                }
                _ => Span::fixed(1),
            };
        }
        let max = one.max.min(other.max);
        Span { min: max.min(1), max }.by(PER_CHAR)
    }
}

fn joined(one: EntrySizes, other: EntrySizes) -> EntrySizes {
    let (key, value) = (one.key.or(other.key), one.value.or(other.value));
    EntrySizes { is_list: one.is_list, key, value }
}
