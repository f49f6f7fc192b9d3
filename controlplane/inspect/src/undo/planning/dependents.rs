//! Restores the objects that an operator or the garbage collector deleted along with their owner.

use std::collections::BTreeSet;

use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::cascade::is_state_of;
use super::ownership::{self, Uids};
use super::plan::is_left_out;
use super::survivors::Inventory;
use super::{Planner, secrets};
use crate::desired::{self, begins_deletion};
use crate::history_api::{Change, Filter, Operation};
use crate::objects::{self, meta};
use crate::resources::{CLAIMS, Target};
use crate::times::shifted;

/// How long after their owner dependents are looked for, in milliseconds.
pub(super) const COLLECTION_TIME: i64 = 600_000;
/// How long after a deletion another may be its effect without other evidence, in milliseconds.
const REACTION_TIME: i64 = 10_000;

/// After this many milliseconds without a deletion, a clean-up counts as ended.
const CLEAN_UP_PAUSE: i64 = 2_000;

/// A deleted object that may have had dependents.
#[derive(Clone)]
pub(super) struct Owner {
    pub(super) target: Target,
    pub(super) object: Value,
    /// A time before the owner's deletion.
    pub(super) time: Timestamp,
}

impl Owner {
    /// Whether the owner's status lists the deleted object, or that object has a label naming the
    /// owner.
    fn managed(&self, listed: &BTreeSet<&str>, deletion: &Change) -> bool {
        let Target { namespace, name, .. } = &self.target;
        let labels = deletion.before.iter().flat_map(|it| it["metadata"].entries("labels"));
        let labels: Vec<_> = labels.filter_map(|it| it.1.as_str()).collect();
        let is_near = ["", namespace].contains(&deletion.namespace.as_str());
        listed.contains(&*deletion.name) && (is_near || listed.contains(&*deletion.namespace))
            || labels.contains(&name.as_str()) && (is_near || labels.contains(&namespace.as_str()))
    }
}

impl<'a> Planner<'a> {
    /// The changes that began or ended a deletion, oldest first.
    fn deletions(
        &mut self,
        namespace: &str,
        since: Timestamp,
        until: Timestamp,
    ) -> anyhow::Result<&'a [Change]> {
        let (since, until) = (Some(since), Some(until));
        let filter = Filter { namespace: namespace.into(), since, until, ..Filter::default() };
        let found = self.view.history(filter.omitting("edits,events"))?;
        if found.has_more {
            self.plan.unresolved(
                "there are too many deletions to find all dependents: use `undo namespace/NAME --to`".into(),
            );
        }
        self.refresh_trash(&found.changes)?;
        Ok(&found.changes)
    }

    /// The write that ended a deletion which finalizers had held up.
    fn finalized(&self, owner: &Owner) -> anyhow::Result<Option<&'a Change>> {
        if objects::foreign_finalizers(&owner.object).is_empty() && !owner.target.is("namespaces") {
            return Ok(None);
        }
        let is_it = |it: &Value| meta(it, "uid") == meta(&owner.object, "uid");
        self.view.last_of(&owner.target, |it| {
            it.operation == Operation::Deleted && it.before.as_ref().is_some_and(is_it)
        })
    }

    /// Restores what operators deleted while finalizing the owners. A GitOps controller would
    /// otherwise reinstall it on empty volumes.
    pub(super) fn clean_ups(&mut self) -> anyhow::Result<()> {
        let mut next = 0;
        while let Some(owner) = self.owners.get(next).cloned() {
            next += 1;
            if objects::foreign_finalizers(&owner.object).is_empty() {
                continue;
            }
            let Some(end) = self.finalized(&owner)? else { continue };
            let listed = secrets::words(&owner.object["status"]);
            // The operator may not notice immediately that an undo removed the finalizer.
            let until = shifted(end.time, if end.is_undo() { REACTION_TIME } else { 0 });
            let mut last = end.time;
            for change in self.deletions("", owner.time, until)? {
                let is_same_action = !end.action_id.is_empty() && change.action_id == end.action_id;
                let is_clean_up = change.is_programs()
                    && begins_deletion(change)
                    && (!end.is_programs() || change.user == end.user)
                    && (owner.managed(&listed, change)
                        || is_same_action && change.namespace == end.namespace);
                if is_clean_up
                    && !self.whole_namespaces.contains(&change.namespace)
                    && !is_left_out(&change.resource)
                    && let Ok(target) = change.target(self.catalog)
                    && self.undone.insert(change.key())
                {
                    self.plan.clean_ups.insert(change.action_id.clone());
                    self.plan.notes.push(format!(
                        "this includes what the controller of {} deleted with it",
                        owner.target
                    ));
                    self.undo_object(target, change, change)?;
                    last = last.max(change.time);
                }
            }
            if end.is_undo() && !listed.is_empty() {
                let now = objects::time(&self.view.get("/history")?["now"]);
                self.plan.is_unsettled |= now < Some(shifted(last, CLEAN_UP_PAUSE));
            }
        }
        Ok(())
    }

    /// Restores garbage-collected objects that no controller recreates. Secrets are always
    /// restored, because an operator would generate a different password.
    pub(super) fn dependents(&mut self, inventory: &Inventory) -> anyhow::Result<()> {
        let owners = std::mem::take(&mut self.owners);
        let Some(first) = owners.iter().min_by_key(|it| it.time) else { return Ok(()) };
        let mut last = first.time;
        for owner in &owners {
            last = last.max(self.finalized(owner)?.map_or(owner.time, |it| it.time));
        }
        let is_local = owners.iter().all(|it| it.target.namespace == first.target.namespace);
        let namespace = if is_local { &first.target.namespace } else { "" };
        let deletions = self.deletions(namespace, first.time, shifted(last, COLLECTION_TIME))?;
        let mut gone: Uids = owners.iter().map(|it| meta(&it.object, "uid").into()).collect();
        let mut open: Vec<_> = deletions.iter().filter(|it| begins_deletion(it)).collect();
        for change in open.extract_if(.., |it| self.whole_namespaces.contains(&it.namespace)) {
            if change.before.is_none() && change.resource != "secrets" {
                let object = change.object();
                self.plan
                    .unresolved(format!("{object} cannot be restored: its past cannot be read"));
            }
        }
        loop {
            let found: Vec<_> = open.extract_if(.., |it| self.was_owned(it, &gone)).collect();
            if found.is_empty() {
                break;
            }
            for change in found {
                gone.extend(self.dependent(change)?);
            }
        }
        self.await_collection(inventory, &gone);
        self.unkept_secrets(deletions, &gone)
    }

    fn was_owned(&self, deletion: &Change, owners: &Uids) -> bool {
        if deletion.resource == "secrets" {
            let item = self.plan.trash.secret_before(
                &deletion.namespace,
                &deletion.name,
                deletion.revision(),
            );
            return item.is_some_and(|it| it.owners.iter().any(|uid| owners.contains(uid)));
        }
        let mut references =
            deletion.before.iter().flat_map(|it| it["metadata"].list("ownerReferences"));
        references.any(|it| owners.contains(it.text("uid")))
    }

    /// Plans for one deleted dependent, and returns its UID.
    fn dependent(&mut self, change: &Change) -> anyhow::Result<Option<String>> {
        let Some(target) = self.target_of(change) else { return Ok(None) };
        let is_secret = target.is("secrets");
        let object = if is_secret {
            self.secret(&target, change.revision())?
        } else {
            change.before.clone()
        };
        let Some(object) = object.map(|it| self.plan.without_edit(it)) else {
            self.lose_owned_secret(target, "went with it");
            return Ok(None);
        };
        let (uid, controller) = (meta(&object, "uid").to_owned(), objects::controller(&object));
        if target.is(CLAIMS) {
            if controller.is_none_or(|it| it["kind"] != "Pod") {
                // It may have been read before its deletion.
                let known = self.view.find(&target.path())?;
                self.plan.is_unsettled |= known.is_some_and(|it| meta(&it, "uid") == uid);
                self.plan.deleted.insert(uid.clone());
                self.restore_claim(target, object, shifted(change.time, -1))?;
            }
        } else if !is_secret
            && desired::is_generated(&object)
            && controller.is_none_or(|it| it["kind"] != "Namespace")
            && !is_state_of(&object, &self.plan.deleted)
        {
            if controller.is_some_and(|it| self.plan.deleted.contains(it.text("uid"))) {
                self.plan.expect_ready(&target, &object);
            }
        } else if desired::has_ended(&object) {
            self.plan.notes.push(format!("left out, so that it does not run again: {target}"));
        } else {
            self.plan.deleted.insert(uid.clone());
            self.missing(self.catalog.in_version(&target, object.text("apiVersion"))?, object)?;
        }
        Ok(Some(uid))
    }

    /// The dependents of an owner that is not created cannot be attached to anything. They come back
    /// from the history once they have been collected.
    fn await_collection(&mut self, inventory: &Inventory, gone: &Uids) {
        let mut abandoned = gone - &self.plan.created();
        for (_, object) in inventory.objects.iter().filter(|it| !objects::is_terminating(&it.1)) {
            abandoned.remove(meta(object, "uid"));
        }
        let doomed =
            ownership::descendants(&inventory.objects, abandoned.iter().map(String::as_str));
        let matters =
            |(target, object): &&(Target, Value)| !ownership::is_disposable(target, object);
        for (target, _) in doomed.into_iter().filter(matters) {
            self.plan.is_unsettled = true;
            self.plan.unresolved(format!(
                "the garbage collector may still delete {target}; after that: {}",
                self.plan.resume_command
            ));
        }
    }

    /// Only the trash knows a Secret's owners. Without its item, a Secret counts as a dependent if the
    /// cluster deleted it soon after one of the owners, and nobody deleted anything else in between.
    fn unkept_secrets(&mut self, deletions: &[Change], gone: &Uids) -> anyhow::Result<()> {
        let mut until = None;
        for change in deletions {
            let Change { namespace, name, time, .. } = change;
            if change.before.as_ref().is_some_and(|it| gone.contains(meta(it, "uid"))) {
                until = Some(shifted(*time, REACTION_TIME));
            } else if !self.plan.namespaces.contains(namespace) || !begins_deletion(change) {
            } else if !change.automatic {
                until = until.filter(|_| self.undone.contains(&change.key()));
            } else if change.resource == "secrets"
                && self.plan.trash.secret_before(namespace, name, change.revision()).is_none()
            {
                let target = self.catalog.named("secrets")?.target(namespace, name);
                if Some(*time) <= until
                    || self.plan.writes.iter().any(|it| secrets::is_needed(&target, it, false))
                {
                    self.lose_owned_secret(target, "may have gone with it");
                }
            }
        }
        Ok(())
    }

    fn lose_owned_secret(&mut self, target: Target, how: &str) {
        if self.view.is_missing(&target.path()) {
            let (name, why) = (target.in_full(), self.plan.trash.absence());
            self.plan.owned_secrets.insert(target.path());
            self.plan
                .lose_secrets(vec![target], format!("{name} {how}, and cannot be restored: {why}"));
        }
    }
}
