//! Keeps what running programs wrote for themselves when a namespace goes back to a time.
//!
//! A leader lock describes data that has moved on. It keeps its newest state, or returns with it, and
//! only the edits of others are taken back. The server says which changes are a program's own.

use kijabi_model::look::Look as _;
use serde_json::Value;

use super::Planner;
use super::earlier::Earlier;
use super::facts::Answer;
use super::revert::revert;
use crate::desired::{self, begins_deletion, desired_state};
use crate::history_api::{Change, Filter, Operation};
use crate::objects::meta;
use crate::resources::Target;
use crate::suggested;

/// The kinds whose pod template is at this pointer.
const WORKLOADS: [(&str, &str); 4] = [
    ("deployments.apps", "/spec/template"),
    ("statefulsets.apps", "/spec/template"),
    ("daemonsets.apps", "/spec/template"),
    ("cronjobs.batch", "/spec/jobTemplate"),
];

/// Such an update may be a program's, so it stays, or a person's, so the undo is incomplete.
fn lacks_author(change: &Change) -> bool {
    change.operation == Operation::Updated && change.verb.is_empty()
}

/// Whether the object counts as one that has state. Merged changes may hide it, except in a workload.
fn shows_state(change: &Change) -> bool {
    change.state
        || lacks_author(change)
            && change.missing_since.is_some()
            && WORKLOADS.iter().all(|it| it.0 != change.resource)
}

impl<'a> Planner<'a> {
    /// What was written in a namespace since `self.time`, other than by the cluster itself.
    pub(super) fn changes_in(&self, namespace: &str) -> anyhow::Result<&'a Answer> {
        self.view.history(Filter { without_objects: true, ..self.written_in(namespace) })
    }

    pub(super) fn written_in(&self, namespace: &str) -> Filter {
        let all = Filter { marks_state: true, ..Filter::within(namespace) };
        all.after(self.time).omitting("status,events,automatic")
    }

    /// Finds the objects that have state.
    pub(super) fn find_state(&mut self, namespace: &str) -> anyhow::Result<()> {
        for change in &self.changes_in(namespace)?.changes {
            self.stateful.entry(change.key()).or_default().push(change);
        }
        self.stateful.retain(|_, changes| changes.iter().any(|it| shows_state(it)));
        Ok(())
    }

    /// Names an object that is left as `kept`. The undo is incomplete if that may hold a mistake: an
    /// edit of an unknown author, or what a pipeline did to a workload.
    fn spare(&mut self, target: &Target, kept: Option<&Value>) {
        self.plan.spare(target);
        let mut changes = self.stateful.get(&target.key()).into_iter().flatten();
        let is_unknown = changes.any(|it| lacks_author(it));
        let template = WORKLOADS.iter().find(|it| target.is(it.0)).map(|it| it.1);
        if !is_unknown && template.is_none() {
            return;
        }
        let then = self.state_at(target, self.time);
        let is_same = match (&then, kept, template.filter(|_| !is_unknown)) {
            (Ok(Some(then)), Some(kept), Some(part)) => then.pointer(part) == kept.pointer(part),
            (Ok(Some(then)), Some(kept), None) => !desired::differs(kept, then),
            (then, kept, _) => matches!((then, kept), (Ok(None), None)),
        };
        let what = if is_unknown { "a change of an unknown author" } else { "a program's change" };
        let command = match then {
            Ok(None) => suggested::delete(target.arguments()),
            _ => target.command_for(self.time),
        };
        let note = format!("{target} keeps {what}. If that is safe to take back: {command}");
        if !is_same && !self.plan.unresolved.contains(&note) {
            self.plan.unresolved(note);
        }
    }

    /// The start of the object's last deletion since `self.time` and before `revision`.
    fn deletion_before(
        &self,
        target: &Target,
        revision: i64,
    ) -> anyhow::Result<Option<&'a Change>> {
        let deletions = Filter::of(target).after(self.time).omitting("edits");
        self.view.last(deletions, |it| begins_deletion(it) && it.revision() < revision)
    }

    /// The last deletion of an object that has state, and whether it was the program's own.
    fn last_deletion(&self, target: &Target) -> anyhow::Result<Option<(&'a Change, bool)>> {
        let Some(changes) = self.stateful.get(&target.key()) else { return Ok(None) };
        let is_own = |deletion: &Change| {
            changes.iter().any(|it| it.state && it.revision() == deletion.revision())
        };
        Ok(self.deletion_before(target, i64::MAX)?.map(|it| (it, is_own(it))))
    }

    /// Whether a program deleted it, or all of its owners, so that it stays deleted.
    pub(super) fn stays_deleted(
        &mut self,
        target: &Target,
        object: &Value,
    ) -> anyhow::Result<bool> {
        if let Some((_, true)) = self.last_deletion(target)? {
            // One that exists again is left to `keep_state`.
            if self.view.is_missing(&target.path()) {
                self.spare(target, None);
            }
            self.plan.spare(target);
            self.discarded.insert(meta(object, "uid").into());
            return Ok(true);
        }
        let owners = object["metadata"].list("ownerReferences");
        Ok(!owners.is_empty() && owners.iter().all(|it| self.discarded.contains(it.text("uid"))))
    }

    /// What a deleted object comes back as: `earlier`, unless a program has written to it since.
    pub(super) fn with_last_state(
        &mut self,
        target: &Target,
        earlier: Value,
    ) -> anyhow::Result<Value> {
        let Some((deletion, _)) = self.last_deletion(target)? else { return Ok(earlier) };
        let is_edited = self.others_changes(target).iter().any(|it| !it.is_deletion());
        let last = match &deletion.before {
            Some(last) => Some(self.without_others_edits(target, last)?),
            None if target.is("secrets") && !is_edited => {
                self.secret(target, deletion.revision())?
            }
            None => None,
        };
        if last.is_some() {
            self.spare(target, last.as_ref());
        }
        Ok(last.unwrap_or(earlier))
    }

    /// Plans for an existing object that has state. Returns false if it is to go back as a whole.
    pub(super) fn keep_state(&mut self, target: &Target, current: &Value) -> anyhow::Result<bool> {
        let Some(changes) = self.stateful.get(&target.key()) else { return Ok(false) };
        let mut creations = changes.iter().filter(|it| it.operation == Operation::Created);
        let is_deployed = creations.clone().next().is_some_and(|it| !it.state);
        let is_regenerated = creations.next_back().is_some_and(|it| it.state)
            && matches!(self.last_deletion(target)?, Some((_, false)));
        let is_edited = !self.others_changes(target).is_empty();
        if target.is("secrets") && (is_edited || is_regenerated) {
            // The history has no content with which to tell the edits apart.
            return Ok(false);
        } else if is_edited || is_regenerated {
            match self.state_at(target, self.time)? {
                None if is_deployed => return Ok(false),
                Some(then) if is_regenerated && desired::differs(current, &then) => {
                    self.plan.unresolved(format!(
                        "{target} was deleted, and a running program has created it again. If that is safe to overwrite: {}",
                        target.command_for(self.time)
                    ));
                }
                _ => {}
            }
            let object = self.without_others_edits(target, current)?;
            let earlier = Earlier { time: self.time, object, edited: None };
            self.restore_object(target, Some(current.clone()), &earlier)?;
            self.spare(target, Some(&earlier.object));
        } else {
            self.spare(target, Some(current));
        }
        Ok(true)
    }

    fn others_changes(&self, target: &Target) -> Vec<&'a Change> {
        let changes = self.stateful.get(&target.key()).into_iter().flatten();
        changes.copied().filter(|it| !it.state && !lacks_author(it)).collect()
    }

    /// `latest` without the edits that are not the program's own. To create an object again counts as
    /// an edit of the one that was deleted.
    fn without_others_edits(&mut self, target: &Target, latest: &Value) -> anyhow::Result<Value> {
        let (mut wanted, mut uid) = (desired_state(latest), meta(latest, "uid"));
        let mut managers = latest["metadata"]["managedFields"].clone();
        let mut is_whole = true;
        for change in self.others_changes(target).into_iter().rev().filter(|it| !it.is_deletion()) {
            let (since, until) = (Some(change.time), Some(change.time));
            let found = self.view.history(Filter { since, until, ..Filter::of(target) })?;
            let edit = found.changes.iter().find(|it| it.revision() == change.revision());
            let Some(after) = edit.and_then(|it| it.after.as_ref()) else {
                is_whole = false;
                continue;
            };
            let source = match change.operation {
                Operation::Created => self.deletion_before(target, change.revision())?,
                _ => edit,
            };
            let before = source.and_then(|it| it.before.as_ref());
            let Some(before) = before.filter(|_| meta(after, "uid") == uid) else { continue };
            uid = meta(before, "uid");
            let [old, new] = [before, after].map(desired_state);
            if [&old, &new].iter().all(|it| it["apiVersion"] == latest["apiVersion"]) {
                let (reverted, kept) = revert(&old, &new, &wanted);
                (wanted, is_whole) = (reverted, is_whole && kept.iter().all(|it| !it.1));
                let [old, new] = [before, after].map(|it| &it["metadata"]["managedFields"]);
                managers = revert(old, new, &managers).0;
            } else {
                is_whole &= old == new;
            }
        }
        if !is_whole {
            self.plan.unresolved(format!(
                "{target} keeps an edit that cannot be told from a running program's state. If that is safe to overwrite: {}",
                target.command_for(self.time)
            ));
        }
        let mut object = desired::update(latest, &wanted);
        object["metadata"]["managedFields"] = managers;
        Ok(object)
    }
}
