//! JSON text to a protobuf message, without the tree in between.
//!
//! It knows only the shapes that most of an object consists of. It reads the others as values and
//! leaves them to [`super::encode`], whose bytes it has to produce.

use std::ops::Range;

use serde_json::{Map, Value};

use super::super::plain::Reader;
use super::{encode, wire};
use crate::codec::json::NESTING_MAX;
use crate::codec::protobuf::decode::is_wrapped;
use crate::schema::{Element, Shape, Type};

/// `None` for a text that [`Reader`] does not read, or with an escape in a name.
pub(super) fn message(text: &str, target: &'static Type) -> Option<Vec<u8>> {
    let (reader, out) = (Reader::new(text), Vec::with_capacity(text.len()));
    let mut transcoder = Transcoder { reader, out, fields: Vec::new(), unsorted: Vec::new() };
    transcoder.message(target)?;
    Some(transcoder.out)
}

struct Transcoder<'a> {
    reader: Reader<'a>,
    out: Vec<u8>,
    /// The fields of all open messages, by their numbers and where they are in `out`.
    fields: Vec<(u32, Range<usize>)>,
    unsorted: Vec<u8>,
}

impl<'a> Transcoder<'a> {
    fn message(&mut self, target: &'static Type) -> Option<()> {
        let (start, first, mut others) = (self.out.len(), self.fields.len(), Map::new());
        self.members(|this, name| {
            if let Some(field) = target.own.iter().find(|it| it.name == name && it.number != 0) {
                let from = this.out.len();
                this.field(field.number, &field.element)?;
                this.fields.push((field.number, from..this.out.len()));
            } else {
                others.insert(name.to_owned(), this.reader.value(NESTING_MAX)?);
            }
            Some(())
        })?;
        let fields = &mut self.fields[first..];
        if !fields.is_sorted_by_key(|(number, _)| *number) {
            fields.sort_unstable_by_key(|(number, _)| *number);
            self.unsorted.clear();
            self.unsorted.extend_from_slice(&self.out[start..]);
            self.out.truncate(start);
            for (_, at) in fields {
                self.out.extend_from_slice(&self.unsorted[at.start - start..at.end - start]);
            }
        }
        self.fields.truncate(first);
        encode::put_inlines(&mut self.out, &Value::Object(others), target);
        Some(())
    }

    fn field(&mut self, number: u32, element: &Element) -> Option<()> {
        match (element.shape, self.reader.peek()?) {
            (_, b'n') => self.reader.value(0).map(drop),
            (Shape::List(item), b'[') if !is_wrapped(element) => {
                self.each(*b"[]", |this| this.one(number, item))
            }
            (Shape::Map(item), b'{') => self.members(|this, key| {
                this.nested(number, |this| {
                    wire::put_bytes(&mut this.out, 1, key.as_bytes());
                    this.one(2, item)
                })
            }),
            _ => self.one(number, element),
        }
    }

    fn one(&mut self, number: u32, element: &Element) -> Option<()> {
        match (element.shape, self.reader.peek()?) {
            (Shape::Struct(target), b'{') => self.nested(number, |this| this.message(target.get())),
            (Shape::FieldsV1, b'{') => self.nested(number, |this| {
                wire::put_bytes(&mut this.out, 1, this.reader.object_text()?.as_bytes());
                Some(())
            }),
            (shape, _) => {
                let is_string = matches!(shape, Shape::String);
                if let Some(text) = is_string.then(|| self.reader.unescaped()).flatten() {
                    wire::put_bytes(&mut self.out, number, text.as_bytes());
                } else {
                    encode::put(&mut self.out, number, &self.reader.value(NESTING_MAX)?, element);
                }
                Some(())
            }
        }
    }

    /// Puts the head of a field before what `write` writes.
    fn nested(&mut self, number: u32, write: impl FnOnce(&mut Self) -> Option<()>) -> Option<()> {
        let start = self.out.len();
        write(self)?;
        let end = self.out.len();
        wire::put_length(&mut self.out, number, end - start);
        let head = self.out.len() - end;
        self.out[start..].rotate_right(head);
        Some(())
    }

    fn members(&mut self, mut value: impl FnMut(&mut Self, &'a str) -> Option<()>) -> Option<()> {
        self.each(*b"{}", |this| {
            let name = this.reader.unescaped()?;
            this.reader.take(b':').then(|| value(this, name))?
        })
    }

    fn each(
        &mut self,
        [open, close]: [u8; 2],
        mut item: impl FnMut(&mut Self) -> Option<()>,
    ) -> Option<()> {
        self.reader.take(open).then_some(())?;
        while !self.reader.take(close) {
            item(self)?;
            self.reader.take(b',');
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::schema;

    /// A value of this shape. `turn` picks what is left out, null, of a wrong type or escaped.
    fn sample(element: &Element, depth: usize, turn: &mut usize) -> Value {
        *turn += 1;
        match (element.shape, *turn % 23) {
            (_, 0) => Value::Null,
            (_, 7) => json!([-5]),
            (Shape::List(item), _) => (0..*turn % 3).map(|_| sample(item, depth, turn)).collect(),
            (Shape::Map(item), _) => {
                (0..*turn % 3).map(|at| (format!("k{at}"), sample(item, depth, turn))).collect()
            }
            (Shape::Struct(target), _) => object(target.get(), depth, turn),
            (Shape::Int32 | Shape::Int64 | Shape::Double, _) => (*turn).into(),
            (Shape::Bool, at) => (at % 2 == 0).into(),
            (Shape::Time | Shape::MicroTime, _) => "2026-01-02T03:04:05Z".into(),
            (Shape::FieldsV1 | Shape::Raw, _) => json!({"f:a": {"k:{\"b\":\"}\\\"}": {}}, "g": {}}),
            (_, 3) => "a \"line\"\n".into(),
            _ => "é".repeat(*turn % 90).into(),
        }
    }

    fn object(target: &Type, depth: usize, turn: &mut usize) -> Value {
        let fields = target.fields.iter().filter(|_| depth > 0);
        fields.map(|it| (it.name, sample(&it.element, depth - 1, turn))).collect()
    }

    #[test]
    fn every_type_has_the_bytes_of_the_encoder_of_values() {
        let mut turn = 0;
        for target in schema::types().iter().flat_map(|it| [it; 3]) {
            let mut value = object(target, 3, &mut turn);
            value["unknown"] = json!({"a": 1});
            let (text, wanted) = (value.to_string(), encode::message(&value, target));
            assert!(message(&text, target) == Some(wanted), "{}: {text}", target.name);
        }
    }

    #[test]
    fn what_the_reader_leaves_to_others_is_not_transcoded() {
        let target = schema::type_named("io.k8s.api.core.v1.ConfigMap").unwrap();
        for text in [r#"{"data":{"a\"":""}}"#, r#"{"immutable":1.5}"#, r#"{"data":{"a":""#, ""] {
            assert_eq!(message(text, target), None, "{text}");
        }
    }
}
