//! Legacy discovery, with one document per path. The core group's documents have no `apiVersion`,
//! as old clients expect.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kijabi_kinds::catalogue::Catalogue;
use kijabi_kinds::kind::{Kind, Subresource};
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

use super::{Apis, json_array, priority, remote};

/// The document at `/api`.
pub(super) fn core(kinds: &Catalogue, server_address: &str) -> Value {
    json!({
        "kind": "APIVersions",
        "versions": kinds.versions(""),
        "serverAddressByClientCIDRs": [
            {"clientCIDR": "0.0.0.0/0", "serverAddress": server_address}
        ],
    })
}

/// The document at `/apis`.
pub(super) fn groups(apis: &Apis) -> String {
    let groups =
        json_array(group_names(apis).into_iter().filter_map(|name| group_entry(apis, name)));
    format!(r#"{{"kind":"APIGroupList","apiVersion":"v1","groups":{groups}}}"#)
}

/// All groups but the core one; those of other servers are placed by their priority.
pub(super) fn group_names(apis: &Apis) -> Vec<&str> {
    let own = |group: &str| apis.kinds.in_group(group).next().map(|kind| priority(kind).0);
    let of = |group: &str| remote::group_priority(&apis.remote, group).or_else(|| own(group));
    let mut names: Vec<&str> = apis.kinds.groups();
    names.retain(|group| !group.is_empty());
    let others: BTreeSet<&str> = apis.remote.iter().map(|one| one.group.as_str()).collect();
    for group in others.into_iter().filter(|group| own(group).is_none()) {
        let priority = of(group);
        let at = names.iter().position(|other| of(other) < priority);
        names.insert(at.unwrap_or(names.len()), group);
    }
    names
}

/// The document at `/apis/GROUP`.
pub(super) fn group(apis: &Apis, name: &str) -> Option<Value> {
    let mut document = group_entry(apis, name)?;
    document["kind"] = "APIGroup".into();
    document["apiVersion"] = "v1".into();
    Some(document)
}

fn group_entry(apis: &Apis, group: &str) -> Option<Value> {
    let own: Vec<&str> = apis.kinds.versions(group);
    let remote = remote::versions(&apis.remote, group).into_iter().map(|one| one.version.as_str());
    let versions = own.iter().copied().chain(remote.filter(|version| !own.contains(version)));
    let all: Vec<Value> = versions
        .map(|version| json!({"groupVersion": format!("{group}/{version}"), "version": version}))
        .collect();
    Some(json!({"name": group, "versions": all, "preferredVersion": all.first()?}))
}

/// The document at `/apis/GROUP/VERSION` or `/api/VERSION`.
pub(super) fn resources(kinds: &Catalogue, group: &str, version: &str) -> Option<Value> {
    let of_version = kinds.in_group(group).filter(|kind| kind.version == version);
    let (custom, own): (Vec<_>, Vec<_>) = of_version.partition(|kind| kind.custom.is_some());
    let mut resources: Vec<Value> = own.into_iter().flat_map(|kind| entries(kind)).collect();
    resources.sort_by(|a, b| a["name"].as_str().cmp(&b["name"].as_str()));
    // Subresources of custom resources keep their order.
    resources.extend(custom.into_iter().flat_map(|kind| entries(kind)));
    (!resources.is_empty()).then(|| resource_list(group, version, resources))
}

fn resource_list(group: &str, version: &str, resources: Vec<Value>) -> Value {
    if group.is_empty() {
        return json!({"kind": "APIResourceList", "groupVersion": version, "resources": resources});
    }
    let group_version = format!("{group}/{version}");
    json!({
        "kind": "APIResourceList",
        "apiVersion": "v1",
        "groupVersion": group_version,
        "resources": resources,
    })
}

fn entries(kind: &Kind) -> Vec<Value> {
    let mut main = json!({
        "name": kind.plural,
        "singularName": kind.singular,
        "namespaced": kind.namespaced,
        "kind": kind.kind,
        "verbs": kind.verbs,
    });
    if !kind.short_names.is_empty() {
        main["shortNames"] = kind.short_names.into();
    }
    if !kind.categories.is_empty() {
        main["categories"] = kind.categories.into();
    }
    if !kind.storage_prefix.is_empty() {
        main["storageVersionHash"] = storage_version_hash(kind).into();
    }
    let mut all = vec![main];
    all.extend(kind.subresources.iter().map(|sub| subresource_entry(kind, sub)));
    all
}

fn subresource_entry(kind: &Kind, subresource: &Subresource) -> Value {
    let (group, version, name) = subresource.gvk;
    let mut entry = Map::new();
    entry.insert("name".into(), format!("{}/{}", kind.plural, subresource.name).into());
    entry.insert("singularName".into(), "".into());
    entry.insert("namespaced".into(), kind.namespaced.into());
    if !group.is_empty() {
        entry.insert("group".into(), group.into());
    }
    if !version.is_empty() {
        entry.insert("version".into(), version.into());
    }
    entry.insert("kind".into(), name.into());
    entry.insert("verbs".into(), subresource.verbs.into());
    Value::Object(entry)
}

/// Tells clients whether two API servers store a resource in the same form.
fn storage_version_hash(kind: &Kind) -> String {
    let api_version = match &kind.custom {
        Some(custom) => custom.stored_api_version().to_owned(),
        None => format!("{}/{}", kind.group, kind.version),
    };
    let name = format!("{api_version}/{}", kind.kind);
    STANDARD.encode(&Sha256::digest(name)[..8])
}
