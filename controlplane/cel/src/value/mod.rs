//! Runtime values, with their equality and ordering. Objects are converted from JSON lazily, as
//! their fields are accessed.

pub(crate) mod authz;
pub(crate) mod collection;
mod json;
pub(crate) mod semver;
pub(crate) mod url;

use std::cmp::Ordering;
use std::net::IpAddr;
use std::sync::Arc;

use self::authz::Access;
use self::collection::{List, Map};
use self::semver::Version;
use self::url::Url;
use crate::meter::{CALL_MAX, Fault, Meter};
use crate::time::Moment;
use crate::types::shape::{ANY, Shape};
use kijabi_model::quantity::Quantity;

/// The result of an evaluation.
pub type Outcome<'a> = Result<Value<'a>, Fault>;

/// A value, which may borrow from the object it comes from.
#[derive(Clone, Debug)]
pub enum Value<'a> {
    /// `null`
    Null,
    /// `bool`
    Bool(bool),
    /// `int`
    Int(i64),
    /// `uint`
    Uint(u64),
    /// `double`
    Double(f64),
    /// `string`
    Text(Text<'a>),
    /// `bytes`
    Bytes(Arc<[u8]>),
    /// `duration`, in nanoseconds
    Duration(i64),
    /// `timestamp`
    Timestamp(Moment),
    /// `list`
    List(List<'a>),
    /// `map`, or an object
    Map(Map<'a>),
    /// A value or none.
    Optional(Option<Arc<Value<'a>>>),
    /// A type, by its name.
    Type(Text<'a>),
    /// `net.IP`
    Ip(IpAddr),
    /// `net.CIDR`
    Cidr(IpAddr, u8),
    /// `kubernetes.Quantity`
    Quantity(Arc<Quantity>),
    /// `kubernetes.URL`
    Url(Arc<Url>),
    /// `kubernetes.Semver`
    Semver(Arc<Version>),
    /// `kubernetes.NamedFormat`
    Format(&'static Format),
    /// `authorizer`, or a check or decision derived from it.
    Access(Arc<Access<'a>>),
}

/// A borrowed or owned string.
#[derive(Clone, Debug)]
pub enum Text<'a> {
    /// Borrowed from the object.
    Held(&'a str),
    /// Built by the expression.
    Made(Arc<str>),
}

impl std::ops::Deref for Text<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            Self::Held(text) => text,
            Self::Made(text) => text,
        }
    }
}

impl From<String> for Value<'_> {
    fn from(text: String) -> Self {
        Self::Text(Text::Made(text.into()))
    }
}

impl<'a> From<Vec<Value<'a>>> for Value<'a> {
    fn from(items: Vec<Value<'a>>) -> Self {
        Self::List(List::Made(Arc::new(items)))
    }
}

impl<'a> Value<'a> {
    /// Wraps JSON according to its shape.
    pub fn of(json: &'a serde_json::Value, shape: &'a Shape) -> Outcome<'a> {
        json::view(json, shape)
    }

    /// Wraps JSON that has no schema.
    pub fn plain(json: &'a serde_json::Value) -> Self {
        json::view(json, &ANY).unwrap_or(Self::Null)
    }

    /// The string, if this is one.
    pub fn as_text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            _ => None,
        }
    }

    /// The value as JSON, if it has such a form and is not too large.
    pub fn to_json(&self) -> Option<serde_json::Value> {
        json::json(self, &mut Meter::new(CALL_MAX)).ok().flatten()
    }

    /// A value that may be missing.
    pub fn optional(value: Option<Self>) -> Self {
        Self::Optional(value.map(Arc::new))
    }

    /// Whether this is the zero value of its type, for `optional.ofNonZeroValue`.
    pub(crate) fn is_zero(&self) -> bool {
        match self {
            Self::Null => true,
            Self::Bool(value) => !value,
            Self::Int(value) | Self::Duration(value) => *value == 0,
            Self::Uint(value) => *value == 0,
            Self::Double(value) => *value == 0.0,
            Self::Text(text) => text.is_empty(),
            Self::Bytes(bytes) => bytes.is_empty(),
            Self::List(list) => list.len() == 0,
            Self::Map(map) => map.len() == 0,
            Self::Optional(value) => value.is_none(),
            Self::Timestamp(at) => at.is_first(),
            _ => false,
        }
    }

    /// The size for cost purposes: characters, bytes, items or entries.
    pub(crate) fn size(&self) -> u64 {
        let size = match self {
            Self::Text(text) => text.chars().count(),
            Self::Bytes(bytes) => bytes.len(),
            Self::List(list) => list.len(),
            Self::Map(map) => map.len(),
            Self::Optional(Some(value)) => return value.size(),
            Self::Ip(IpAddr::V4(_)) => 4,
            Self::Ip(IpAddr::V6(_)) => 16,
            Self::Cidr(_, bits) => usize::from(bits.div_ceil(8)),
            _ => 1,
        };
        size as u64
    }

    /// The name that `type()` returns.
    pub(crate) fn type_name(&self) -> &'static str {
        match self {
            Self::Null => "null_type",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Uint(_) => "uint",
            Self::Double(_) => "double",
            Self::Text(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::Duration(_) => "google.protobuf.Duration",
            Self::Timestamp(_) => "google.protobuf.Timestamp",
            Self::List(_) => "list",
            Self::Map(_) => "map",
            Self::Optional(_) => "optional_type",
            Self::Type(_) => "type",
            Self::Ip(_) => "net.IP",
            Self::Cidr(..) => "net.CIDR",
            Self::Quantity(_) => "kubernetes.Quantity",
            Self::Url(_) => "kubernetes.URL",
            Self::Semver(_) => "kubernetes.Semver",
            Self::Format(_) => "kubernetes.NamedFormat",
            Self::Access(access) => access.type_name(),
        }
    }

    /// CEL equality. Numbers of different types can be equal.
    pub(crate) fn equals(&self, other: &Value<'_>, meter: &mut Meter) -> Result<bool, Fault> {
        meter.work(1)?;
        Ok(match (self, other) {
            (Self::Null, Value::Null) => true,
            (Self::Bool(one), Value::Bool(other)) => one == other,
            (Self::Text(one), Value::Text(other)) | (Self::Type(one), Value::Type(other)) => {
                meter.work(one.len().min(other.len()) / 16)?;
                **one == **other
            }
            (Self::Bytes(one), Value::Bytes(other)) => one == other,
            (Self::Duration(one), Value::Duration(other)) => one == other,
            (Self::Timestamp(one), Value::Timestamp(other)) => one.cmp(other).is_eq(),
            (Self::List(one), Value::List(other)) => return one.equals(other, meter),
            (Self::Map(one), Value::Map(other)) => return one.equals(other, meter),
            (Self::Optional(None), Value::Optional(None)) => true,
            (Self::Optional(Some(one)), Value::Optional(Some(other))) => {
                return one.equals(other, meter);
            }
            (Self::Ip(one), Value::Ip(other)) => one == other,
            (Self::Cidr(one, bits), Value::Cidr(other, other_bits)) => {
                one == other && bits == other_bits
            }
            (Self::Quantity(one), Value::Quantity(other)) => one == other,
            (Self::Url(one), Value::Url(other)) => one == other,
            (Self::Semver(one), Value::Semver(other)) => one.compare(other).is_eq(),
            (Self::Format(one), Value::Format(other)) => one.name == other.name,
            _ => self.number_order(other).is_some_and(Ordering::is_eq),
        })
    }

    fn number_order(&self, other: &Value<'_>) -> Option<Ordering> {
        Some(match (self, other) {
            (Self::Int(one), Value::Int(other)) => one.cmp(other),
            (Self::Uint(one), Value::Uint(other)) => one.cmp(other),
            (Self::Int(one), Value::Uint(other)) => i128::from(*one).cmp(&i128::from(*other)),
            (Self::Uint(one), Value::Int(other)) => i128::from(*one).cmp(&i128::from(*other)),
            _ => return self.as_double()?.partial_cmp(&other.as_double()?),
        })
    }

    fn as_double(&self) -> Option<f64> {
        match self {
            Self::Int(value) => Some(*value as f64),
            Self::Uint(value) => Some(*value as f64),
            Self::Double(value) => Some(*value),
            _ => None,
        }
    }

    pub(crate) fn compare(&self, other: &Value<'_>) -> Result<Ordering, Fault> {
        Ok(match (self, other) {
            (Self::Bool(one), Value::Bool(other)) => one.cmp(other),
            (Self::Text(one), Value::Text(other)) => (**one).cmp(&**other),
            (Self::Bytes(one), Value::Bytes(other)) => one.cmp(other),
            (Self::Duration(one), Value::Duration(other)) => one.cmp(other),
            (Self::Timestamp(one), Value::Timestamp(other)) => one.cmp(other),
            _ if self.as_double().is_none() || other.as_double().is_none() => {
                return Err(Fault::no_overload());
            }
            _ => {
                let order = self.number_order(other);
                order.ok_or_else(|| Fault::new("NaN values cannot be ordered"))?
            }
        })
    }
}

/// A named format.
pub struct Format {
    /// The display name.
    pub(crate) name: &'static str,
    /// The name in expressions.
    pub(crate) key: &'static str,
    /// Returns the validation messages for a string.
    pub(crate) check: fn(&str) -> Vec<String>,
    /// The length of an equivalent regular expression, which determines the cost.
    pub(crate) pattern_length: u64,
}

impl std::fmt::Debug for Format {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}
