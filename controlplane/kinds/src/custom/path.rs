//! JSON paths of printer columns, the scale subresource and selectable fields.
//!
//! Columns use a subset of kubectl's JSONPath: fields, indexes, slices, `[*]` and filters.

use serde_json::Value;

/// One segment of a path.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Segment {
    Field(String),
    /// Negative from the end.
    Index(i64),
    /// From the first index up to the second; negative from the end.
    Slice(i64, i64),
    All,
    /// Selects items whose value at a path satisfies the comparison or, without one, exists.
    Filter(Vec<Segment>, Option<(Comparison, Value)>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    Equal,
    Unequal,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

const COMPARISONS: [(&str, Comparison); 6] = [
    ("==", Comparison::Equal),
    ("!=", Comparison::Unequal),
    ("<=", Comparison::LessOrEqual),
    (">=", Comparison::GreaterOrEqual),
    ("<", Comparison::Less),
    (">", Comparison::Greater),
];

/// Parses a path; `None` if it is invalid or unsupported.
// Differs from Kubernetes: `..` and lists of indexes are not supported in the paths of printer
// columns; such a column and those after it are not shown.
pub(crate) fn parse(path: &str) -> Option<Vec<Segment>> {
    let mut parts = Vec::new();
    let mut rest = path;
    while !rest.is_empty() {
        if let Some(inner) = rest.strip_prefix('[') {
            let end = closing(inner)?;
            parts.push(bracket(inner[..end].trim())?);
            rest = &inner[end + 1..];
        } else {
            let name = rest.strip_prefix('.')?;
            let (field, after) = field(name);
            match field.as_str() {
                "" if name.starts_with('.') => return None,
                "" => {}
                "*" => parts.push(Segment::All),
                _ => parts.push(Segment::Field(field)),
            }
            rest = after;
        }
    }
    Some(parts)
}

/// A field's name up to the next dot or bracket, without backslashes; and what follows.
fn field(text: &str) -> (String, &str) {
    let mut name = String::new();
    let mut chars = text.char_indices();
    while let Some((at, ch)) = chars.next() {
        match ch {
            '.' | '[' => return (name, &text[at..]),
            '\\' => name.extend(chars.next().map(|(_, escaped)| escaped)),
            other => name.push(other),
        }
    }
    (name, "")
}

/// Where the bracket that was opened before `text` is closed.
fn closing(text: &str) -> Option<usize> {
    let (mut quote, mut depth) = (None, 0);
    for (at, ch) in text.char_indices() {
        match (quote, ch) {
            (Some(open), ch) if open == ch => quote = None,
            (Some(_), _) => {}
            (None, '\'' | '"') => quote = Some(ch),
            (None, '[') => depth += 1,
            (None, ']') if depth == 0 => return Some(at),
            (None, ']') => depth -= 1,
            _ => {}
        }
    }
    None
}

fn bracket(text: &str) -> Option<Segment> {
    if text == "*" {
        return Some(Segment::All);
    }
    if let Some(name) = quoted(text) {
        return Some(Segment::Field(name));
    }
    let filter = text.strip_prefix("?(").and_then(|text| text.strip_suffix(')'));
    // Nested filters are rejected: a CRD could use them to overflow the stack.
    if let Some(filter) = filter.filter(|filter| !filter.contains("?(")) {
        let found =
            COMPARISONS.iter().find_map(|(word, test)| Some((filter.split_once(word)?, *test)));
        let (left, test) = match found {
            Some(((left, right), test)) => (left, Some((test, constant(right.trim())?))),
            None => (filter, None),
        };
        return Some(Segment::Filter(parse(left.trim().strip_prefix('@')?)?, test));
    }
    if let Some((start, end)) = text.split_once(':') {
        let bound = |text: &str, open| if text.is_empty() { Some(open) } else { text.parse().ok() };
        return Some(Segment::Slice(bound(start, 0)?, bound(end, i64::MAX)?));
    }
    text.parse().ok().map(Segment::Index)
}

fn quoted(text: &str) -> Option<String> {
    let quote = text.chars().next().filter(|first| matches!(first, '\'' | '"'))?;
    text.strip_prefix(quote)?.strip_suffix(quote).map(str::to_owned)
}

fn constant(text: &str) -> Option<Value> {
    quoted(text).map(Value::String).or_else(|| serde_json::from_str(text).ok())
}

/// The field names before the first index, wildcard or filter.
pub(crate) fn leading_names(path: &[Segment]) -> impl Iterator<Item = &str> {
    path.iter().map_while(|segment| match segment {
        Segment::Field(name) => Some(name.as_str()),
        _ => None,
    })
}

/// The first value at a path.
pub(super) fn first<'a>(value: &'a Value, parts: &[Segment]) -> Option<&'a Value> {
    let Some((part, rest)) = parts.split_first() else { return Some(value) };
    match part {
        Segment::Field(name) => first(value.get(name)?, rest),
        Segment::Index(index) => {
            let items = value.as_array()?;
            let at = if *index < 0 { index + items.len() as i64 } else { *index };
            first(items.get(usize::try_from(at).ok()?)?, rest)
        }
        Segment::Slice(start, end) => {
            let items = value.as_array()?;
            let count = items.len() as i64;
            let at = |index: i64| {
                (if index < 0 { index + count } else { index }).clamp(0, count) as usize
            };
            items.get(at(*start)..at(*end))?.iter().find_map(|item| first(item, rest))
        }
        Segment::All => match value {
            Value::Array(items) => items.iter().find_map(|item| first(item, rest)),
            Value::Object(fields) => fields.values().find_map(|value| first(value, rest)),
            _ => None,
        },
        Segment::Filter(path, test) => {
            let holds = |item: &&Value| match (first(item, path), test) {
                (Some(found), Some((test, wanted))) => test.holds(found, wanted),
                (found, None) => found.is_some(),
                (None, Some(_)) => false,
            };
            value.as_array()?.iter().filter(holds).find_map(|item| first(item, rest))
        }
    }
}

impl Comparison {
    fn holds(self, value: &Value, wanted: &Value) -> bool {
        let order = match (value, wanted) {
            (Value::String(value), Value::String(wanted)) => Some(value.cmp(wanted)),
            (Value::Number(value), Value::Number(wanted)) => {
                value.as_f64().partial_cmp(&wanted.as_f64())
            }
            _ => None,
        };
        match self {
            Self::Equal => value == wanted || order.is_some_and(|order| order.is_eq()),
            Self::Unequal => value != wanted && order.is_none_or(|order| order.is_ne()),
            Self::Less => order.is_some_and(|order| order.is_lt()),
            Self::LessOrEqual => order.is_some_and(|order| order.is_le()),
            Self::Greater => order.is_some_and(|order| order.is_gt()),
            Self::GreaterOrEqual => order.is_some_and(|order| order.is_ge()),
        }
    }
}

/// A path of names only, such as `.spec.replicas`.
#[derive(Clone, Debug, Default)]
pub(super) struct SimplePath(Vec<String>);

impl SimplePath {
    pub(super) fn new(path: &str) -> Self {
        Self(path.strip_prefix('.').unwrap_or(path).split('.').map(str::to_owned).collect())
    }

    /// The value at this path. Fails if the path crosses a non-object.
    pub(super) fn get<'a>(&self, object: &'a Value) -> Result<Option<&'a Value>, String> {
        let mut at = object;
        for (depth, name) in self.0.iter().enumerate() {
            let Value::Object(fields) = at else {
                return Err(self.error(depth, at, "map[string]interface {}"));
            };
            match fields.get(name) {
                Some(Value::Null) | None => return Ok(None),
                Some(value) => at = value,
            }
        }
        Ok(Some(at))
    }

    pub(super) fn integer(&self, object: &Value) -> Result<Option<i64>, String> {
        match self.get(object)? {
            None => Ok(None),
            Some(value) => match value.as_i64() {
                Some(number) => Ok(Some(number)),
                None => Err(self.error(self.0.len(), value, "int64")),
            },
        }
    }

    pub(super) fn text<'a>(&self, object: &'a Value) -> Result<&'a str, String> {
        match self.get(object)? {
            None => Ok(""),
            Some(Value::String(text)) => Ok(text),
            Some(value) => Err(self.error(self.0.len(), value, "string")),
        }
    }

    fn error(&self, depth: usize, value: &Value, wanted: &str) -> String {
        let path = self.0.get(..depth).unwrap_or_default().join(".");
        let (shown, found) = match value {
            Value::String(text) => (text.clone(), "string"),
            Value::Bool(_) => (value.to_string(), "bool"),
            Value::Number(_) => (value.to_string(), "float64"),
            Value::Array(_) => (value.to_string(), "[]interface {}"),
            Value::Object(_) => (value.to_string(), "map[string]interface {}"),
            Value::Null => ("<nil>".into(), "<nil>"),
        };
        format!(".{path} accessor error: {shown} is of the type {found}, expected {wanted}")
    }

    /// Sets the value, creating parents as needed. Returns `false` if one is not an object.
    pub(super) fn set(&self, object: &mut Value, value: Value) -> bool {
        let Some((last, way)) = self.0.split_last() else { return false };
        let mut at = object;
        for name in way {
            let Value::Object(fields) = at else { return false };
            at = fields.entry(name.clone()).or_insert_with(|| Value::Object(Default::default()));
        }
        let Value::Object(fields) = at else { return false };
        fields.insert(last.clone(), value);
        true
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn columns_find_their_values() {
        let object = json!({"metadata": {"annotations": {"a.b/c": "x"}}, "status": {"conditions": [
            {"type": "Synced", "status": "True"}, {"type": "Ready", "status": "False"}],
            "ports": [80, 443]}});
        for (path, wanted) in [
            (r#".status.conditions[?(@.type=="Ready")].status"#, Some(json!("False"))),
            (".status.conditions[?(@.type=='Gone')].status", None),
            (r".metadata.annotations.a\.b/c", Some(json!("x"))),
            (".metadata.annotations['a.b/c']", Some(json!("x"))),
            (".status.ports[0]", Some(json!(80))),
            (".status.ports[-1]", Some(json!(443))),
            (".status.conditions[*].type", Some(json!("Synced"))),
            (".status.conditions[-1:].type", Some(json!("Ready"))),
            (".status.ports[2:1]", None),
            (".status.nothing", None),
        ] {
            let parts = parse(path).unwrap_or_else(|| panic!("{path} is not understood"));
            assert_eq!(first(&object, &parts), wanted.as_ref(), "{path}");
        }
        for odd in ["..x", ".a[1,2]", "a", ".a[?(@.b==", ".a[?(@[?(@.b)])]"] {
            assert_eq!(parse(odd), None, "{odd}");
        }
    }

    #[test]
    fn a_value_of_the_wrong_type_on_the_path_is_an_error() {
        let path = SimplePath::new(".spec.size");
        let mut object = json!({"spec": {"size": "x"}});
        assert_eq!(
            path.integer(&object).unwrap_err(),
            ".spec.size accessor error: x is of the type string, expected int64"
        );
        assert!(path.set(&mut object, 4.into()));
        assert_eq!(path.integer(&object), Ok(Some(4)));
        assert!(!path.set(&mut json!({"spec": "x"}), 4.into()));
    }
}
