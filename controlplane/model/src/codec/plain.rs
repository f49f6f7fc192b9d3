//! The fast path for reading and writing JSON.
//!
//! Nearly all input is well-formed and has only integers. The rest falls back to [`super::json`],
//! which produces the errors.

use serde_json::{Map, Value};

use super::json::NESTING_MAX;

/// Up to this many fields are inserted one by one; more are cheaper together.
const INSERTED_MAX: usize = 3;

/// The value of a text; `None` if the text is malformed, too deep, or has a duplicate field, a number
/// that is not a 64-bit integer, or an escaped surrogate.
pub fn read(text: &[u8]) -> Option<Value> {
    let text = std::str::from_utf8(text).ok()?;
    let mut reader = Reader { text, at: 0, fields: Vec::with_capacity(64) };
    let value = reader.value(NESTING_MAX)?;
    reader.token().is_none().then_some(value)
}

struct Reader<'a> {
    text: &'a str,
    at: usize,
    /// A stack of the fields read so far, shared by all open objects.
    fields: Vec<(String, Value)>,
}

impl Reader<'_> {
    fn next(&mut self) -> Option<u8> {
        let byte = *self.text.as_bytes().get(self.at)?;
        self.at += 1;
        Some(byte)
    }

    /// The next byte that is not whitespace.
    fn token(&mut self) -> Option<u8> {
        loop {
            let byte = self.next()?;
            if !matches!(byte, b' ' | b'\t' | b'\r' | b'\n') {
                return Some(byte);
            }
        }
    }

    fn value(&mut self, depth: usize) -> Option<Value> {
        let first = self.token()?;
        self.value_from(first, depth)
    }

    fn value_from(&mut self, first: u8, depth: usize) -> Option<Value> {
        match first {
            b'"' => self.string().map(Value::String),
            b'{' => self.object(depth.checked_sub(1)?).map(Value::Object),
            b'[' => self.array(depth.checked_sub(1)?).map(Value::Array),
            b't' => self.word("rue", true.into()),
            b'f' => self.word("alse", false.into()),
            b'n' => self.word("ull", Value::Null),
            // The caller expects a delimiter next, and so rejects a fraction.
            b'0' => Some(0.into()),
            b'-' | b'1'..=b'9' => {
                let start = self.at - 1;
                self.at += self.text[self.at..].bytes().take_while(u8::is_ascii_digit).count();
                let digits = Some(&self.text[start..self.at]).filter(|it| !it.starts_with("-0"))?;
                digits.parse::<i64>().ok().map(Value::from)
            }
            _ => None,
        }
    }

    fn word(&mut self, rest: &str, value: Value) -> Option<Value> {
        let is_there = self.text[self.at..].starts_with(rest);
        self.at += rest.len();
        is_there.then_some(value)
    }

    fn object(&mut self, depth: usize) -> Option<Map<String, Value>> {
        let start = self.fields.len();
        match self.token()? {
            b'}' => return Some(Map::new()),
            b'"' => {}
            _ => return None,
        }
        loop {
            let name = self.string()?;
            self.token().filter(|byte| *byte == b':')?;
            let value = self.value(depth)?;
            self.fields.push((name, value));
            match self.token()? {
                b',' => self.token().filter(|byte| *byte == b'"')?,
                b'}' => break,
                _ => return None,
            };
        }
        let fields = self.fields.drain(start..);
        let count = fields.len();
        let object = map_of(fields);
        (object.len() == count).then_some(object)
    }

    fn array(&mut self, depth: usize) -> Option<Vec<Value>> {
        let (mut items, mut first) = (Vec::new(), self.token()?);
        if first == b']' {
            return Some(items);
        }
        loop {
            items.push(self.value_from(first, depth)?);
            match self.token()? {
                b',' => first = self.token()?,
                b']' => return Some(items),
                _ => return None,
            }
        }
    }

    /// The rest of a string whose opening quote is read.
    fn string(&mut self) -> Option<String> {
        let mut out = self.literal()?.to_owned();
        loop {
            match self.next()? {
                b'"' => return Some(out),
                b'\\' => {
                    out.reserve(32);
                    out.push(self.escape()?);
                }
                _ => return None,
            }
            out.push_str(self.literal()?);
        }
    }

    fn literal(&mut self) -> Option<&str> {
        let start = self.at;
        self.at += literal_bytes(self.text.as_bytes().get(start..)?);
        self.text.get(start..self.at)
    }

    fn escape(&mut self) -> Option<char> {
        match self.next()? {
            b'u' => {
                let digit = |code, _| Some(code * 16 + char::from(self.next()?).to_digit(16)?);
                char::from_u32((0..4).try_fold(0, digit)?)
            }
            byte => escaped_by(byte),
        }
    }
}

/// The character that a single-byte escape denotes.
pub(super) fn escaped_by(byte: u8) -> Option<char> {
    Some(match byte {
        b'"' | b'\\' | b'/' => byte.into(),
        b'b' => '\u{8}',
        b'f' => '\u{c}',
        b'n' => '\n',
        b'r' => '\r',
        b't' => '\t',
        _ => return None,
    })
}

/// Builds a map. Of duplicate names, the last wins.
pub(crate) fn map_of(fields: impl ExactSizeIterator<Item = (String, Value)>) -> Map<String, Value> {
    if fields.len() > INSERTED_MAX {
        return fields.collect();
    }
    let mut object = Map::new();
    object.extend(fields);
    object
}

/// The number of bytes before the first quote, backslash or control character.
#[inline]
pub(super) fn literal_bytes(bytes: &[u8]) -> usize {
    const ONES: u64 = u64::MAX / 255;
    // The high bit of the first byte below `limit` is set, and of none before it.
    let below = |word: u64, limit: u64| word.wrapping_sub(ONES * limit) & !word & (ONES << 7);
    let (words, rest) = bytes.as_chunks::<8>();
    for (at, word) in words.iter().enumerate() {
        let word = u64::from_le_bytes(*word);
        let equal = |byte: u8| below(word ^ (ONES * u64::from(byte)), 1);
        let found = below(word, 0x20) | equal(b'"') | equal(b'\\');
        if found != 0 {
            return at * 8 + found.trailing_zeros() as usize / 8;
        }
    }
    let is_literal = |byte: &&u8| !matches!(**byte, ..0x20 | b'"' | b'\\');
    words.len() * 8 + rest.iter().take_while(is_literal).count()
}

/// Appends the bytes that `serde_json` would write.
pub fn write(out: &mut Vec<u8>, value: &Value) {
    match value {
        Value::String(text) => write_string(out, text),
        Value::Object(fields) => {
            let mut before = b'{';
            for (name, value) in fields {
                out.push(std::mem::replace(&mut before, b','));
                write_string(out, name);
                out.push(b':');
                write(out, value);
            }
            if fields.is_empty() {
                out.push(before);
            }
            out.push(b'}');
        }
        Value::Array(items) => {
            out.push(b'[');
            for (at, item) in items.iter().enumerate() {
                if at > 0 {
                    out.push(b',');
                }
                write(out, item);
            }
            out.push(b']');
        }
        scalar => serde_json::to_writer(out, scalar).expect("writing to a Vec does not fail"),
    }
}

/// Appends a string with its quotes.
pub fn write_string(out: &mut Vec<u8>, text: &str) {
    let (start, mut rest) = (out.len(), text.as_bytes());
    out.push(b'"');
    loop {
        let (literal, special) = rest.split_at(literal_bytes(rest));
        out.extend_from_slice(literal);
        match special {
            [] => return out.push(b'"'),
            [byte @ (b'"' | b'\\'), after @ ..] => {
                out.extend_from_slice(&[b'\\', *byte]);
                rest = after;
            }
            _ => break,
        }
    }
    out.truncate(start);
    serde_json::to_writer(out, text).expect("writing to a Vec does not fail");
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::codec::testing::values;
    use crate::codec::{json, untyped};

    fn is_read_as_by_the_full_parser(text: &[u8]) -> bool {
        read(text).is_none_or(|value| {
            json::parse(text)
                .map(untyped)
                .is_ok_and(|it| it.object == value && it.strict.is_empty())
        })
    }

    #[test]
    fn what_needs_a_report_or_a_float_is_not_read() {
        let deep = |depth| format!("{}{}", "[".repeat(depth), "]".repeat(depth));
        assert!(read(deep(NESTING_MAX).as_bytes()).is_some());
        for text in [
            &deep(NESTING_MAX + 1),
            r#"{"a":1,"a":1}"#,
            r#"{"a":1,"b":1,"c":1,"d":1,"a":2}"#,
            r#"{"a":1,}"#,
            r#""\ud83d\ude00""#,
            "[1,]",
            "[1.0]",
            "1e3",
            "01",
            "-0",
            "-",
            "9223372036854775808",
            "tru",
            "1 1",
            "",
        ] {
            assert_eq!(read(text.as_bytes()), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn values_are_written_and_read_as_by_serde_json(value in values()) {
            let mut text = Vec::new();
            write(&mut text, &value);
            prop_assert_eq!(&text, &serde_json::to_vec(&value).unwrap());
            prop_assert_eq!(read(&text), Some(value.clone()));
            prop_assert_eq!(read(&serde_json::to_vec_pretty(&value).unwrap()), Some(value));
        }

        #[test]
        fn damaged_text_is_refused_or_read_right(value in values(), at: usize) {
            let mut text = serde_json::to_vec(&value).unwrap();
            let at = at % text.len();
            prop_assert!(is_read_as_by_the_full_parser(&text[..at]));
            for byte in *b"\"\\{}[],:-0.eutn \x00\xc3" {
                text[at] = byte;
                prop_assert!(is_read_as_by_the_full_parser(&text));
            }
        }
    }
}
