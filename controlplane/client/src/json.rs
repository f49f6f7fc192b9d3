//! The parts of a JSON text as text, and objects from JSON trees.
//!
//! serde_json's `RawValue` is not used for this: with its feature, a user's object that has a key named
//! like its private marker would be read as another one, everywhere in the program.

use serde::de::{DeserializeOwned, Error as _, IgnoredAny};
use serde_json::{Deserializer, Error, Result, Value};

/// The names, as they are written, and the values of an object's members.
pub fn members(object: &str) -> Result<Vec<(&str, &str)>> {
    parts(object, ['{', '}'], |text| {
        let (name, rest) = first_value(text)?;
        let (value, rest) = first_value(after(rest, ':')?)?;
        Ok(((name.trim_matches('"'), value), rest))
    })
}

/// The value of one of [`members`]; `null` if it is not there.
pub fn member<'a>(members: &[(&str, &'a str)], name: &str) -> &'a str {
    members.iter().find(|(key, _)| *key == name).map_or("null", |(_, value)| value)
}

/// The items of an array; `null` has none.
pub fn items(array: &str) -> Result<Vec<&str>> {
    if array == "null" { Ok(Vec::new()) } else { parts(array, ['[', ']'], first_value) }
}

/// Decodes a tree by way of its text. `serde_json::from_value` would add a second decoder of `K` to the
/// program, which for a pod is a quarter of a megabyte.
pub fn decode<K: DeserializeOwned>(value: &Value) -> Result<K> {
    kijabi_codec::decode(&value.to_string()).map_err(|error| {
        // The position is in a text that nobody has seen.
        let position = format!(" at line {} column {}", error.line(), error.column());
        Error::custom(error.to_string().trim_end_matches(&position))
    })
}

fn parts<'a, T>(
    text: &'a str,
    [open, close]: [char; 2],
    first: fn(&'a str) -> Result<(T, &'a str)>,
) -> Result<Vec<T>> {
    let (mut rest, mut found) = (after(text, open)?, Vec::new());
    while !rest.trim_ascii_start().starts_with(close) {
        let part;
        (part, rest) = first(if found.is_empty() { rest } else { after(rest, ',')? })?;
        found.push(part);
    }
    Ok(found)
}

fn after(text: &str, mark: char) -> Result<&str> {
    let rest = text.trim_ascii_start().strip_prefix(mark);
    rest.ok_or_else(|| Error::custom(format_args!("expected `{mark}`")))
}

/// The value that a text begins with, and the rest.
fn first_value(text: &str) -> Result<(&str, &str)> {
    let text = text.trim_ascii_start();
    let mut values = Deserializer::from_str(text).into_iter::<IgnoredAny>();
    values.next().ok_or_else(|| Error::custom("expected a value"))??;
    Ok(text.split_at(values.byte_offset()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_the_text_as_it_was_written() {
        let found = members(r#" { "a" : [1, {"b":"]\"}"} ] ,"n":-1.5,"é":null } "#).unwrap();
        assert_eq!(found, [("a", r#"[1, {"b":"]\"}"} ]"#), ("n", "-1.5"), ("é", "null")]);
        assert_eq!(items(member(&found, "a")).unwrap(), ["1", r#"{"b":"]\"}"}"#]);
        assert!(items(member(&found, "none")).unwrap().is_empty());
        assert!(members("{}").unwrap().is_empty());
    }

    #[test]
    fn a_tree_that_cannot_be_decoded_has_the_error_of_serde_json_for_trees() {
        let tree = serde_json::json!([1, "two"]);
        let expected = serde_json::from_value::<Vec<u8>>(tree.clone()).unwrap_err();
        assert_eq!(decode::<Vec<u8>>(&tree).unwrap_err().to_string(), expected.to_string());
    }

    #[test]
    fn a_text_that_is_cut_short_or_of_another_sort_is_an_error() {
        let whole = r#"{"items":[{"a":1},{"a":2}],"n":1}"#;
        for end in 0..whole.len() {
            assert!(members(&whole[..end]).is_err(), "{}", &whole[..end]);
        }
        assert!(members("[]").is_err() && items("{}").is_err() && items("[1 2]").is_err());
    }
}
