//! Splits JSON into raw substrings without decoding it, and decodes objects from JSON trees.
//!
//! serde_json's `RawValue` is not used for this: with its feature, a user's object that has a key
//! named like its private marker would be read as another one, everywhere in the program.
//!
//! Nested objects and arrays are only skipped, so their syntax errors surface when they are
//! decoded.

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

/// Decodes an object's `metadata`, and reads nothing of what follows that.
pub fn metadata<T: DeserializeOwned>(object: &str) -> Result<T> {
    let mut rest = after(object, '{')?;
    loop {
        let (name, value) = first_value(rest)?;
        let (value, others) = first_value(after(value, ':')?)?;
        if name == r#""metadata""# {
            return kijabi_codec::decode(value);
        }
        rest = after(others, ',').map_err(|_| Error::missing_field("metadata"))?;
    }
}

/// The items of an array; `null` has none.
pub fn items(array: &str) -> Result<Vec<&str>> {
    if array == "null" { Ok(Vec::new()) } else { parts(array, ['[', ']'], first_value) }
}

/// Decodes a tree by way of its text. `serde_json::from_value` would add a second decoder of `K` to the
/// program, which for a pod is a quarter of a megabyte.
pub fn decode<K: DeserializeOwned>(value: &Value) -> Result<K> {
    kijabi_codec::decode(&value.to_string()).map_err(|error| {
        // The position refers to a temporary string, and would mislead.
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
    if text.starts_with(['{', '[']) {
        let parts = nested_bytes(text).and_then(|end| text.split_at_checked(end));
        return parts.ok_or_else(|| Error::custom("an object or an array does not end"));
    }
    let mut values = Deserializer::from_str(text).into_iter::<IgnoredAny>();
    values.next().ok_or_else(|| Error::custom("expected a value"))??;
    Ok(text.split_at(values.byte_offset()))
}

/// The length of the object or array that a text begins with. Strings and brackets take no branch: the
/// processor could not predict it.
fn nested_bytes(text: &str) -> Option<usize> {
    static STEPS: [isize; 256] = {
        let mut steps = [0; 256];
        (steps[b'{' as usize], steps[b'[' as usize]) = (1, 1);
        (steps[b'}' as usize], steps[b']' as usize]) = (-1, -1);
        steps
    };
    // `outside` has all bits set outside of strings, and none within.
    let (mut bytes, mut depth, mut outside) = (text.bytes(), 0_isize, -1_isize);
    loop {
        let byte = bytes.next()?;
        if byte == b'\\' {
            bytes.next();
        }
        outside ^= isize::from(byte == b'"').wrapping_neg();
        depth = depth.wrapping_add(STEPS[usize::from(byte)] & outside);
        if depth == 0 {
            return Some(text.len() - bytes.len());
        }
    }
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
    fn brackets_and_escapes_within_strings_end_nothing() {
        for inner in [r#"["\\"]"#, r#"["\\\"]"]"#, r#"{"}":"{","é\u005d":[[],{}]}"#, r#"[""]"#] {
            assert_eq!(items(&format!("[{inner},{inner}]")).unwrap(), [inner, inner]);
        }
    }

    #[test]
    fn metadata_is_found_wherever_it_stands() {
        let name = |text| metadata::<Value>(text).map(|found| found["name"].clone());
        assert_eq!(name(r#"{"metadata":{"name":"a"},"spec":"#).unwrap(), "a");
        assert_eq!(name(r#"{"spec":{"metadata":1}, "metadata" : {"name":"b"}}"#).unwrap(), "b");
        assert!(name(r#"{"spec":{"metadata":{}}}"#).is_err() && name("{}").is_err());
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
