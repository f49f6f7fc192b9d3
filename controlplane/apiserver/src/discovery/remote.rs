//! What discovery shows of groups that other servers answer for.
//!
//! Owns: their place in the documents. Must not know: how the other servers were asked. A version whose
//! server cannot be reached is shown as stale, so that clients can tell what they may be missing.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use kijabi_meta::catalogue::Catalogue;
use serde_json::{Value, json};

use super::{Documents, Form, document, priority};

/// The priority of this server's own groups in the aggregated list.
const OWN_PRIORITY: i64 = 1_000;

/// A version of a group that another server answers for.
#[derive(Clone, Debug, PartialEq)]
pub struct RemoteVersion {
    group: String,
    version: String,
    /// Of the group among groups, and of the version in its group.
    pub(crate) priority: (i64, i64),
    /// What its server says of its resources, as in an `APIResourceList`.
    resources: Value,
    /// Where its server describes its objects, if it does.
    openapi: Option<String>,
    /// Whether that is what the server says now.
    is_fresh: bool,
}

impl RemoteVersion {
    /// What the server of an APIService with this spec says.
    pub fn new(spec: &Value, resources: Value, openapi: Option<&str>) -> Self {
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

    /// Its name among the documents of OpenAPI v3, and where its own is.
    pub fn openapi(&self) -> Option<(String, &str)> {
        Some((format!("apis/{}/{}", self.group, self.version), self.openapi.as_deref()?))
    }

    /// The same when the server can no longer be asked.
    pub fn stale(self) -> Self {
        Self { is_fresh: false, ..self }
    }

    /// Whether this is the version of an APIService with this spec.
    pub fn is(&self, spec: &Value) -> bool {
        spec["group"] == self.group.as_str() && spec["version"] == self.version.as_str()
    }

    /// The same for the aggregated document.
    fn item(&self) -> Value {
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

/// Groups of other servers with their versions, the preferred one first.
type Groups<'a> = BTreeMap<&'a str, Vec<&'a RemoteVersion>>;

/// The documents with the groups of other servers.
pub(super) fn merged(own: &Documents, remote: &[RemoteVersion], kinds: &Catalogue) -> Documents {
    let mut by_group = Groups::new();
    for one in remote.iter().filter(|one| !one.group.is_empty()) {
        by_group.entry(&one.group).or_default().push(one);
    }
    for versions in by_group.values_mut() {
        versions.sort_by_key(|one| Reverse(one.priority.1));
    }
    let mut plain = own.plain.clone();
    if let Some(groups) = plain.get_mut("/apis").and_then(|all| all["groups"].as_array_mut()) {
        let found = add_groups(groups, &by_group, kinds);
        plain.extend(found);
    }
    let mut aggregated = BTreeMap::new();
    for form in [Form::AggregatedV2, Form::AggregatedV2Beta1] {
        for at in ["/api", "/apis"] {
            let Some(own) = own.aggregated.get(&(at, form)) else { continue };
            let mut value: Value = serde_json::from_slice(&own.bytes).unwrap_or_default();
            if let Some(items) = value["items"].as_array_mut().filter(|_| at == "/apis") {
                for (group, versions) in &by_group {
                    add(items, group, versions, &by_group);
                }
            }
            aggregated.insert((at, form), document(&value));
        }
    }
    Documents { plain, aggregated }
}

/// The priority of a group is the highest that one of its versions gives it.
fn priority_of(versions: &[&RemoteVersion]) -> i64 {
    versions.iter().map(|one| one.priority.0).max().unwrap_or_default()
}

/// Adds the groups to the list at `/apis`, and says what is to be found at their own paths.
fn add_groups(
    groups: &mut Vec<Value>,
    by_group: &Groups<'_>,
    kinds: &Catalogue,
) -> BTreeMap<String, Value> {
    let mut priorities = BTreeMap::new();
    for kind in kinds.kinds() {
        priorities.entry(kind.group).or_insert_with(|| priority(kind).0);
    }
    priorities.extend(by_group.iter().map(|(group, versions)| (*group, priority_of(versions))));
    let mut found = BTreeMap::new();
    for (group, versions) in by_group {
        let shown = |one: &&RemoteVersion| json!({"groupVersion": format!("{group}/{}", one.version), "version": one.version});
        let added: Vec<Value> = versions.iter().map(shown).collect();
        let mut entry = json!({"name": group, "versions": [], "preferredVersion": added[0]});
        let mut at = groups.iter().position(|one| one["name"] == *group);
        if let Some(at) = at {
            entry = groups.remove(at);
        }
        if let Some(all) = entry["versions"].as_array_mut() {
            let is_new = |one: &Value| !all.contains(one);
            let new: Vec<Value> = added.into_iter().filter(is_new).collect();
            all.extend(new);
        }
        let own = priority_of(versions);
        let is_behind = |one: &Value| {
            priorities.get(one["name"].as_str().unwrap_or_default()).is_some_and(|one| *one < own)
        };
        at = at.or_else(|| groups.iter().position(is_behind));
        groups.insert(at.unwrap_or(groups.len()), entry.clone());
        entry["kind"] = "APIGroup".into();
        entry["apiVersion"] = "v1".into();
        found.insert(format!("/apis/{group}"), entry);
    }
    found
}

/// Adds versions to the item of a group, which is made if there is none.
fn add(items: &mut Vec<Value>, group: &str, versions: &[&RemoteVersion], all: &Groups<'_>) {
    let new = versions.iter().map(|one| one.item());
    let known = items.iter_mut().find(|item| item["metadata"]["name"] == group);
    if let Some(all) = known.and_then(|item| item["versions"].as_array_mut()) {
        all.retain(|one| !versions.iter().any(|new| one["version"] == new.version.as_str()));
        all.extend(new);
        return;
    }
    let versions_shown: Vec<Value> = new.collect();
    // In this list all of the server's own groups have the same priority, and stand by name.
    let place = |group: &str| {
        let priority = all.get(group).map_or(OWN_PRIORITY, |versions| priority_of(versions));
        (Reverse(priority), group.to_owned())
    };
    let own = place(group);
    let is_behind = |item: &Value| place(item["metadata"]["name"].as_str().unwrap_or("")) > own;
    let at = items.iter().position(is_behind).unwrap_or(items.len());
    items.insert(at, json!({"metadata": {"name": group}, "versions": versions_shown}));
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::Discovery;
    use super::*;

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
        let kinds = Arc::new(Catalogue::default());
        let own = Discovery::new("here").own_documents(&kinds);
        let documents = merged(&own, &remote, &kinds);
        let names = |list: &Value, pointer: &str| -> Vec<String> {
            let all = list.as_array().unwrap().iter();
            all.map(|one| one.pointer(pointer).unwrap().as_str().unwrap().to_owned()).collect()
        };
        let groups = names(&documents.plain["/apis"]["groups"], "/name");
        assert_eq!(
            (groups[0].as_str(), groups.last().unwrap().as_str()),
            ("first.example", "a.example")
        );
        assert_eq!(documents.plain["/apis/a.example"]["preferredVersion"]["version"], "v2");
        let bytes = &documents.aggregated[&("/apis", Form::AggregatedV2)].bytes;
        let shown: Value = serde_json::from_slice(bytes).unwrap();
        let groups = names(&shown["items"], "/metadata/name");
        assert_eq!(
            (groups[0].as_str(), groups.last().unwrap().as_str()),
            ("first.example", "a.example")
        );
    }
}
