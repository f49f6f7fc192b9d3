//! An indexed cache of listed collections, so that a survey needs no request per object.

use std::collections::HashMap;

use kijabi_model::look::Look as _;
use kijabi_model::selector::LabelSelector;
use serde_json::Value;

use crate::session::segment;

/// The fields by which lists are selected.
const FIELDS: [(&str, &str); 2] = [("involvedObject", "uid"), ("spec", "nodeName")];

#[derive(Default)]
pub(crate) struct Snapshot {
    /// By their path without a namespace.
    collections: HashMap<String, Collection>,
}

struct Collection {
    /// Empty for all.
    namespace: String,
    items: Vec<Value>,
    /// Positions by `NAMESPACE`, `NAMESPACE/NAME`, `NAMESPACE LABEL=VALUE` and `FIELD=VALUE`.
    index: HashMap<String, Vec<usize>>,
}

/// The path of a collection without its namespace, and that namespace.
fn split(path: &str) -> (String, &str) {
    let parts =
        path.split_once("/namespaces/").and_then(|(api, rest)| Some((api, rest.split_once('/')?)));
    parts.map_or((path.to_owned(), ""), |(api, (namespace, plural))| {
        (format!("{api}/{plural}"), namespace)
    })
}

impl Snapshot {
    pub(crate) fn add(&mut self, path: &str, items: Vec<Value>) {
        let mut index = HashMap::<String, Vec<usize>>::new();
        for (at, item) in items.iter().enumerate() {
            let meta = &item["metadata"];
            let namespace = meta.text("namespace");
            let labels = meta["labels"].as_object().into_iter().flatten();
            let labels =
                labels.filter_map(|(key, it)| Some(format!("{namespace} {key}={}", it.as_str()?)));
            let fields = FIELDS
                .iter()
                .filter_map(|(a, b)| Some(format!("{a}.{b}={}", item[a][b].as_str()?)));
            let names =
                [namespace.to_owned(), format!("{namespace}/{}", segment(meta.text("name")))];
            labels
                .chain(fields)
                .chain(names)
                .for_each(|key| index.entry(key).or_default().push(at));
        }
        let (path, namespace) = split(path);
        self.collections.insert(path, Collection { namespace: namespace.to_owned(), items, index });
    }

    fn collection<'a>(&self, path: &'a str) -> Option<(&Collection, &'a str)> {
        let (path, namespace) = split(path);
        let found = self.collections.get(&path)?;
        ["", namespace].contains(&found.namespace.as_str()).then_some((found, namespace))
    }

    /// What was added under this path.
    pub(crate) fn items(&self, path: &str) -> &[Value] {
        self.collection(path).map_or(&[], |(found, _)| &found.items)
    }

    /// One object or none, if its collection is known.
    pub(super) fn find(&self, path: &str) -> Option<&[Value]> {
        let (path, name) = path.rsplit_once('/')?;
        let (found, namespace) = self.collection(path)?;
        Some(
            found
                .under(&format!("{namespace}/{name}"))
                .first()
                .map_or(&[], |at| &found.items[*at..=*at]),
        )
    }

    /// None if the server must be asked.
    pub(super) fn list(&self, path: &str, parameters: &[(&str, &str)]) -> Option<Vec<&Value>> {
        let (found, namespace) = self.collection(path)?;
        let is_indexed =
            |term: &str| FIELDS.iter().any(|(a, b)| term.starts_with(&format!("{a}.{b}=")));
        let (positions, labels) = match parameters {
            [] if namespace.is_empty() => return Some(found.items.iter().collect()),
            [] => (found.under(namespace), ""),
            [("fieldSelector", term)] if is_indexed(term) => (found.under(term), ""),
            [("labelSelector", labels)] if !namespace.is_empty() => {
                let equal = labels.split(',').filter(|it| it.contains('=') && !it.contains("!="));
                let narrowest = equal
                    .map(|it| found.under(&format!("{namespace} {it}")))
                    .min_by_key(|it| it.len());
                (narrowest.unwrap_or(found.under(namespace)), *labels)
            }
            _ => return None,
        };
        let (selector, items) =
            (LabelSelector::parse(labels).ok()?, positions.iter().map(|at| &found.items[*at]));
        Some(items.filter(|it| selector.matches_object(it)).collect())
    }
}

impl Collection {
    fn under(&self, key: &str) -> &[usize] {
        self.index.get(key).map_or(&[], Vec::as_slice)
    }
}
