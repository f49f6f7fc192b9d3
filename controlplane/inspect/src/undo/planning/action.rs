//! Plans the undo of an action: all the writes of one command.

use std::collections::{BTreeSet, HashMap};

use anyhow::Context as _;
use serde_json::Value;

use super::earlier::Earlier;
use super::plan::{ADMISSION, Plan, RBAC, names};
use super::volumes::{RETENTION, mounts};
use super::{Planner, secrets};
use crate::history_api::{Change, Extent, Operation};
use crate::objects::{self, is_terminating, meta};
use crate::resources::{CLAIMS, Target, VOLUMES};
use crate::session::core_path;
use crate::{desired, suggested, times, why};

/// The API groups for which the effects of a deletion are known.
const KNOWN_GROUPS: [&str; 11] = [
    "",
    "apps",
    "batch",
    "autoscaling",
    "policy",
    "networking.k8s.io",
    "discovery.k8s.io",
    "scheduling.k8s.io",
    "apiregistration.k8s.io",
    RBAC,
    ADMISSION,
];

impl Planner<'_> {
    pub(super) fn of_action(mut self, extent: &Extent, changes: &[Change]) -> anyhow::Result<Plan> {
        let start = changes.first().context("the action changed nothing")?;
        let program = if start.client.is_empty() { "" } else { &format!(" with {}", start.client) };
        let (id, by, at) = (&start.action_id, start.by(), times::show(start.time));
        self.plan.summary = format!("the state before action {id}{by}{program} at {at}");
        (self.time, self.action) = (times::shifted(start.time, -1), id.clone());
        self.undone = changes.iter().map(Change::key).collect();
        if start.is_programs() {
            self.plan.notes.push(
                "a program did this, and may do it again: correct its source, or suspend it".into(),
            );
        }
        self.plan.notes.extend(extent.warnings(start.time));
        self.check_whole(changes)?;
        let mut lasts: HashMap<_, _> = changes.iter().map(|it| (it.key(), it)).collect();
        for first in changes {
            let Some(last) = lasts.remove(&first.key()) else { continue };
            if let Some(target) = self.target_of(first) {
                self.undo_object(target, first, last)?;
            }
        }

        self.finish()
    }

    /// Reports if the history may have dropped the first changes of the action.
    fn check_whole(&mut self, changes: &[Change]) -> anyhow::Result<()> {
        // An ID begins with the second of the action's start.
        let start = self.action.get(..8).and_then(|it| i64::from_str_radix(it, 16).ok());
        let Some(start) = start else { return Ok(()) };
        let namespaces: BTreeSet<_> = changes.iter().map(|it| it.namespace.as_str()).collect();
        for name in namespaces.into_iter().filter(|it| !it.is_empty()) {
            if self.view.trimmed_until(name)?.is_some_and(|it| it.as_second() >= start) {
                self.plan.unresolved(format!(
                    "the history may have dropped a part of this action in namespace {name}; compare with a backup"
                ));
            }
        }
        Ok(())
    }

    /// Plans for one object, given the action's first and last change of it.
    pub(super) fn undo_object(
        &mut self,
        target: Target,
        first: &Change,
        last: &Change,
    ) -> anyhow::Result<()> {
        let current = self.view.find(&target.path())?;
        let (mut before, mut after) = (first.before.clone(), last.after.clone());
        if target.is("secrets") {
            before = self.secret(&target, first.revision())?;
            after = match &current {
                Some(now) if meta(now, "resourceVersion") == last.resource_version => {
                    current.clone()
                }
                _ => self.secret(&target, last.revision() + 1)?,
            };
        }
        if first.operation == Operation::Created {
            self.check_revision(&target, first)?;
            // A busy program's installation and prune can be one action, and undoing both deletes the rest.
            anyhow::ensure!(
                !(first.is_programs()
                    && last.is_deletion()
                    && current.as_ref().is_none_or(is_terminating)
                    && first.after.as_ref().is_some_and(|it| !desired::is_generated(it))),
                "this program both created and deleted {target} without a pause, so it is unclear \
                 how far to go back; restore objects by name: {}",
                suggested::undo(target.arguments())
            );
            if let Some(current) = current.filter(|it| !is_terminating(it) && !last.is_deletion()) {
                self.remove(target, current, after.as_ref());
            }
            return Ok(());
        }
        if last.is_deletion() && self.is_installed_again(&target)? {
            return Ok(());
        }
        let Some(object) = before else {
            let why = if target.is("secrets") {
                self.plan.trash.absence()
            } else {
                "its past cannot be read"
            };
            let note = format!("{target} cannot be restored: {why}");
            match &current {
                None if target.is("secrets") => self.plan.lose_secrets(vec![target], note),
                Some(now) if last.is_deletion() && !is_terminating(now) => self.plan.leave(note),
                _ => self.plan.unresolved(note),
            }
            return Ok(());
        };
        let mut is_deleted = last.is_deletion();
        if first.is_deletion() && !is_deleted {
            // An interrupted undo may have deleted the replacement.
            let deletion = self.view.last_of(&target, desired::begins_deletion)?;
            is_deleted = deletion.is_some_and(Change::is_undo);
        }
        let edited = after.filter(|_| !is_deleted);
        let earlier = Earlier { time: times::shifted(first.time, -1), object, edited };
        self.restore(&target, current, earlier, is_deleted)
    }

    /// Plans for an object that existed before the action.
    fn restore(
        &mut self,
        target: &Target,
        current: Option<Value>,
        mut earlier: Earlier,
        is_deleted: bool,
    ) -> anyhow::Result<()> {
        let Earlier { object, edited, .. } = &earlier;
        let went = edited.as_ref().is_none_or(|it| meta(it, "uid") != meta(object, "uid"));
        let has_data = target.is(CLAIMS) || target.is("secrets");
        if is_terminating(object) && (has_data || !desired::is_generated(object)) {
            self.plan.advise(target, "was being deleted before");
        } else if went
            && !has_data
            && desired::is_generated(object)
            && !desired::holds_state(object)
        {
            self.plan
                .notes
                .push(format!("left to their controllers: deleted {}", target.resource.plural));
            if !target.is("pods") {
                // Its controller recreates it, but not the data that it owned.
                self.add_owner(earlier.time, target, object);
                self.plan.deleted.remove(meta(object, "uid"));
            }
        } else if went && self.has_finished(target, object)? {
            self.plan.leave(format!("left out, so that it does not run again: {target}"));
            if current.is_some_and(|it| {
                is_terminating(&it) && !objects::foreign_finalizers(&it).is_empty()
            }) {
                self.plan.advise(target, "is still being deleted, and its finalizers will run; to keep it, which may run it again");
            }
        } else if went && self.leave_interrupted(target, object)? {
        } else if !is_deleted
            && current.as_ref().zip(edited.as_ref()).is_none_or(|(now, then)| {
                is_terminating(now) || meta(now, "uid") != meta(then, "uid")
            })
        {
            self.plan.unedited.insert(meta(object, "uid").into(), (target.clone(), object.clone()));
        } else if let Some(current) = current.as_ref().filter(|it| is_terminating(it)) {
            let is_ours = meta(current, "uid") == meta(object, "uid")
                || self
                    .view
                    .last_of(target, desired::begins_deletion)?
                    .is_some_and(|it| it.is_undo() || it.action_id == self.action);
            if is_ours || target.is(CLAIMS) {
                self.terminating(target, current, true)?;
            } else {
                self.plan.advise(target, "is being deleted by a newer action; to take that back");
            }
        } else {
            if is_deleted && current.is_some() && !target.is(CLAIMS) {
                self.missing(target.clone(), earlier.object.clone())?;
            } else {
                self.restore_object(target, current, &earlier)?;
            }
            earlier.edited.take_if(|_| went);
            self.restore_contents(target, earlier)?;
        }
        Ok(())
    }

    pub(super) fn may_hold_data(&self, target: &Target, current: &Value) -> bool {
        ["namespaces", "nodes", CLAIMS, VOLUMES].iter().any(|id| target.is(id))
            || !KNOWN_GROUPS.contains(&target.resource.group.as_str())
            || current["spec"][RETENTION]["whenDeleted"] == "Delete"
            || target.is("secrets") && !self.plan.trash.is_on()
            || target.is("secrets") && self.plan.rewinds && secrets::is_never_kept(current)
    }

    /// A new claim whose workload named this Secret. Only the history still has a deleted workload.
    fn claim_locked_by(&self, secret: &Target) -> Option<String> {
        let path = core_path(&secret.namespace, CLAIMS, "");
        let [then, now] = [self.view.at(self.time), self.view].map(|it| it.list(&path));
        let old: Vec<_> = then.unwrap_or_default().iter().map(|it| meta(it, "name")).collect();
        for claim in now.ok()?.iter().map(|it| meta(it, "name")).filter(|it| !old.contains(it)) {
            let later = self.view.history(self.written_in(&secret.namespace));
            let mut written = later.ok()?.changes.iter().flat_map(|it| &it.after);
            if written.any(|it| mounts(it, claim) && names(it, secret)) {
                return Some(claim.into());
            }
        }
        None
    }

    /// A workload that a later action has made depend on a Secret or ConfigMap.
    fn newer_user(&self, target: &Target) -> Option<Target> {
        if self.plan.rewinds || !target.is("secrets") && !target.is("configmaps") {
            return None;
        }
        let needs = |object: &Value| why::requires(object, target);
        let later = self.view.history(self.written_in(&target.namespace)).ok()?.changes.iter();
        later
            .filter(|it| it.action_id != self.action && !it.is_undo())
            .filter(|it| {
                it.after.as_ref().is_some_and(|it| !desired::is_generated(it) && needs(it))
            })
            .filter(|it| !it.before.as_ref().is_some_and(needs))
            .filter_map(|it| it.target(self.catalog).ok())
            .find(|it| self.view.get(&it.path()).is_ok_and(|it| needs(&it)))
    }

    /// Adds the deletion of what the action `created`, unless data or a later change would go with it.
    pub(super) fn remove(&mut self, target: Target, current: Value, created: Option<&Value>) {
        if self.may_hold_data(&target, &current) {
            self.plan.keep(target, current, "deleting it could delete data");
        } else if desired::has_ended(&current) {
            self.plan.leave(format!("{target} has run, which cannot be taken back"));
        } else if created.is_none_or(|it| {
            meta(it, "uid") != meta(&current, "uid") || desired::differs(&current, it)
        }) {
            self.plan.keep(target, current, "it was changed since");
        } else if target.is("secrets")
            && let Some(claim) = self.claim_locked_by(&target)
        {
            self.plan.leave(format!("{target} is new, but stays: the data of {claim} may need it"));
        } else if let Some(user) = self.newer_user(&target) {
            self.plan.leave(format!("{target} is new, but stays: {user} has come to need it"));
        } else {
            self.plan.removals.push((target, current));
        }
    }
}
