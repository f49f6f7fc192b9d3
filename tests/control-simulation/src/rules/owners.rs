//! OWNER: nothing is deleted without a reason. PARENT: nothing outlives its namespace or definition.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use super::ensure;
use crate::machine::now;
use crate::object::{Object, number, text};
use crate::state::{Change, Objects};

/// Without an owner, only a user or the end of their namespace deletes these.
const USERS_KINDS: [&str; 6] =
    ["ConfigMap", "Deployment", "StatefulSet", "Service", "PodTemplate", "ResourceQuota"];
/// How long a user's request may be on its way.
const REQUEST_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct Owners {
    /// What the garbage collector has asked to delete: the version, or 0 for any, by uid.
    collected: BTreeMap<String, i64>,
    /// When a user last asked to delete each path.
    asked: BTreeMap<String, Duration>,
    /// The dependents that each owner had when its orphaning deletion began.
    orphans: BTreeMap<String, Vec<Arc<Object>>>,
    /// The uids of the objects that were deleted in the foreground.
    foreground: BTreeSet<String>,
    /// The names of the definitions whose finalizer a user has removed.
    forced: BTreeSet<String>,
}

impl Owners {
    pub(crate) fn collects(&mut self, preconditions: &Value) {
        self.collected.insert(
            text(&preconditions["uid"]).to_owned(),
            number(&preconditions["resourceVersion"]),
        );
    }

    pub(crate) fn user_deletes(&mut self, object: &Object) {
        self.asked.insert(object.path(), now());
        // The new request may have another policy.
        self.orphans.remove(&object.path());
    }

    /// That may cancel an orphaning deletion.
    pub(crate) fn user_sets_finalizers(&mut self, object: &Object) {
        if object.kind == "CustomResourceDefinition" {
            self.forced.insert(object.name.clone());
        }
        self.orphans.remove(&object.path());
    }

    pub(super) fn check(&mut self, objects: &Objects, change: &Change) {
        let object = change.object();
        if !self.forced.contains(&object.name) {
            check_parents(objects, change);
        }
        if object.has_finalizer("foregroundDeletion") {
            self.foreground.insert(object.uid.clone());
        }
        if objects.get("Namespace", "", &object.namespace).is_some_and(|it| it.is_deleting()) {
            self.orphans.remove(&object.path());
            return;
        }
        if change.begins_deletion()
            && let Some(old) = &change.old
        {
            if self.collected.get(&old.uid).is_some_and(|it| [0, old.revision].contains(it)) {
                let is_wanted = old.owners().is_empty()
                    || objects.owners(old).any(|it| !self.foreground.contains(&it.uid));
                ensure!(
                    !is_wanted,
                    "OWNER",
                    "{old} is collected, though it has a living owner or none"
                );
            } else if old.owners().is_empty() && USERS_KINDS.contains(&old.kind.as_str()) {
                let is_asked =
                    self.asked.get(&old.path()).is_some_and(|at| change.at < *at + REQUEST_MAX);
                ensure!(is_asked, "OWNER", "{old} is deleted, though nobody asked for it");
            }
            // Controllers delete owned objects and custom resources again, with their own policy.
            if object.has_finalizer("orphan")
                && USERS_KINDS.contains(&old.kind.as_str())
                && old.owners().is_empty()
            {
                self.orphans.insert(
                    object.path(),
                    objects.all().filter(|it| it.is_owned_by(object)).cloned().collect(),
                );
            }
        }
        if change.new.is_none() {
            for orphan in self.orphans.remove(&object.path()).unwrap_or_default() {
                let current = objects.get(&orphan.kind, &orphan.namespace, &orphan.name);
                let is_doomed =
                    current.is_some_and(|it| it.uid == orphan.uid && it.is_owned_by(object));
                ensure!(!is_doomed, "OWNER", "{object} is gone without having orphaned {orphan}");
            }
        }
    }
}

fn check_parents(objects: &Objects, change: &Change) {
    let object = change.object();
    if change.old.is_none() {
        let has_namespace = object.namespace.is_empty()
            || object.namespace.starts_with("kube-")
            || objects.get("Namespace", "", &object.namespace).is_some_and(|it| !it.is_deleting());
        let is_defined = !text(&object["apiVersion"]).contains("example.com")
            || objects
                .of("CustomResourceDefinition")
                .any(|it| it["spec"]["names"]["kind"] == object.kind && !it.is_deleting());
        ensure!(
            has_namespace && is_defined,
            "PARENT",
            "{object} is created after its namespace or definition was deleted"
        );
    }
    if change.new.is_none() {
        let left = match object.kind.as_str() {
            "Namespace" => objects.all().find(|it| it.namespace == object.name),
            "CustomResourceDefinition" => objects.of(text(&object["spec"]["names"]["kind"])).next(),
            _ => None,
        };
        ensure!(left.is_none(), "PARENT", "{} outlives {object}", left.unwrap_or(object));
    }
}
