//! The runtime cost of calls, in Kubernetes' cost units. Static estimates are in `estimate.rs`.

use super::meter::{Fault, Meter};
use super::value::Value;
use super::value::collection::{List, Map};

/// The cost per character of traversing a string.
pub(super) const PER_CHAR: f64 = 0.1;
/// The cost per character of a regular expression.
pub(super) const PER_REGEX_CHAR: f64 = 0.25;
/// The base costs of creating a list, a map and an object.
pub(super) const NEW_LIST: u64 = 10;
pub(super) const NEW_MAP: u64 = 30;
pub(super) const NEW_OBJECT: u64 = 40;

/// How the cost of a call follows from its arguments.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Cost {
    One,
    /// Nothing beyond the arguments: `&&`, `||`.
    Logic,
    /// Only the condition and one branch: `?:`.
    Choice,
    Fixed(u64),
    /// One pass over the first argument.
    Scan,
    /// The same, with a result as long as the argument.
    Rewrite,
    /// Two passes.
    ScanTwice,
    Replace,
    Split,
    Join,
    /// One pass over the second argument: `startsWith`.
    Start,
    Quote,
    ToBytes,
    ToText,
    Format,
    /// A pass over the shorter of two.
    Compare,
    JoinTexts,
    JoinLists,
    /// One step for each item of the second argument: `in`.
    Search,
    Contains,
    /// A regular expression match.
    Match,
    /// A match whose estimate ignores the cost of matching.
    MatchPlain,
    Find,
    /// One pass over a list.
    Traverse,
    /// The product of two lists' sizes, times this factor.
    Sets(u64),
    /// A new list as long as the result.
    NewList,
    Range,
    Slice,
    Flatten,
    /// Quadratic in the size of the list at this argument index.
    Sort(usize),
    Index,
    ContainsIp(bool),
    ContainsCidr(bool),
    Validate,
    Selector,
}

/// `count` times `factor`, rounded up.
pub(super) fn part(count: u64, factor: f64) -> u64 {
    (count as f64 * factor).ceil() as u64
}

impl Cost {
    /// The cost of a call with these arguments and this result.
    pub(super) fn of(
        self,
        args: &[Value<'_>],
        result: &Value<'_>,
        meter: &mut Meter,
    ) -> Result<u64, Fault> {
        let size = |at: usize| args.get(at).map_or(0, Value::size);
        Ok(match self {
            Self::One | Self::JoinLists | Self::Index => 1,
            Self::Logic | Self::Choice => 0,
            Self::Fixed(cost) => cost,
            Self::Scan
            | Self::Rewrite
            | Self::Quote
            | Self::ToBytes
            | Self::ToText
            | Self::Format => part(size(0), PER_CHAR),
            Self::ScanTwice | Self::Replace | Self::Split => part(size(0) * 2, PER_CHAR),
            Self::Join => part(result.size() * 2, PER_CHAR),
            Self::Start => part(size(1), PER_CHAR),
            Self::Compare => part(size(0).min(size(1)), PER_CHAR),
            Self::JoinTexts => part(size(0) + size(1), PER_CHAR),
            Self::Search => size(1),
            Self::Contains => part(size(0), PER_CHAR) * part(size(1), PER_CHAR),
            Self::Match | Self::MatchPlain | Self::Find => {
                part(size(0) + 1, PER_CHAR) * part(size(1), PER_REGEX_CHAR)
            }
            Self::Traverse => args.first().map_or(Ok(0), |value| traversal(value, meter))?,
            Self::Sets(times) => 1 + size(0) * size(1) * times,
            Self::NewList | Self::Range | Self::Slice => result.size() + 1 + NEW_LIST,
            Self::Flatten => {
                let depth = match args.get(1) {
                    Some(Value::Int(depth)) => (*depth).max(0) as u64,
                    _ => 1,
                };
                size(0).saturating_mul(depth).saturating_add(1 + NEW_LIST)
            }
            Self::Sort(at) => {
                let is_text = match args.get(at) {
                    Some(Value::List(list)) => {
                        matches!(list.get(0), Some(Ok(Value::Text(_) | Value::Bytes(_))))
                    }
                    _ => false,
                };
                let factor = if is_text { 2.0 + PER_CHAR } else { 2.0 };
                (size(at).saturating_pow(2) as f64 * factor) as u64 + 1 + NEW_LIST
            }
            Self::ContainsIp(is_text) => {
                part(size(0) * 2, PER_CHAR) + if is_text { part(size(1), PER_CHAR) } else { 0 }
            }
            Self::ContainsCidr(is_text) => {
                let more = if is_text { part(size(1), PER_CHAR) } else { 0 };
                part(size(0) * 2, PER_CHAR) + part(size(0), PER_CHAR) + 1 + more
            }
            Self::Validate => match args.first() {
                Some(Value::Format(format)) => {
                    part(size(1) + 1, PER_CHAR) * part(format.pattern_length, PER_REGEX_CHAR)
                }
                _ => 1,
            },
            Self::Selector => {
                let length = size(1);
                NEW_LIST + part(length, PER_CHAR) + part(length, 0.5) * (NEW_LIST + NEW_OBJECT)
            }
        })
    }
}

/// The cost of traversing a value. Values may share structure, so the traversal is itself metered.
fn traversal(value: &Value<'_>, meter: &mut Meter) -> Result<u64, Fault> {
    meter.work(1)?;
    let mut sum = 0_u64;
    match value {
        Value::Text(text) => sum = (text.len() as f64 * PER_CHAR) as u64,
        Value::Bytes(bytes) => sum = (bytes.len() as f64 * PER_CHAR) as u64,
        Value::List(List::Held(all, _)) => {
            for one in *all {
                sum += json_traversal(one, meter)?;
            }
        }
        Value::List(List::Made(all) | List::Joined(all, _)) => {
            for one in all.iter() {
                sum += traversal(one, meter)?;
            }
        }
        Value::Map(Map::Held(fields, _)) => {
            for (key, one) in *fields {
                sum += key.len() as u64 / 10 + json_traversal(one, meter)?;
            }
        }
        Value::Map(Map::Made(entries) | Map::Domains(entries)) => {
            for (key, one) in entries.values() {
                sum += traversal(key, meter)? + traversal(one, meter)?;
            }
        }
        _ => sum = 1,
    }
    Ok(sum)
}

fn json_traversal(value: &serde_json::Value, meter: &mut Meter) -> Result<u64, Fault> {
    meter.work(1)?;
    let mut sum = 0_u64;
    match value {
        serde_json::Value::String(text) => sum = text.len() as u64 / 10,
        serde_json::Value::Array(items) => {
            for one in items {
                sum += json_traversal(one, meter)?;
            }
        }
        serde_json::Value::Object(fields) => {
            for (key, one) in fields {
                sum += key.len() as u64 / 10 + json_traversal(one, meter)?;
            }
        }
        _ => sum = 1,
    }
    Ok(sum)
}
