//! Decides what happens to dependents when their owner is replaced or deleted.
//!
//! A restored owner has a new UID, so the garbage collector would delete the old one's dependents.
//! Detaching moves the reference into an annotation in one write. An interrupted undo finds it there.

use std::collections::{BTreeSet, HashMap};

use kijabi_model::look::Look as _;
use serde_json::{Value, json};

use crate::desired::DETACHED;
use crate::objects::{self, is_terminating, meta};
use crate::resources::{CLAIMS, DEFINITIONS, Target, VOLUMES};
use crate::yaml_lines::{remove, remove_if_empty};

pub(crate) type Uids = BTreeSet<String>;

/// A dependent and one of its owner references.
#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) target: Target,
    pub(crate) uid: String,
    pub(crate) owner: Value,
}

pub(crate) fn references(object: &Value) -> Vec<Value> {
    object["metadata"].list("ownerReferences").to_vec()
}

fn record(object: &Value) -> Value {
    serde_json::from_str(object["metadata"]["annotations"].text(DETACHED)).unwrap_or_default()
}

/// Whether it has another object's annotation, as a ReplicaSet has its Deployment's.
pub(crate) fn has_copied_record(object: &Value) -> bool {
    record(object).get("uid").is_some_and(|uid| uid != meta(object, "uid"))
}

pub(crate) fn detached_references(object: &Value) -> Vec<Value> {
    if has_copied_record(object) { Vec::new() } else { record(object).list("owners").to_vec() }
}

pub(crate) fn with_references(object: &Value, attached: Vec<Value>, detached: Vec<Value>) -> Value {
    let mut object = object.clone();
    object["metadata"]["ownerReferences"] = attached.into();
    remove(&mut object, "/metadata/annotations", &[DETACHED]);
    if !detached.is_empty() {
        let record = json!({"uid": meta(&object, "uid"), "owners": detached});
        object["metadata"]["annotations"][DETACHED] = record.to_string().into();
    }
    remove_if_empty(&mut object, "/metadata", "ownerReferences");
    remove_if_empty(&mut object, "/metadata", "annotations");
    object
}

fn without(mut references: Vec<Value>, owner: &Value) -> Vec<Value> {
    references.retain(|it| it["uid"] != owner["uid"]);
    references
}

pub(crate) fn detach(object: &Value, owner: &Value) -> Value {
    let mut detached = without(detached_references(object), owner);
    detached.push(owner.clone());
    with_references(object, without(references(object), owner), detached)
}

/// Points the object at the recreated `owner`, unless it has been adopted meanwhile.
pub(crate) fn attach(object: &Value, owner: &Value, successor: &str) -> Value {
    let (mut attached, mut reference) = (without(references(object), owner), owner.clone());
    reference["uid"] = successor.into();
    let conflicts =
        |it: &Value| it["uid"] == successor || it.flag("controller") && owner.flag("controller");
    if !attached.iter().any(conflicts) {
        attached.push(reference);
    }
    with_references(object, attached, without(detached_references(object), owner))
}

/// The references to `owners` that `read` finds in objects that are not being deleted.
pub(crate) fn links(
    all: &[(Target, Value)],
    owners: &Uids,
    read: fn(&Value) -> Vec<Value>,
) -> Vec<Link> {
    let mut links = Vec::new();
    for (target, object) in all.iter().filter(|it| !is_terminating(&it.1)) {
        for owner in read(object).into_iter().filter(|it| owners.contains(it.text("uid"))) {
            links.push(Link { target: target.clone(), uid: meta(object, "uid").into(), owner });
        }
    }
    links
}

/// The direct and indirect dependents of `owners`.
pub(crate) fn descendants<'a>(
    all: &'a [(Target, Value)],
    owners: impl IntoIterator<Item = &'a str>,
) -> Vec<&'a (Target, Value)> {
    let mut children = HashMap::<&str, Vec<_>>::new();
    for entry in all.iter().filter(|it| !is_terminating(&it.1)) {
        for reference in entry.1["metadata"].list("ownerReferences") {
            children.entry(reference.text("uid")).or_default().push(entry);
        }
    }
    let mut seen = BTreeSet::from_iter(owners);
    let (mut open, mut found) = (Vec::from_iter(seen.clone()), Vec::new());
    while let Some(uid) = open.pop() {
        for entry in children.remove(uid).unwrap_or_default() {
            if seen.insert(meta(&entry.1, "uid")) {
                open.push(meta(&entry.1, "uid"));
                found.push(entry);
            }
        }
    }
    found
}

/// Whether a dependent may be deleted with its owner: a controller created it and it has no
/// persistent data.
pub(crate) fn is_disposable(target: &Target, object: &Value) -> bool {
    let has_data =
        [CLAIMS, VOLUMES, DEFINITIONS, "namespaces", "secrets"].iter().any(|id| target.is(id));
    objects::controller(object).is_some_and(|it| !has_data || it["kind"] == "Pod")
}
