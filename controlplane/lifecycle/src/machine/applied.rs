//! Tracks which version of the cluster's settings a machine has applied, and what it started with.
//!
//! Each setting carries the version that last set it. A machine applies only versions that are new
//! to it, so a local override lasts until that setting is changed for the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::table::{self, Form};
use super::values::{self, File, Values};

pub(crate) const FILE: &str = "settings.applied";

/// The settings of a cluster. Ids and versions are random, so that none recurs after a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Document {
    pub id: i64,
    pub version: i64,
    pub values: Values,
    /// The version that last set or unset each setting; absent for initial values.
    pub versions: BTreeMap<String, i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Applied {
    /// Without the files' contents.
    pub document: Option<Document>,
    /// The local values that the last version replaced, for a rollback.
    replaced: Document,
    /// With the files' contents, which makes it their cache.
    pub started_with: Option<Values>,
    /// The version that failed here (`None` for a local change), and why.
    pub failure: Option<(Option<i64>, String)>,
    /// The machine's backup schedule when it was last merged with the cluster's.
    pub schedule: Option<String>,
}

impl Document {
    pub fn new(mut values: Values) -> Self {
        values.retain(|name, _| table::is_of_cluster(name));
        Self { id: kijabi_common::rng::positive_i64(), values, ..Self::default() }
    }

    pub fn changed(mut self, edits: &Values) -> Self {
        self.version = kijabi_common::rng::positive_i64();
        self.versions.extend(edits.keys().map(|name| (name.clone(), self.version)));
        self.values.extend(edits.clone());
        self.values.retain(|_, value| !value.is_null());
        self
    }
}

impl Applied {
    pub fn at(document: Option<Document>, schedule: Option<String>) -> Self {
        Self { document, schedule, ..Self::default() }
    }

    /// A machine that has lost the file keeps its settings, as one of an earlier release does.
    pub fn load(data: &Path) -> Self {
        let text = std::fs::read(data.join(FILE)).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    pub fn save(&self, data: &Path) -> anyhow::Result<()> {
        if Self::load(data) != *self {
            kijabi_pki::write_private(&data.join(FILE), &serde_json::to_vec(self)?)?;
        }
        Ok(())
    }

    /// Marks the document as applied. Differing local values become overrides.
    pub fn adopt(&mut self, document: &Document) {
        self.document =
            Some(Document { values: values::shown(&document.values), ..document.clone() });
        (self.replaced, self.failure) = (Document::default(), None);
    }

    /// Gives `document` this machine's value of a setting, so that applying it leaves that alone.
    pub fn keep_own(&self, name: &str, own: &Values, document: &mut Document) {
        let version = self.document.as_ref().and_then(|it| it.versions.get(name));
        document.values.remove(name);
        document.values.extend(own.get(name).map(|it| (name.to_owned(), it.clone())));
        document.versions.remove(name);
        document.versions.extend(version.map(|it| (name.to_owned(), *it)));
    }

    /// Advances to `wanted`, and returns the edits needed on a machine with `saved`.
    pub fn merge(&mut self, wanted: &Document, saved: &Values) -> Values {
        let (old, own) = (self.document.take().unwrap_or_default(), self.working(saved));
        let (mut edits, mut replaced) = (Values::new(), Values::new());
        for name in old.versions.keys().chain(wanted.versions.keys()).collect::<BTreeSet<_>>() {
            let version = wanted.versions.get(name);
            if version != old.versions.get(name) {
                let before = self
                    .replaced
                    .values
                    .get(name)
                    .filter(|_| self.replaced.versions.get(name) == version);
                edits.insert(
                    name.clone(),
                    before.unwrap_or(values::get(&wanted.values, name)).clone(),
                );
                replaced.insert(name.clone(), values::get(&own, name).clone());
            }
        }
        self.adopt(wanted);
        self.replaced = Document { values: replaced, ..old };
        self.unmet(&edits, saved)
    }

    /// The edits that are not yet saved, or not yet in effect.
    pub fn unmet(&self, edits: &Values, saved: &Values) -> Values {
        let both = [saved, self.started_with.as_ref().unwrap_or(saved)];
        let mut edits = edits.clone();
        edits.retain(|name, value| {
            !both.iter().all(|it| values::has(it, name, value))
                || values::has_moved(values::get(saved, name), value)
        });
        edits
    }

    /// `saved` with the arguments as they were at the start: their files may have been edited since.
    pub fn working(&self, saved: &Values) -> Values {
        let is_argument = |name: &str| {
            table::find(name).is_ok_and(|it| it.form == Form::Arguments && it.fixed.is_none())
        };
        let started = self.started_with.as_ref().unwrap_or(saved).clone().into_iter();
        let others = saved.clone().into_iter().filter(|it| !is_argument(&it.0));
        others.chain(started.filter(|it| is_argument(&it.0))).collect()
    }

    /// The API server's arguments as of the last start, where `saved` names the same files but those
    /// have been edited or deleted.
    pub fn cached(&self, saved: &Values) -> Values {
        let path = |item: &Value| File::of(item).map_or_else(|| values::show(item), |it| it.path);
        let is_copied = |item: &Value| File::of(item).is_some_and(|it| it.text.is_some());
        let mut cached = self.started_with.clone().unwrap_or_default();
        if saved.contains_key(table::ENCRYPTION_RELOAD) {
            // Its keys may have been rotated since, without a start.
            cached.remove(table::ENCRYPTION);
        }
        cached.retain(|name, then| {
            let (was, is) = (values::items(then), values::items(values::get(saved, name)));
            table::is_of_api_server(name)
                && was.iter().all(is_copied)
                && was.iter().map(path).eq(is.iter().map(path))
                && !values::has(saved, name, then)
        });
        cached
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn of(value: Value) -> Values {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn a_machines_own_value_yields_to_a_change_and_returns_if_that_is_taken_back() {
        let first = Document::new(of(json!({"etcd-arg:a": 1, "etcd-arg:b": 1})));
        let (mut applied, mut own) = (Applied::default(), of(json!({"etcd-arg:a": 7})));
        applied.adopt(&first);
        let change = of(json!({"etcd-arg:a": 1, "etcd-arg:c": 2}));
        assert_eq!(applied.merge(&first.clone().changed(&change), &own), change);
        own.extend(change);
        assert_eq!(applied.merge(&first, &own), of(json!({"etcd-arg:a": 7, "etcd-arg:c": null})));
    }

    #[test]
    fn a_copy_stands_in_only_for_the_file_that_it_was_made_of() {
        let name = table::ENCRYPTION;
        let file = |text: &str| json!([File::new("/a".into(), text.into())]);
        let started = of(json!({name: file("one")}));
        let applied = Applied { started_with: Some(started.clone()), ..Applied::default() };
        for (saved, is_cached) in [
            (json!({name: file("one")}), false),
            (json!({name: file("two")}), true),
            (json!({name: ["/a"]}), true),
            (json!({name: ["/b"]}), false),
            (json!({}), false),
            (json!({name: ["/a"], table::ENCRYPTION_RELOAD: ["true"]}), false),
        ] {
            assert_eq!(applied.cached(&of(saved.clone())) == started, is_cached, "{saved}");
        }
    }

    #[test]
    fn a_machine_that_was_off_takes_all_that_it_has_missed() {
        let (own, mut applied) = (of(json!({"etcd-arg:a": 1})), Applied::default());
        let first = Document::new(own.clone());
        applied.adopt(&first);
        let last =
            first.changed(&of(json!({"etcd-arg:a": null}))).changed(&of(json!({"etcd-arg:b": 2})));
        assert_eq!(applied.merge(&last, &own), of(json!({"etcd-arg:a": null, "etcd-arg:b": 2})));
    }
}
