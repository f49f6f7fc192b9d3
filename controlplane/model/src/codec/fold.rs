//! Leaves the large parts of an object as text while the rest is a tree.
//!
//! A folded part is a string that holds its JSON, which is cheap to copy, compare and encode. That
//! string is written out unchecked, so it must never come from a client.

use serde_json::Value;

use super::outline::{Json as _, Outline, Part};
use super::plain;

/// Which parts of a value stay text. For a list, it applies to each item.
#[derive(Clone, Copy, Debug)]
pub enum Fold {
    /// The whole value.
    Text,
    /// Parts of these members.
    Below(&'static [(&'static str, Fold)]),
}

impl Fold {
    /// No part.
    pub const NOTHING: Self = Self::Below(&[]);
    /// In `metadata`, each manager's set of fields.
    pub const FIELD_SETS: Self =
        Self::Below(&[("managedFields", Self::Below(&[("fieldsV1", Self::Text)]))]);

    /// What applies to a member.
    pub fn of(self, name: &str) -> Self {
        let Self::Below(members) = self else { return Self::NOTHING };
        members.iter().find(|(one, _)| *one == name).map_or(Self::NOTHING, |(_, fold)| *fold)
    }

    /// Reads JSON that this server has written.
    pub fn read(self, text: &[u8]) -> Option<Value> {
        Some(self.tree(Outline::new(text)?.root()))
    }

    fn tree(self, part: Part<'_>) -> Value {
        if matches!(self, Self::Text) {
            part.text().into()
        } else if part.is_object() {
            let members = part.members().map(|(name, value)| {
                let value = self.of(&name).tree(value);
                (name.into_owned(), value)
            });
            plain::map_of(members.collect::<Vec<_>>().into_iter()).into()
        } else if part.is_array() {
            part.elements().map(|item| self.tree(item)).collect()
        } else {
            part.string().map_or_else(|| part.scalar(), Value::from)
        }
    }

    /// Appends what [`plain::write`] makes of the unfolded value.
    pub fn write(self, out: &mut Vec<u8>, value: &Value) {
        match (self, value) {
            (Self::Text, Value::String(text)) => out.extend_from_slice(text.as_bytes()),
            (Self::Below([_, ..]), Value::Object(members)) if !members.is_empty() => {
                for (at, (name, value)) in members.iter().enumerate() {
                    out.push(if at == 0 { b'{' } else { b',' });
                    plain::write_string(out, name);
                    out.push(b':');
                    self.of(name).write(out, value);
                }
                out.push(b'}');
            }
            (Self::Below([_, ..]), Value::Array(items)) if !items.is_empty() => {
                for (at, item) in items.iter().enumerate() {
                    out.push(if at == 0 { b'[' } else { b',' });
                    self.write(out, item);
                }
                out.push(b']');
            }
            _ => plain::write(out, value),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::codec::testing::values;

    const FOLD: Fold = Fold::Below(&[("a", Fold::Text), ("b", Fold::Below(&[("a", Fold::Text)]))]);

    proptest! {
        #[test]
        fn a_folded_value_is_written_as_it_was_read(a in values(), b in values()) {
            let value = json!({"a": a, "b": [{"a": b, "c": a}, {}, [], b], "c": [1.5, u64::MAX]});
            let text = value.to_string();
            let folded = FOLD.read(text.as_bytes()).unwrap();
            prop_assert_eq!(&folded["b"][0], &json!({"a": b.to_string(), "c": a}));
            let mut written = Vec::new();
            FOLD.write(&mut written, &folded);
            prop_assert_eq!(&written, text.as_bytes());
            prop_assert_eq!(Fold::NOTHING.read(text.as_bytes()), Some(value));
        }

        #[test]
        fn malformed_text_causes_no_panic(text in r#"[\[\]{}"\\:, 1ané\n]{0,30}"#) {
            let _ = FOLD.read(text.as_bytes());
        }
    }
}
