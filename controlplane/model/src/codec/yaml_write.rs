//! Writes YAML in the style of Kubernetes' responses.
//!
//! A string gets double quotes if it would otherwise read back as another type, and single quotes
//! if it contains YAML syntax.
// Differs from Kubernetes: long strings are not folded at 80 columns (they read back the same).

use std::fmt::Write as _;

use serde_json::Value;

use super::json::Node;
use super::yaml;

/// A longer key needs the explicit `?` form: parsers limit their lookahead for the colon.
const SIMPLE_KEY_BYTES_MAX: usize = 128;

/// The YAML form of a value.
pub fn write(value: &Value) -> String {
    let mut out = String::new();
    match value {
        Value::Object(fields) if !fields.is_empty() => write_fields(&mut out, fields, 0),
        Value::Array(items) if !items.is_empty() => write_items(&mut out, items, 0),
        // Parsers disagree on the indentation of a block that has no parent.
        Value::String(text) => out = quoted(text) + "\n",
        other => {
            write_leaf(&mut out, other, 0);
        }
    }
    out
}

fn write_fields(out: &mut String, fields: &serde_json::Map<String, Value>, indent: usize) {
    let mut keys: Vec<_> = fields.iter().collect();
    keys.sort_by(|(a, _), (b, _)| parts(a).cmp(parts(b)));
    for (at, (key, value)) in keys.into_iter().enumerate() {
        // The first field of a list item follows the dash on the same line.
        if at > 0 || !out.ends_with("- ") {
            out.push_str(&" ".repeat(indent));
        }
        if key.len() > SIMPLE_KEY_BYTES_MAX {
            out.extend(["? ", &quoted(key), "\n", &" ".repeat(indent)]);
        } else {
            out.push_str(&quoted(key));
        }
        out.push(':');
        match value {
            Value::Object(inner) if !inner.is_empty() => {
                out.push('\n');
                write_fields(out, inner, indent + 2);
            }
            Value::Array(items) if !items.is_empty() => {
                out.push('\n');
                write_items(out, items, indent);
            }
            leaf => {
                out.push(' ');
                write_leaf(out, leaf, indent + 2);
            }
        }
    }
}

fn write_items(out: &mut String, items: &[Value], indent: usize) {
    for (at, item) in items.iter().enumerate() {
        if at > 0 || !out.ends_with("- ") {
            out.push_str(&" ".repeat(indent));
        }
        out.push_str("- ");
        match item {
            Value::Object(fields) if !fields.is_empty() => write_fields(out, fields, indent + 2),
            Value::Array(inner) if !inner.is_empty() => write_items(out, inner, indent + 2),
            leaf => write_leaf(out, leaf, indent + 2),
        }
    }
}

fn write_leaf(out: &mut String, value: &Value, indent: usize) {
    match value {
        Value::Array(_) => out.push_str("[]"),
        Value::Object(_) => out.push_str("{}"),
        Value::String(text) if text.contains('\n') && is_block(text) => {
            return write_block(out, text, indent);
        }
        Value::String(text) => out.push_str(&quoted(text)),
        other => out.push_str(&other.to_string()),
    }
    out.push('\n');
}

/// Unprintable, or one of the further line breaks of YAML 1.1.
fn is_special(char: char) -> bool {
    !matches!(char, '\t' | '\n' | ' '..='~' | '\u{a0}'..='\u{2027}' | '\u{202a}'..='\u{d7ff}' | '\u{e000}'..='\u{fefe}' | '\u{ff00}'..='\u{fffd}' | '\u{10000}'..)
}

/// Whether a multi-line string can be written as a block scalar.
fn is_block(text: &str) -> bool {
    !text.contains(is_special) && !text.contains(" \n") && !text.ends_with(' ')
}

fn write_block(out: &mut String, text: &str, indent: usize) {
    out.push('|');
    if text.starts_with([' ', '\n']) {
        out.push('2');
    }
    if !text.ends_with('\n') {
        out.push('-');
    } else if text.ends_with("\n\n") || text == "\n" {
        out.push('+');
    }
    out.push('\n');
    for line in text.strip_suffix('\n').unwrap_or(text).split('\n') {
        if !line.is_empty() {
            out.push_str(&" ".repeat(indent));
            out.push_str(line);
        }
        out.push('\n');
    }
}

fn quoted(text: &str) -> String {
    let reads_back = matches!(yaml::plain(text), Node::String(_))
        && !is_base_60(text)
        && text != "<<"
        && !is_timestamp(text)
        && !is_special_float(text);
    if !reads_back || text.contains('\n') || text.contains(is_special) {
        return double_quoted(text);
    }
    if is_plain(text) { text.into() } else { format!("'{}'", text.replace('\'', "''")) }
}

fn is_special_float(text: &str) -> bool {
    let lower = text.trim_start_matches(['+', '-']);
    [".inf", ".Inf", ".INF", ".nan", ".NaN", ".NAN"].contains(&lower)
}

/// Old parsers read `1:30` as ninety.
fn is_base_60(text: &str) -> bool {
    let mut parts = text.split(':');
    let first = parts.next().unwrap_or_default().trim_start_matches(['+', '-']);
    let digits = |part: &str| {
        !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit() || b"_.".contains(&byte))
    };
    text.contains(':') && digits(first) && parts.all(digits)
}

fn is_timestamp(text: &str) -> bool {
    let bytes = text.as_bytes();
    let date = bytes.len() >= 10
        && bytes[..10].iter().enumerate().all(|(at, byte)| {
            if at == 4 || at == 7 { *byte == b'-' } else { byte.is_ascii_digit() }
        });
    date && (bytes.len() == 10 || text.parse::<jiff::Timestamp>().is_ok())
}

/// Whether no character would confuse a parser.
fn is_plain(text: &str) -> bool {
    let bytes = text.as_bytes();
    let space_after = |at: usize| bytes.get(at + 1).is_none_or(|byte| b" \t".contains(byte));
    if text.is_empty()
        || text.starts_with(' ')
        || text.ends_with(' ')
        || text.starts_with("---")
        || text.starts_with("...")
    {
        return false;
    }
    for (at, byte) in bytes.iter().enumerate() {
        let wrong = match byte {
            b'#' => at == 0 || b" \t".contains(&bytes[at - 1]),
            b',' | b'[' | b']' | b'{' | b'}' | b'&' | b'*' | b'!' | b'|' | b'>' | b'\'' | b'"'
            | b'%' | b'@' | b'`' => at == 0,
            b'-' | b'?' => at == 0 && space_after(at),
            b':' => space_after(at),
            b'\t' => true,
            _ => false,
        };
        if wrong {
            return false;
        }
    }
    true
}

fn double_quoted(text: &str) -> String {
    let mut out = String::from("\"");
    for char in text.chars() {
        match char {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\0' => out.push_str("\\0"),
            '\u{1b}' => out.push_str("\\e"),
            _ if is_special(char) => {
                let code = u32::from(char);
                let written = match code {
                    0..=0xff => write!(out, "\\x{code:02X}"),
                    0x100..=0xffff => write!(out, "\\u{code:04X}"),
                    _ => write!(out, "\\U{code:08X}"),
                };
                written.expect("writing to a String cannot fail");
            }
            _ => out.push(char),
        }
    }
    out.push('"');
    out
}

/// A part of a key. Keys are ordered by their parts: letters after other characters, numbers by value.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Part<'a> {
    Other(char),
    /// The count of its significant digits, those digits, and the count of all.
    Number(usize, &'a str, usize),
    Letter(char),
}

fn parts(mut key: &str) -> impl Iterator<Item = Part<'_>> {
    std::iter::from_fn(move || {
        let first = key.chars().next()?;
        let digits = key.bytes().take_while(u8::is_ascii_digit).count();
        let part;
        (part, key) = key.split_at(digits.max(first.len_utf8()));
        let significant = part.trim_start_matches('0');
        Some(match digits {
            0 if first.is_alphabetic() => Part::Letter(first),
            0 => Part::Other(first),
            _ => Part::Number(significant.len(), significant, digits),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_answer_looks_like_that_of_kubernetes() {
        let object = json!({"apiVersion": "v1", "data": {"k": "v", "lines": "a\nb\n", "cut": "a\nb"}, "kind": "ConfigMap", "metadata": {
            "creationTimestamp": "2026-01-01T00:00:00Z", "labels": {"app": "x", "tier": "1"},
            "managedFields": [{"apiVersion": "v1", "fieldsV1": {"f:data": {".": {}, "f:k": {}}}, "time": "2026-01-01T00:00:00Z"}], "finalizers": ["a/b", "c"], "empty": []}});
        assert_eq!(
            write(&object),
            "apiVersion: v1\ndata:\n  cut: |-\n    a\n    b\n  k: v\n  lines: |\n    a\n    b\nkind: ConfigMap\nmetadata:\n  creationTimestamp: \"2026-01-01T00:00:00Z\"\n  empty: []\n  finalizers:\n  - a/b\n  - c\n  labels:\n    app: x\n    tier: \"1\"\n  managedFields:\n  - apiVersion: v1\n    fieldsV1:\n      f:data:\n        .: {}\n        f:k: {}\n    time: \"2026-01-01T00:00:00Z\"\n"
        );
    }

    #[test]
    fn keys_have_one_order_whatever_their_digits() {
        let sorted = [
            "", "$", "~", "0", "00", "1", "1b", "2", "2b", "12", "110txt", "221", "a", "a2", "a10",
        ];
        for (at, one) in sorted.iter().enumerate() {
            for (other_at, other) in sorted.iter().enumerate() {
                assert_eq!(parts(one).cmp(parts(other)), at.cmp(&other_at), "{one} {other}");
            }
        }
    }

    #[test]
    fn the_line_breaks_of_older_parsers_are_escaped() {
        let written = write(&json!({"a": "\u{85}\u{2028}\n\u{2029}"}));
        assert_eq!(written, "a: \"\\x85\\u2028\\n\\u2029\"\n");
    }

    #[test]
    fn a_long_key_reads_back() {
        for key in ["k".repeat(2_000), "\u{8}".repeat(300), "\u{8}".repeat(SIMPLE_KEY_BYTES_MAX)] {
            for inner in [json!(1), json!("a\nb"), json!([1, 2]), json!({"a": 1, &key: {}})] {
                let value = json!({&key: inner, "list": [{&key: inner, "z": 1}]});
                let written = write(&value);
                let read: Value = yaml::parse(written.as_bytes()).unwrap().node.into();
                assert_eq!(read, value, "{written}");
            }
        }
    }

    #[test]
    fn what_is_written_reads_back() {
        for text in [
            "",
            " ",
            "a: b",
            "- a",
            "#x",
            "a #b",
            "y",
            "null",
            "1.5",
            "1:30",
            "'q'",
            "\"q\"",
            "a\tb",
            "é",
            "\u{1}",
            "a\n\nb\n\n",
            "\n",
            " lead\nx",
            "\np",
            "x \ny",
            "{a}",
            "[",
            "*a",
            "&a",
            "!t",
            "%",
            "@",
            "`",
            "a:",
            ":a",
            "?",
            "? a",
            "---",
            "true",
            "2026-01-01",
            "0x1F",
            "~",
            "<<",
            ".inf",
            "😀",
            "\u{7f}",
            "a\r\nb",
        ] {
            for value in [json!({ "k": text, text: [text, {"k": text}] }), json!(text)] {
                let written = write(&value);
                let read: Value = yaml::parse(written.as_bytes()).unwrap().node.into();
                assert_eq!(read, value, "{written}");
            }
        }
    }
}
