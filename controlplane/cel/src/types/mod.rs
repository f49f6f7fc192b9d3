//! CEL types, assignability, and the inference of type variables such as the `A` of `list(A)`.

pub(crate) mod shape;

use std::fmt;
use std::sync::Arc;

use self::shape::Object;

/// A static type.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Type {
    /// `dyn`: known only at run time.
    #[default]
    Dyn,
    /// The type of an expression whose error has already been reported.
    Error,
    /// `null`
    Null,
    /// `bool`
    Bool,
    /// `int`
    Int,
    /// `uint`
    Uint,
    /// `double`
    Double,
    /// `string`
    Text,
    /// `bytes`
    Bytes,
    /// `duration`
    Duration,
    /// `timestamp`
    Timestamp,
    /// A list of one type.
    List(Arc<Type>),
    /// A map from one type to another.
    Map(Arc<Type>, Arc<Type>),
    /// A value that may be missing.
    Optional(Arc<Type>),
    /// The type of a type.
    Meta(Arc<Type>),
    /// An object with known fields.
    Object(Arc<Object>),
    /// One of Kubernetes' own types, such as `kubernetes.Quantity`.
    Named(&'static str),
    /// A type variable.
    Param(usize),
}

impl Type {
    /// Whether the type has at most `left` nodes. Decrements `left` for each.
    pub(crate) fn is_within(&self, left: &mut usize) -> bool {
        if *left == 0 {
            return false;
        }
        *left -= 1;
        match self {
            Self::List(one) | Self::Optional(one) | Self::Meta(one) => one.is_within(left),
            Self::Map(key, value) => key.is_within(left) && value.is_within(left),
            _ => true,
        }
    }

    /// A list of `items`.
    pub fn list(items: Self) -> Self {
        Self::List(Arc::new(items))
    }

    /// A map of `values` by `keys`.
    pub fn map(keys: Self, values: Self) -> Self {
        Self::Map(Arc::new(keys), Arc::new(values))
    }

    /// An optional `inner`.
    pub fn optional(inner: Self) -> Self {
        Self::Optional(Arc::new(inner))
    }

    pub(crate) fn is_open(&self) -> bool {
        matches!(self, Self::Dyn | Self::Error)
    }

    /// The type inside of an optional one.
    pub(crate) fn unwrapped(&self) -> (&Self, bool) {
        match self {
            Self::Optional(inner) => (inner, true),
            other => (other, false),
        }
    }

    fn is_nullable(&self) -> bool {
        matches!(
            self,
            Self::Null
                | Self::Optional(_)
                | Self::Object(_)
                | Self::Named(_)
                | Self::Duration
                | Self::Timestamp
        )
    }

    /// Changes the type variables in a type.
    pub(crate) fn with_params(&self, change: &mut dyn FnMut(usize) -> Self) -> Self {
        let mut inner = |one: &Self| Arc::new(one.with_params(change));
        match self {
            Self::List(items) => Self::List(inner(items)),
            Self::Map(keys, values) => Self::Map(inner(keys), inner(values)),
            Self::Optional(one) => Self::Optional(inner(one)),
            Self::Meta(one) => Self::Meta(inner(one)),
            Self::Param(at) => change(*at),
            other => other.clone(),
        }
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dyn => f.write_str("dyn"),
            Self::Error => f.write_str("!error!"),
            Self::Null => f.write_str("null"),
            Self::Bool => f.write_str("bool"),
            Self::Int => f.write_str("int"),
            Self::Uint => f.write_str("uint"),
            Self::Double => f.write_str("double"),
            Self::Text => f.write_str("string"),
            Self::Bytes => f.write_str("bytes"),
            Self::Duration => f.write_str("duration"),
            Self::Timestamp => f.write_str("timestamp"),
            Self::List(items) => write!(f, "list({items})"),
            Self::Map(keys, values) => write!(f, "map({keys}, {values})"),
            Self::Optional(inner) => write!(f, "optional_type({inner})"),
            Self::Meta(inner) => write!(f, "type({inner})"),
            Self::Object(object) => f.write_str(&object.name),
            Self::Named(name) => f.write_str(name),
            Self::Param(at) => write!(f, "_var{at}"),
        }
    }
}

/// The types inferred for type variables so far.
#[derive(Debug, Default)]
pub(crate) struct Bindings {
    bound: Vec<Option<Type>>,
    /// An undo log of previous bindings.
    changes: Vec<(usize, Option<Type>)>,
}

impl Bindings {
    /// Allocates `count` type variables and returns the first.
    pub(crate) fn fresh(&mut self, count: usize) -> usize {
        let first = self.bound.len();
        self.bound.resize(first + count, None);
        first
    }

    /// Whether each of `given` is assignable to its counterpart in `wanted`. Variables are bound
    /// only if all are.
    pub(crate) fn fits(&mut self, given: &[Type], wanted: &[Type]) -> bool {
        self.changes.clear();
        let fits = given.len() == wanted.len()
            && given.iter().zip(wanted).all(|(one, other)| self.unify(one, other));
        if !fits {
            while let Some((at, before)) = self.changes.pop() {
                self.bound[at] = before;
            }
        }
        fits
    }

    fn bind(&mut self, at: usize, ty: Type) {
        let before = self.bound[at].replace(ty);
        self.changes.push((at, before));
    }

    fn unify(&mut self, one: &Type, other: &Type) -> bool {
        if let Type::Param(at) = other {
            let (is_fine, was_bound) = self.try_bind(*at, one);
            if is_fine || was_bound {
                return is_fine;
            }
        }
        if let Type::Param(at) = one {
            return self.try_bind(*at, other).0;
        }
        match (one, other) {
            (one, other) if one.is_open() || other.is_open() => true,
            (Type::Null, other) | (other, Type::Null) => other.is_nullable(),
            (Type::List(one), Type::List(other)) | (Type::Optional(one), Type::Optional(other)) => {
                self.unify(one, other)
            }
            (Type::Map(key, value), Type::Map(other_key, other_value)) => {
                self.unify(key, other_key) && self.unify(value, other_value)
            }
            (Type::Meta(_), Type::Meta(_)) => true,
            (one, other) => one == other,
        }
    }

    /// Whether a variable can be bound to `ty`, and whether it was already bound.
    fn try_bind(&mut self, at: usize, ty: &Type) -> (bool, bool) {
        if *ty == Type::Param(at) {
            return (true, true);
        }
        let Some(known) = self.bound[at].clone() else {
            let is_fine = !self.occurs_in(ty, at);
            if is_fine {
                self.bind(at, ty.clone());
            }
            return (is_fine, false);
        };
        if *ty == known {
            return (true, true);
        }
        if !self.unify(ty, &known) {
            return (false, true);
        }
        let general = more_general(ty, &known).clone();
        if !self.occurs_in(&general, at) {
            self.bind(at, general);
        }
        (true, true)
    }

    /// The occurs check: whether a variable appears in a type, following bindings.
    fn occurs_in(&self, ty: &Type, at: usize) -> bool {
        match ty {
            Type::Param(one) if *one == at => true,
            Type::Param(one) => self.bound[*one].as_ref().is_some_and(|ty| self.occurs_in(ty, at)),
            Type::List(one) | Type::Optional(one) | Type::Meta(one) => self.occurs_in(one, at),
            Type::Map(key, value) => self.occurs_in(key, at) || self.occurs_in(value, at),
            _ => false,
        }
    }

    /// Substitutes the bound variables in a type.
    pub(crate) fn resolved(&self, ty: &Type) -> Type {
        ty.with_params(&mut |at| match &self.bound[at] {
            Some(known) => self.resolved(known),
            None => Type::Param(at),
        })
    }

    /// Substitutes all variables, with [`Type::Dyn`] for unbound ones.
    pub(crate) fn finalized(&self, ty: &Type) -> Type {
        self.resolved(ty).with_params(&mut |_| Type::Dyn)
    }
}

/// The more general of two compatible types.
pub(crate) fn more_general<'t>(one: &'t Type, other: &'t Type) -> &'t Type {
    if is_as_general(one, other) { one } else { other }
}

fn is_as_general(one: &Type, other: &Type) -> bool {
    match (one, other) {
        (Type::Dyn | Type::Param(_), _) => true,
        (_, Type::Dyn | Type::Param(_)) => false,
        (Type::List(one), Type::List(other)) | (Type::Optional(one), Type::Optional(other)) => {
            is_as_general(one, other)
        }
        (Type::Map(key, value), Type::Map(other_key, other_value)) => {
            is_as_general(key, other_key) && is_as_general(value, other_value)
        }
        (Type::Meta(_), Type::Meta(_)) => true,
        (one, other) => one == other,
    }
}
