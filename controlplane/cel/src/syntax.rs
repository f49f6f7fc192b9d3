//! The abstract syntax tree. Nodes track depth and size, because trees are traversed recursively.

use std::sync::Arc;

use regex::Regex;

use super::functions::{Implementation, Overload};
use super::types::Type;
use super::value::Value;

/// An identifier.
pub(super) type Name = Arc<str>;

/// A node with the type checker's annotations.
#[derive(Clone, Debug)]
pub(super) struct Expr {
    /// The character offset that errors point at.
    pub(super) at: usize,
    /// Unique in a checked tree.
    pub(super) id: usize,
    pub(super) ty: Type,
    pub(super) depth: usize,
    pub(super) size: usize,
    pub(super) node: Node,
}

#[derive(Clone, Debug)]
pub(super) enum Node {
    Literal(Value<'static>),
    Ident(Name),
    Select(Box<Select>),
    Call(Box<Call>),
    List(Vec<Item>),
    Map(Vec<Entry>),
    Object(Name, Vec<Field>),
    Comprehension(Box<Comprehension>),
}

#[derive(Clone, Debug)]
pub(super) struct Select {
    pub(super) of: Expr,
    pub(super) field: Name,
    pub(super) kind: SelectKind,
}

/// The form of a field selection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SelectKind {
    Value,
    /// A presence test: `has()`.
    Presence,
    /// An optional selection: `.?`.
    Optional,
}

/// A function or operator call. The receiver of a member call is the first argument.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) function: Name,
    pub(super) is_member: bool,
    pub(super) args: Vec<Expr>,
    /// The candidate overloads; several if dispatch is dynamic.
    pub(super) overloads: Vec<&'static Overload>,
    pub(super) run: Option<Implementation>,
    /// The precompiled regular expression, if that argument is constant.
    pub(super) pattern: Option<Regex>,
}

#[derive(Clone, Debug)]
pub(super) struct Item {
    pub(super) value: Expr,
    pub(super) is_optional: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) key: Expr,
    pub(super) value: Expr,
    pub(super) is_optional: bool,
}

/// A field of an object literal.
#[derive(Clone, Debug)]
pub(super) struct Field {
    pub(super) at: usize,
    pub(super) name: Name,
    pub(super) value: Expr,
    pub(super) is_optional: bool,
}

/// The loop that macros over lists and maps expand to.
#[derive(Clone, Debug)]
pub(super) struct Comprehension {
    pub(super) range: Expr,
    pub(super) key: Name,
    /// The second variable, if there are two.
    pub(super) value: Option<Name>,
    pub(super) result: Name,
    pub(super) start: Expr,
    pub(super) condition: Expr,
    pub(super) step: Expr,
    pub(super) end: Expr,
}

impl Comprehension {
    /// Whether this only binds a variable.
    pub(super) fn is_binding(&self) -> bool {
        matches!(&self.condition.node, Node::Literal(Value::Bool(false)))
    }
}

impl Expr {
    pub(super) fn new(at: usize, node: Node) -> Self {
        let (mut depth, mut size) = (0, 1_usize);
        for part in node.children() {
            depth = part.depth.max(depth);
            size = size.saturating_add(part.size);
        }
        Self { at, id: 0, ty: Type::Dyn, depth: depth + 1, size, node }
    }

    pub(super) fn call(at: usize, function: &str, args: Vec<Self>) -> Self {
        Self::new(at, Node::call(function, false, args))
    }
}

impl Node {
    pub(super) fn call(function: &str, is_member: bool, args: Vec<Expr>) -> Self {
        Self::Call(Box::new(Call {
            function: function.into(),
            is_member,
            args,
            overloads: Vec::new(),
            run: None,
            pattern: None,
        }))
    }

    pub(super) fn children(&self) -> Vec<&Expr> {
        match self {
            Self::Literal(_) | Self::Ident(_) => Vec::new(),
            Self::Select(select) => vec![&select.of],
            Self::Call(call) => call.args.iter().collect(),
            Self::List(items) => items.iter().map(|item| &item.value).collect(),
            Self::Map(entries) => entries.iter().flat_map(|one| [&one.key, &one.value]).collect(),
            Self::Object(_, fields) => fields.iter().map(|field| &field.value).collect(),
            Self::Comprehension(fold) => {
                vec![&fold.range, &fold.start, &fold.condition, &fold.step, &fold.end]
            }
        }
    }

    pub(super) fn children_mut(&mut self) -> Vec<&mut Expr> {
        match self {
            Self::Literal(_) | Self::Ident(_) => Vec::new(),
            Self::Select(select) => vec![&mut select.of],
            Self::Call(call) => call.args.iter_mut().collect(),
            Self::List(items) => items.iter_mut().map(|item| &mut item.value).collect(),
            Self::Map(entries) => {
                entries.iter_mut().flat_map(|one| [&mut one.key, &mut one.value]).collect()
            }
            Self::Object(_, fields) => fields.iter_mut().map(|field| &mut field.value).collect(),
            Self::Comprehension(fold) => {
                let fold = fold.as_mut();
                vec![
                    &mut fold.range,
                    &mut fold.start,
                    &mut fold.condition,
                    &mut fold.step,
                    &mut fold.end,
                ]
            }
        }
    }
}
