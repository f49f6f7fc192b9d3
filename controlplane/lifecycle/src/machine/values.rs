//! Settings by name, in the format that machines exchange.
//!
//! An argument's value is the list of its occurrences. One that names a file is a [`File`], and
//! files are compared by content.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A missing or null value means the default.
pub type Values = BTreeMap<String, Value>;

/// Stands for a machine's data directory at the start of a path.
const DATA: &str = "$KIJABI_DATA";
const DIGEST_CHARS: usize = 12;

#[derive(Debug, Serialize, Deserialize)]
pub struct File {
    /// Empty if each machine is to use a copy.
    pub path: String,
    digest: String,
    /// `None` if it cannot be copied, so that each machine needs it at `path`.
    pub text: Option<String>,
}

impl File {
    pub fn new(path: String, text: String) -> Self {
        Self { path, digest: digest(text.trim_end()), text: Some(text) }
    }

    pub fn of(value: &Value) -> Option<Self> {
        Self::deserialize(value).ok().filter(|_| value.is_object())
    }
}

fn digest(text: &str) -> String {
    let sum = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    STANDARD.encode(sum)[..DIGEST_CHARS].to_owned()
}

/// Replaces the `data` prefix of a path with a placeholder.
pub(crate) fn portable(value: &str, data: &Path) -> String {
    let below = Path::new(value).strip_prefix(data).ok().filter(|_| data.is_absolute());
    below.map_or_else(|| value.to_owned(), |it| format!("{DATA}/{}", it.display()))
}

/// The reverse of `portable`.
pub fn local(value: &str, data: &Path) -> PathBuf {
    Path::new(value).strip_prefix(DATA).map_or_else(|_| value.into(), |it| data.join(it))
}

pub fn get<'a>(values: &'a Values, name: &str) -> &'a Value {
    values.get(name).unwrap_or(&Value::Null)
}

pub fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Formats a value on one line, with files and S3 credentials replaced by digests.
pub fn show(value: &Value) -> String {
    if let Some(file) = File::of(value) {
        return format!("file {}", file.digest);
    }
    let field = |(key, value): (&String, &Value)| match key.as_str() {
        "s3" => format!("s3={}", digest(&show(value))),
        _ => format!("{key}={}", show(value)),
    };
    match value {
        Value::Null => "(not set)".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(all) => all.iter().map(show).collect::<Vec<_>>().join(","),
        Value::Object(all) => {
            BTreeMap::from_iter(all).into_iter().map(field).collect::<Vec<_>>().join(",")
        }
        other => other.to_string(),
    }
}

/// The redacted settings, for display and comparison only.
pub fn shown(values: &Values) -> Values {
    values.iter().map(|(name, value)| (name.clone(), show(value).into())).collect()
}

/// Whether an argument names files, all of which could be read.
pub fn has_files(value: &Value) -> bool {
    !items(value).is_empty() && items(value).iter().all(Value::is_object)
}

pub fn has(values: &Values, name: &str, value: &Value) -> bool {
    show(get(values, name)) == show(value)
}

/// Whether a file of the user's is to be read from another path, so that the old one may go.
pub(crate) fn has_moved(old: &Value, new: &Value) -> bool {
    let copies = format!("{DATA}/{}/", super::layout::INHERITED_DIR);
    let path = |item| {
        File::of(item).map(|it| it.path).filter(|it| !it.is_empty() && !it.starts_with(&copies))
    };
    items(old)
        .iter()
        .zip(items(new))
        .any(|(a, b)| path(a).zip(path(b)).is_some_and(|(a, b)| a != b))
}

/// Names and values of a component's arguments, which a person may have written as two words.
pub fn arguments<'a>(words: impl IntoIterator<Item = &'a str>) -> Vec<(String, String)> {
    let (mut words, mut all) = (words.into_iter().peekable(), Vec::new());
    while let Some(word) = words.next() {
        let (name, value) = word
            .split_once('=')
            .unwrap_or_else(|| (word, words.next_if(|it| !it.starts_with("--")).unwrap_or("true")));
        all.push((name.trim_start_matches('-').replace('_', "-"), value.to_owned()));
    }
    all
}
