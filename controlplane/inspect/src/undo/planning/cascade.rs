//! Restores what a deletion cascaded to: a namespace's contents, or a CRD's custom resources.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::Planner;
use super::dependents::Owner;
use super::earlier::Earlier;
use super::ownership::Uids;
use super::plan::is_left_out;
use super::{schemas, secrets};
use crate::desired::{self, begins_deletion};
use crate::history_api::{Change, Filter, Operation};
use crate::objects::{self, meta};
use crate::resources::{CLAIMS, Resource, Target};
use crate::session::{code_of, core_path};

/// Whether its controller is among the restored `owners`, but could not recreate its state.
pub(super) fn is_state_of(object: &Value, owners: &Uids) -> bool {
    let comes_back = |it: &Value| {
        owners.contains(it.text("uid"))
            || ["ConfigMap", "Secret", "Service", "PersistentVolumeClaim"]
                .contains(&it.text("kind"))
    };
    desired::holds_state(object) && objects::controller(object).is_some_and(comes_back)
}

impl Planner<'_> {
    /// Whether an undo removed its finalizers in order to recreate it.
    pub(super) fn was_released(&self, target: &Target, object: &Value) -> anyhow::Result<bool> {
        let is_held = |it: &Value| {
            meta(it, "uid") == meta(object, "uid") && !objects::foreign_finalizers(it).is_empty()
        };
        let releases = |it: &Change| {
            it.is_undo()
                && it.before.as_ref().is_some_and(is_held)
                && !it.after.as_ref().is_some_and(is_held)
        };
        Ok(is_held(object) && self.view.last_of(target, releases)?.is_some())
    }

    /// Adds the objects that a namespace had and lacks now, except for claims.
    pub(super) fn contents(
        &mut self,
        name: &str,
        time: Timestamp,
        is_deleted: bool,
    ) -> anyhow::Result<()> {
        let (mut found, mut unread, mut is_forbidden) = (Vec::new(), Vec::new(), false);
        for resource in self.catalog.in_namespaces() {
            if [CLAIMS, "secrets"].contains(&&*resource.id()) || is_left_out(&resource.id()) {
                continue;
            }
            match self.view.at(time).objects(resource, name) {
                Err(it) if matches!(code_of(&it), Some(400 | 403..=405)) => {
                    is_forbidden |= code_of(&it) == Some(403);
                    unread.push(resource.id());
                }
                all => found.extend(all?.into_iter().filter(|it| !objects::is_terminating(&it.1))),
            }
        }
        let held = found.iter().filter(|it| !objects::foreign_finalizers(&it.1).is_empty());
        self.owners.extend(held.cloned().map(|(target, object)| Owner { target, object, time }));
        let services = found.iter().filter(|it| it.0.is("services"));
        let selecting = services.filter(|it| it.1["spec"].size("selector") > 0);
        let selecting: BTreeSet<_> = selecting.map(|it| it.0.name.clone()).collect();
        found.retain(|(it, _)| !(it.is("endpoints") && selecting.contains(&it.name)));
        self.all_missing(found)?;
        let note = format!("left out, as their past cannot be read: {}", unread.join(", "));
        if self.is_dropped(name, time) {
            self.plan.unresolved(format!(
                "the history has dropped the objects of namespace/{name}; take them from a backup or their manifests"
            ));
        } else if is_forbidden && is_deleted {
            self.plan.unresolved(format!("{note}; an administrator must repeat this undo"));
        } else if !unread.is_empty() {
            self.plan.leave(note);
        }
        let filter = Filter { without_objects: true, ..Filter::within(name).after(time) };
        for change in &self.view.history(filter.omitting("edits,events"))?.changes {
            self.target_of(change);
        }
        self.secrets_of(name, time)
    }

    /// Whether the history of a namespace begins after `time`.
    fn is_dropped(&self, namespace: &str, time: Timestamp) -> bool {
        let services = self.view.at(time).list(&core_path(namespace, "services", ""));
        services.is_err_and(|it| code_of(&it) == Some(400))
    }

    /// Restores the missing objects, unless a controller recreates them or they would run again.
    fn all_missing(&mut self, all: Vec<(Target, Value)>) -> anyhow::Result<()> {
        let (mut controlled, mut ended, mut found) = (Vec::new(), Vec::new(), Vec::new());
        for (target, object) in all {
            let was_released = self.was_released(&target, &object)?;
            if desired::is_generated(&object) && (target.is("pods") || !was_released) {
                self.plan.expect_ready(&target, &object);
                controlled.push((target, object));
            } else if self.stays_deleted(&target, &object)? {
            } else if !self.has_finished(&target, &object)? {
                found.push((target, object));
            } else if was_released && self.view.is_missing(&target.path()) {
                self.plan.advise(&target, "is gone without its clean-up; to run it again");
            } else {
                ended.push(target.to_string());
            }
        }
        let owners: Uids = found.iter().map(|it| meta(&it.1, "uid").into()).collect();
        found.extend(controlled.extract_if(.., |it| is_state_of(&it.1, &owners)));
        let note = format!("left to their controllers: {} objects, such as pods", controlled.len());
        self.plan.notes.extend((!controlled.is_empty()).then_some(note));
        let note = format!("left out, so that they do not run again: {}", ended.join(", "));
        self.plan.notes.extend((!ended.is_empty()).then_some(note));
        found.into_iter().try_for_each(|(target, object)| self.missing(target, object))
    }

    fn secrets_of(&mut self, namespace: &str, time: Timestamp) -> anyhow::Result<()> {
        let resource = self.catalog.named("secrets")?;
        let filter = Filter::of(&resource.target(namespace, "")).after(time);
        let changes = match self.view.history(filter) {
            Err(error) if code_of(&error) == Some(403) => {
                self.plan.unresolved("Secrets are left out: you may not list them".to_owned());
                return Ok(());
            }
            Ok(found) if found.has_more => {
                self.plan.unresolved("Secrets may be missing: they have too many changes".into());
                &found.changes
            }
            found => &found?.changes,
        };
        self.refresh_trash(changes)?;
        let (mut seen, mut lost) = (BTreeSet::new(), Vec::new());
        for change in
            changes.iter().filter(|it| seen.insert(&it.name) && it.operation != Operation::Created)
        {
            let target = resource.target(namespace, &change.name);
            if self.stays_deleted(&target, &Value::Null)? {
            } else if let Some(secret) = self.secret(&target, change.revision())? {
                self.missing(target, secret)?;
            } else if self.view.is_missing(&target.path()) {
                lost.push(target);
            }
        }
        if !lost.is_empty() {
            let names: Vec<_> = lost.iter().map(|it| it.name.as_str()).collect();
            let (names, why) = (names.join(", "), self.plan.trash.absence());
            self.plan
                .lose_secrets(lost, format!("Secrets that you must create again: {names} ({why})"));
        }
        Ok(())
    }

    /// A Secret that was deleted after the trash was listed must not count as lost.
    pub(super) fn refresh_trash(&mut self, changes: &[Change]) -> anyhow::Result<()> {
        let last = changes.iter().rfind(|it| it.resource == "secrets").map_or(0, Change::revision);
        if last > self.trash_revision {
            self.plan.trash = self.view.trash(&[("resource", "secrets")], last)?;
            self.trash_revision = last;
        }
        Ok(())
    }

    /// A Secret before the write at `revision`, if the trash has it and gives it to this user.
    pub(super) fn secret(
        &mut self,
        target: &Target,
        revision: i64,
    ) -> anyhow::Result<Option<Value>> {
        let item = secrets::replaced(self.view, &self.plan.trash, target, revision);
        match item.and_then(|it| it.map(|it| self.view.get(&it.path())).transpose()) {
            Err(error) if matches!(code_of(&error), Some(403 | 404 | 410)) => {
                self.plan.leave(format!("{target} cannot be taken from the trash: {error}"));
                Ok(None)
            }
            secret => Ok(secret?.filter(Value::is_object)),
        }
    }

    /// Restores a CRD's missing custom resources. Without the CRD their past state cannot be listed.
    pub(super) fn custom_objects(&mut self, definition: &Earlier) -> anyhow::Result<()> {
        let mut resource = Resource::defined_by(&definition.object);
        let filter = Filter::of(&resource.target("", "")).after(definition.time);
        let (found, mut then) = (self.view.history(filter.omitting("status"))?, BTreeMap::new());
        for change in found.changes.iter().rev() {
            let place = (change.namespace.clone(), change.name.clone());
            if begins_deletion(change) || then.contains_key(&place) {
                then.insert(place, &change.before);
            }
        }
        if found.has_more {
            self.plan.unresolved("there are too many changes to find all its objects: use `undo namespace/NAME --to`".into());
        }
        if self.view.trimmed_until("")? > Some(definition.time) {
            self.plan.unresolved(format!("some {} may be missing: the history has dropped changes since then; compare with a backup", resource.plural));
        }
        let mut all = Vec::new();
        for ((namespace, name), earlier) in then {
            let Some(mut earlier) = earlier.clone() else { continue };
            schemas::use_served_version(&mut earlier, &definition.object);
            earlier.text("apiVersion").clone_into(&mut resource.api_version);
            let target = resource.target(&namespace, &name);
            self.add_owner(definition.time, &target, &earlier);
            all.push((target, earlier));
        }
        self.all_missing(all)
    }
}
