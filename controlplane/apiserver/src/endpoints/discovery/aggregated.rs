//! Aggregated discovery: all groups, versions, resources and subresources in one document.

use std::cmp::Reverse;

use kijabi_kinds::kind::{Kind, Subresource};
use serde_json::{Value, json};

use super::{Apis, Form, json_array, plain, remote};

/// In this list all of the server's own groups have this priority, and are sorted by name.
const OWN_PRIORITY: i64 = 1_000;

/// The document at `/api`: the core group, which has no name.
pub(super) fn core(apis: &Apis, form: Form) -> String {
    list(apis, form, &[""])
}

/// The document at `/apis`: the other groups.
pub(super) fn groups(apis: &Apis, form: Form) -> String {
    let mut names = plain::group_names(apis);
    names.sort_by_cached_key(|group| {
        let is_own = apis.kinds.in_group(group).next().is_some();
        let priority = remote::group_priority(&apis.remote, group).filter(|_| !is_own);
        (Reverse(priority.unwrap_or(OWN_PRIORITY)), *group)
    });
    list(apis, form, &names)
}

fn list(apis: &Apis, form: Form, groups: &[&str]) -> String {
    let (version, items) =
        (form.api_version(), json_array(groups.iter().map(|group| item(apis, group))));
    format!(
        r#"{{"kind":"APIGroupDiscoveryList","apiVersion":"{version}","metadata":{{}},"items":{items}}}"#
    )
}

fn item(apis: &Apis, group: &str) -> Value {
    let remote = remote::versions(&apis.remote, group);
    let mut own = apis.kinds.versions(group);
    own.retain(|version| remote.iter().all(|one| one.version != *version));
    let own = own.into_iter().map(|version| {
        let kinds = apis.kinds.in_group(group).filter(|kind| kind.version == version);
        let resources: Value = kinds.map(|kind| resource(kind)).collect();
        json!({"version": version, "freshness": "Current", "resources": resources})
    });
    let versions: Value = own.chain(remote.iter().map(|one| one.item())).collect();
    let metadata = if group.is_empty() { json!({}) } else { json!({"name": group}) };
    json!({"metadata": metadata, "versions": versions})
}

fn resource(kind: &Kind) -> Value {
    // A `responseKind` repeats the resource's own group and version only for custom resources.
    let own = if kind.custom.is_some() { (kind.group, kind.version) } else { ("", "") };
    let mut entry = json!({
        "resource": kind.plural,
        "responseKind": response_kind(own.0, own.1, kind.kind),
        "scope": if kind.namespaced { "Namespaced" } else { "Cluster" },
        "singularResource": kind.singular,
        "verbs": kind.verbs,
    });
    if !kind.short_names.is_empty() {
        entry["shortNames"] = kind.short_names.into();
    }
    if !kind.categories.is_empty() {
        entry["categories"] = kind.categories.into();
    }
    if !kind.subresources.is_empty() {
        let mut all: Vec<&Subresource> = kind.subresources.iter().collect();
        if kind.custom.is_none() {
            all.sort_by_key(|one| one.name);
        }
        entry["subresources"] = all
            .into_iter()
            .map(|one| {
                let (mut group, mut version, name) = one.gvk;
                if version.is_empty() {
                    (group, version) = own;
                }
                json!({
                    "subresource": one.name,
                    "responseKind": response_kind(group, version, name),
                    "verbs": one.verbs,
                })
            })
            .collect();
    }
    entry
}

fn response_kind(group: &str, version: &str, kind: &str) -> Value {
    json!({"group": group, "version": version, "kind": kind})
}
