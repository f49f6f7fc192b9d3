//! An index of the values in a JSON text, by which they are read without building a tree.
//!
//! The text is not validated, so it must be this server's own. A malformed one gives arbitrary
//! values, but no panic.

use std::borrow::Cow;

use serde_json::Value;

use super::plain;

/// A JSON value, in a tree or in a text.
pub(crate) trait Json<'a>: Copy {
    fn is_null(self) -> bool;
    fn is_object(self) -> bool;
    fn is_array(self) -> bool;
    /// A member of an object. `name` must need no escapes.
    fn member(self, name: &str) -> Option<Self>;
    /// The members of an object; none of another value.
    fn members(self) -> impl Iterator<Item = (Cow<'a, str>, Self)>;
    /// The items of an array; none of another value.
    fn elements(self) -> impl Iterator<Item = Self>;
    fn string(self) -> Option<Cow<'a, str>>;
    /// A number or a boolean; null for another value.
    fn scalar(self) -> Value;
    /// Appends the value's text.
    fn write(self, out: &mut Vec<u8>);
}

impl<'a> Json<'a> for &'a Value {
    fn is_null(self) -> bool {
        matches!(self, Value::Null)
    }

    fn is_object(self) -> bool {
        matches!(self, Value::Object(_))
    }

    fn is_array(self) -> bool {
        matches!(self, Value::Array(_))
    }

    fn member(self, name: &str) -> Option<Self> {
        self.get(name)
    }

    fn members(self) -> impl Iterator<Item = (Cow<'a, str>, Self)> {
        self.as_object().into_iter().flatten().map(|(name, value)| (Cow::from(name), value))
    }

    fn elements(self) -> impl Iterator<Item = Self> {
        self.as_array().into_iter().flatten()
    }

    fn string(self) -> Option<Cow<'a, str>> {
        self.as_str().map(Cow::Borrowed)
    }

    fn scalar(self) -> Value {
        if self.is_number() || self.is_boolean() { self.clone() } else { Value::Null }
    }

    fn write(self, out: &mut Vec<u8>) {
        plain::write(out, self);
    }
}

/// A text, and where its names and values are.
pub(crate) struct Outline<'a> {
    text: &'a str,
    /// In the order in which they begin.
    spans: Vec<Span>,
}

struct Span {
    start: u32,
    end: u32,
    /// The index of the first span that is not within this one.
    next: u32,
    /// The first byte.
    opener: u8,
    has_escapes: bool,
}

/// One value of an [`Outline`].
#[derive(Clone, Copy)]
pub(crate) struct Part<'a> {
    outline: &'a Outline<'a>,
    span: &'a Span,
    index: usize,
}

impl<'a> Outline<'a> {
    /// `None` if the text is empty, or a string or a bracket is not closed.
    pub(crate) fn new(bytes: &'a [u8]) -> Option<Self> {
        let text = std::str::from_utf8(bytes).ok().filter(|it| u32::try_from(it.len()).is_ok())?;
        let mut spans: Vec<Span> = Vec::with_capacity(bytes.len() / 8);
        let (mut open, mut at) = (Vec::with_capacity(16), 0);
        while let Some(&opener) = bytes.get(at) {
            let (start, mut has_escapes) = (at as u32, false);
            at += 1;
            match opener {
                b',' | b':' | ..=b' ' => continue,
                b'{' | b'[' => open.push(spans.len()),
                b'}' | b']' => {
                    let next = spans.len() as u32;
                    let span: &mut Span = &mut spans[open.pop()?];
                    (span.end, span.next) = (at as u32, next);
                    continue;
                }
                b'"' => loop {
                    at += plain::literal_bytes(bytes.get(at..)?) + 1;
                    if *bytes.get(at - 1)? == b'"' {
                        break;
                    }
                    (at, has_escapes) = (at + 1, true);
                },
                _ => {
                    let is_within = |byte: &&u8| !matches!(**byte, b',' | b'}' | b']' | ..=b' ');
                    at += bytes[at..].iter().take_while(is_within).count();
                }
            }
            let next = spans.len() as u32 + 1;
            spans.push(Span { start, end: at as u32, next, opener, has_escapes });
        }
        (open.is_empty() && !spans.is_empty()).then_some(Self { text, spans })
    }

    pub(crate) fn root(&self) -> Part<'_> {
        Part { outline: self, span: &self.spans[0], index: 0 }
    }
}

impl<'a> Part<'a> {
    /// The value's text.
    pub(crate) fn text(self) -> &'a str {
        &self.outline.text[self.span.start as usize..self.span.end as usize]
    }

    /// The names and values directly within this one, if it begins with `opener`.
    fn within(self, opener: u8) -> impl Iterator<Item = Self> {
        let end = if self.span.opener == opener { self.span.next as usize } else { 0 };
        let (outline, mut next) = (self.outline, self.index + 1);
        let spans = &outline.spans[..end];
        std::iter::from_fn(move || {
            let span = spans.get(next)?;
            let index = std::mem::replace(&mut next, span.next as usize);
            Some(Self { outline, span, index })
        })
    }

    fn pairs(self) -> impl Iterator<Item = (Self, Self)> {
        let mut within = self.within(b'{');
        std::iter::from_fn(move || Some((within.next()?, within.next()?)))
    }
}

impl<'a> Json<'a> for Part<'a> {
    fn is_null(self) -> bool {
        self.span.opener == b'n'
    }

    fn is_object(self) -> bool {
        self.span.opener == b'{'
    }

    fn is_array(self) -> bool {
        self.span.opener == b'['
    }

    fn member(self, name: &str) -> Option<Self> {
        let (bytes, length) = (self.outline.text.as_bytes(), name.len() + 2);
        let is_it = |key: &Span| {
            let (start, end) = (key.start as usize, key.end as usize);
            end - start == length && bytes[start + 1..end - 1] == *name.as_bytes()
        };
        self.pairs().find(|(key, _)| is_it(key.span)).map(|(_, value)| value)
    }

    fn members(self) -> impl Iterator<Item = (Cow<'a, str>, Self)> {
        self.pairs().map(|(name, value)| (name.string().unwrap_or_default(), value))
    }

    fn elements(self) -> impl Iterator<Item = Self> {
        self.within(b'[')
    }

    fn string(self) -> Option<Cow<'a, str>> {
        let text = self.text();
        match (self.span.opener, self.span.has_escapes) {
            (b'"', false) => Some(Cow::Borrowed(&text[1..text.len() - 1])),
            (b'"', true) => serde_json::from_str::<String>(text).ok().map(Cow::Owned),
            _ => None,
        }
    }

    fn scalar(self) -> Value {
        match self.span.opener {
            b't' | b'f' | b'-' | b'0'..=b'9' => self.text().parse().unwrap_or_default(),
            _ => Value::Null,
        }
    }

    fn write(self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.text().as_bytes());
    }
}
