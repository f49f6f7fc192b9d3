//! Copies a few fields out of a JSON text, so that the rest need not be parsed.

use std::collections::BTreeMap;

use super::outline::{Json as _, Outline, Part};
use super::plain;

/// A longer path selects all of the value at this depth.
const DEPTH_MAX: usize = 8;

/// Selects fields by their paths.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fields {
    is_whole: bool,
    members: BTreeMap<String, Fields>,
}

impl Fields {
    /// Adds the value at a path of member names.
    pub fn insert<'a>(&mut self, path: impl IntoIterator<Item = &'a str>) {
        let path = path.into_iter().take(DEPTH_MAX);
        path.fold(self, |at, name| at.members.entry(name.to_owned()).or_default()).is_whole = true;
    }

    /// The selected fields, within the objects that lead to them. A value on the way that is no
    /// object is copied whole. `text` must be JSON that this server has written.
    pub fn excerpt(&self, text: &[u8]) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        self.write(&mut out, Outline::new(text)?.root());
        Some(out)
    }

    fn write(&self, out: &mut Vec<u8>, part: Part<'_>) {
        if self.is_whole || !part.is_object() {
            return part.write(out);
        }
        out.push(b'{');
        let start = out.len();
        for (name, value) in part.members() {
            let Some(below) = self.members.get(name.as_ref()) else { continue };
            if out.len() > start {
                out.push(b',');
            }
            plain::write_string(out, &name);
            out.push(b':');
            below.write(out, value);
        }
        out.push(b'}');
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn an_excerpt_has_the_selected_fields_and_their_parents() {
        let object = json!({"a": {"b": [1, {"c": 2}], "q\"": "x", "n": null}, "z": 3});
        for (paths, wanted) in [
            (&[][..], json!({})),
            (&[""], object.clone()),
            (&["z", "absent.x"], json!({"z": 3})),
            (&["a.absent"], json!({"a": {}})),
            (&["a.q\"", "a.n.x"], json!({"a": {"q\"": "x", "n": null}})),
            (&["a.b.c"], json!({"a": {"b": [1, {"c": 2}]}})),
            (&["a.b", "a"], json!({"a": object["a"]})),
        ] {
            let mut fields = Fields::default();
            for path in paths {
                fields.insert(path.split_terminator('.'));
            }
            let excerpt = fields.excerpt(object.to_string().as_bytes()).unwrap();
            assert_eq!(serde_json::from_slice::<Value>(&excerpt).unwrap(), wanted, "{paths:?}");
        }
    }
}
