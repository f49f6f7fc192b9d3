//! Discovery entries of aggregated APIs. An unreachable version is marked stale, so that clients
//! know what may be missing.

use std::cmp::Reverse;

use serde_json::{Value, json};

/// A group version that an extension API server provides.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RemoteVersion {
    pub(super) group: String,
    pub(super) version: String,
    /// `groupPriorityMinimum` and `versionPriority`.
    pub(crate) priority: (i64, i64),
    /// The `resources` of its `APIResourceList`.
    resources: Value,
    /// The URL of its OpenAPI v3 document.
    openapi: Option<String>,
    /// Whether the last probe succeeded.
    is_fresh: bool,
}

impl RemoteVersion {
    /// Combines an APIService's spec with its server's discovery results.
    pub(crate) fn new(spec: &Value, resources: Value, openapi: Option<&str>) -> Self {
        let text = |field: &str| spec[field].as_str().unwrap_or_default().to_owned();
        let number = |field: &str| spec[field].as_i64().unwrap_or_default();
        Self {
            group: text("group"),
            version: text("version"),
            priority: (number("groupPriorityMinimum"), number("versionPriority")),
            resources,
            openapi: openapi.map(str::to_owned),
            is_fresh: true,
        }
    }

    /// Its key in the OpenAPI v3 index, and its document's URL.
    pub(crate) fn openapi(&self) -> Option<(String, &str)> {
        Some((format!("apis/{}/{}", self.group, self.version), self.openapi.as_deref()?))
    }

    /// Marks it stale.
    pub(crate) fn stale(self) -> Self {
        Self { is_fresh: false, ..self }
    }

    /// Whether this is the version of an APIService with this spec.
    pub(crate) fn is(&self, spec: &Value) -> bool {
        spec["group"] == self.group.as_str() && spec["version"] == self.version.as_str()
    }

    /// Its entry in aggregated discovery.
    pub(super) fn item(&self) -> Value {
        let mut all: Vec<Value> = Vec::new();
        let list = self.resources.as_array().into_iter().flatten();
        for one in list {
            let text = |field: &str| one[field].as_str().unwrap_or_default();
            let or = |given: &str, own: &str| if given.is_empty() { own } else { given }.to_owned();
            let kind = json!({"group": or(text("group"), &self.group),
                "version": or(text("version"), &self.version), "kind": text("kind")});
            if let Some((resource, subresource)) = text("name").split_once('/') {
                let entry = json!({"subresource": subresource, "responseKind": kind,
                    "verbs": one["verbs"]});
                let owner = all.iter_mut().find(|owner| owner["resource"] == resource);
                if let Some(owner) = owner {
                    match owner["subresources"].as_array_mut() {
                        Some(subresources) => subresources.push(entry),
                        None => owner["subresources"] = json!([entry]),
                    }
                }
                continue;
            }
            let mut entry = json!({
                "resource": text("name"),
                "responseKind": kind,
                "scope": if one["namespaced"] == true { "Namespaced" } else { "Cluster" },
                "singularResource": text("singularName"),
                "verbs": one["verbs"],
            });
            for field in ["shortNames", "categories"] {
                if one[field].is_array() {
                    entry[field] = one[field].clone();
                }
            }
            all.push(entry);
        }
        let freshness = if self.is_fresh { "Current" } else { "Stale" };
        json!({"version": self.version, "freshness": freshness, "resources": all})
    }
}

/// The versions of a group, the preferred one first. The core group cannot be delegated.
pub(super) fn versions<'a>(all: &'a [RemoteVersion], group: &str) -> Vec<&'a RemoteVersion> {
    let mut versions: Vec<_> =
        all.iter().filter(|one| one.group == group && !group.is_empty()).collect();
    versions.sort_by_key(|one| Reverse(one.priority.1));
    versions
}

/// The priority of a group is the highest that one of its versions gives it.
pub(super) fn group_priority(all: &[RemoteVersion], group: &str) -> Option<i64> {
    all.iter().filter(|one| one.group == group).map(|one| one.priority.0).max()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::{Form, aggregated, plain};
    use super::*;
    use crate::endpoints::discovery::Apis;

    #[test]
    fn groups_and_versions_stand_by_their_priority() {
        let version = |group: &str, version: &str, of_group: i64, of_version: i64| {
            let spec = json!({"group": group, "version": version,
                "groupPriorityMinimum": of_group, "versionPriority": of_version});
            RemoteVersion::new(&spec, json!([]), None)
        };
        let remote = [
            version("a.example", "v1", 100, 10),
            version("a.example", "v2", 100, 20),
            version("first.example", "v1", 20_000, 1),
        ];
        let apis = Apis { kinds: Arc::default(), remote: Arc::new(remote.to_vec()) };
        let parse = |text: String| text.parse::<Value>().unwrap();
        let names = |list: &Value, pointer: &str| -> Vec<String> {
            let all = list.as_array().unwrap().iter();
            all.map(|one| one.pointer(pointer).unwrap().as_str().unwrap().to_owned()).collect()
        };
        let groups = names(&parse(plain::groups(&apis))["groups"], "/name");
        assert_eq!(
            (groups[0].as_str(), groups.last().unwrap().as_str()),
            ("first.example", "a.example")
        );
        assert_eq!(plain::group(&apis, "a.example").unwrap()["preferredVersion"]["version"], "v2");
        let shown = parse(aggregated::groups(&apis, Form::AggregatedV2));
        let groups = names(&shown["items"], "/metadata/name");
        assert_eq!(
            (groups[0].as_str(), groups.last().unwrap().as_str()),
            ("first.example", "a.example")
        );
    }
}
