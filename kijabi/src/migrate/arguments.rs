//! The parsed command-line flags of a kubeadm or k3s component.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, bail};
use serde_json::Value;

/// Precedes the name of a flag that an installer passes on to the API server.
pub(super) const API_SERVER: &str = "kube-apiserver-arg:";

/// Flags by name, without dashes; each with all its values.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Arguments(BTreeMap<String, Vec<String>>);

pub(super) fn is_unset(value: &Value) -> bool {
    value.is_null()
        || value == 0
        || matches!(value.as_str(), Some("" | "0" | "0s"))
        || value.as_object().is_some_and(serde_json::Map::is_empty)
}

impl Arguments {
    /// Reads words such as `--name=value`, `--name value` and `--name`.
    pub(super) fn parse<'a>(words: impl IntoIterator<Item = &'a str>) -> Self {
        let mut found = Self::default();
        let mut words = words.into_iter().peekable();
        while let Some(word) = words.next() {
            let Some(flag) = word.strip_prefix("--") else { continue };
            let (name, value) = match flag.split_once('=') {
                Some((name, value)) => (name, value),
                None => (flag, words.next_if(|next| !next.starts_with("--")).unwrap_or("true")),
            };
            found.add(name, value);
        }
        found
    }

    /// The flags of a static pod's first container.
    pub(super) fn of_manifest(path: &Path) -> anyhow::Result<Self> {
        let text = kijabi_common::config_text::read(path)
            .with_context(|| format!("cannot read {}", path.display()))?;
        let pod: Value =
            serde_saphyr::from_str(&text).with_context(|| format!("in {}", path.display()))?;
        let container = &pod["spec"]["containers"][0];
        let words = ["command", "args"].iter().filter_map(|part| container[part].as_array());
        let words: Vec<&str> = words.flatten().filter_map(Value::as_str).collect();
        if words.is_empty() {
            bail!("{} starts nothing", path.display());
        }
        Ok(Self::parse(words))
    }

    pub(super) fn add(&mut self, name: &str, value: &str) {
        self.0.entry(name.to_owned()).or_default().push(value.to_owned());
    }

    /// Adds the flags of a component, each name after `prefix`.
    pub(super) fn add_all(&mut self, prefix: &str, flags: &Self, is_wanted: impl Fn(&str) -> bool) {
        for (name, values) in flags.0.iter().filter(|it| is_wanted(it.0)) {
            self.0.entry(format!("{prefix}{name}")).or_default().extend(values.iter().cloned());
        }
    }

    /// Adds a configuration's fields as `KIND:a.b`, skipping the values that Go writes for unset ones.
    pub(super) fn add_fields(&mut self, name: &str, value: &Value) {
        match value {
            Value::Object(fields) => {
                let joint = if name.contains(':') { '.' } else { ':' };
                for (field, value) in
                    fields.iter().filter(|it| it.0 != "apiVersion" && it.0 != "kind")
                {
                    self.add_fields(&format!("{name}{joint}{field}"), value);
                }
            }
            Value::Array(all) => {
                for it in all {
                    self.add(name, &it.as_str().map_or_else(|| it.to_string(), str::to_owned));
                }
            }
            _ if is_unset(value) => {}
            Value::String(text) => self.add(name, text),
            _ => self.add(name, &value.to_string()),
        }
    }

    /// The flag's last value, which takes effect.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.last().map(String::as_str)
    }

    /// All values of a flag, with comma-separated lists split.
    pub(super) fn all(&self, name: &str) -> Vec<String> {
        let parts = self.values(name).iter().flat_map(|value| value.split(',')).map(str::trim);
        parts.filter(|part| !part.is_empty()).map(str::to_owned).collect()
    }

    /// The value of each occurrence of a flag.
    pub(super) fn values(&self, name: &str) -> &[String] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    pub(super) fn remove(&mut self, name: &str) -> Vec<String> {
        self.0.remove(name).unwrap_or_default()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }
}
