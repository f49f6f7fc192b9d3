//! Finds the version of an object to restore. Later changes by controllers and autoscalers are kept.

use anyhow::{Context as _, bail, ensure};
use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::Planner;
use super::facts::View;
use super::plan::is_left_out;
use super::revert::revert;
use super::{secrets, volumes};
use crate::desired::{begins_deletion, desired_state, is_users_edit};
use crate::history_api::{Change, Extent, Filter, Operation};
use crate::objects::{self, meta};
use crate::resources::{CLAIMS, Target, VOLUMES};
use crate::{limits, suggested, times};

#[derive(Clone)]
pub(super) struct Earlier {
    pub(super) time: Timestamp,
    pub(super) object: Value,
    /// When a single edit is undone, the object after that edit.
    pub(super) edited: Option<Value>,
}

impl Planner<'_> {
    pub(super) fn state_at(
        &self,
        target: &Target,
        time: Timestamp,
    ) -> anyhow::Result<Option<Value>> {
        if !target.is("secrets") {
            return self.view.at(time).find(&target.path());
        }
        match self.view.history(Filter::of(target).after(time))?.changes.first() {
            None => self.view.find(&target.path()),
            Some(next) if next.operation == Operation::Created => Ok(None),
            Some(it) => {
                secrets::before(self.view, &self.plan.trash, target, it.revision()).map(Some)
            }
        }
    }

    pub(super) fn version_at(
        &mut self,
        target: &Target,
        time: Timestamp,
    ) -> anyhow::Result<Earlier> {
        self.plan.summary = format!("{target} as it was at {}", times::show(time));
        let absent = || format!("{} did not exist at {}", target.in_full(), times::show(time));
        Ok(Earlier {
            time,
            object: self.state_at(target, time)?.with_context(absent)?,
            edited: None,
        })
    }

    /// Before the last deletion, or the last edit by a user.
    pub(super) fn before_last_change(
        &mut self,
        target: &Target,
        extent: &Extent,
    ) -> anyhow::Result<Earlier> {
        let (view, plan) = (self.view, &mut self.plan);
        let mut change = last_change(view, target, extent)?.clone();
        plan.notes.extend(already_undone_note(view, target, &change)?);
        let is_deletion = begins_deletion(&change);
        if target.is("secrets") {
            change.before = Some(secrets::before(view, &plan.trash, target, change.revision())?);
        }
        plan.notes.extend(wider_action(view, &change));
        let what = if is_deletion { "deletion" } else { "change" };
        let (by, at) = (change.by(), times::show(change.time));
        plan.summary = format!("{target} as it was before the {what}{by} at {at}");
        plan.notes.extend(change.gap());
        Ok(Earlier {
            time: change.missing_since.unwrap_or_else(|| times::shifted(change.time, -1)),
            object: change.before.context("the history has no earlier state of it")?,
            edited: change.after.filter(|_| !is_deletion),
        })
    }

    /// A claim that the history has lost, as the trash keeps it with its volume.
    pub(super) fn before_trash(&mut self, target: &Target) -> anyhow::Result<Option<Earlier>> {
        if !target.is(CLAIMS) {
            return Ok(None);
        }
        let mut found = self.trashed_claims(&target.namespace, self.to)?;
        found.retain(|it| meta(&it.object, "name") == target.name);
        self.plan.summary = format!("{target} as the trash keeps it");
        Ok(if self.to.is_some() { found.into_iter().next() } else { found.pop() })
    }

    /// The claims of a namespace's trashed volumes, oldest first; with a time, those that existed then.
    pub(super) fn trashed_claims(
        &self,
        namespace: &str,
        time: Option<Timestamp>,
    ) -> anyhow::Result<Vec<Earlier>> {
        let trash = self.view.trash(&[("resource", VOLUMES), ("namespace", namespace)], 0)?;
        let mut found = Vec::new();
        for item in trash.items.iter().filter(|it| Some(it.time) > time) {
            let Ok(Some(object)) = self.view.find(&item.claim_path()) else { continue };
            let created = objects::time(&object["metadata"]["creationTimestamp"]);
            if time.is_none() || created <= time {
                let time = time.unwrap_or_else(|| times::shifted(item.time, -1));
                found.push(Earlier { time, object, edited: None });
            }
        }
        Ok(found)
    }

    /// The desired state for `current`.
    pub(super) fn wanted(
        &mut self,
        target: &Target,
        current: &Value,
        earlier: &Earlier,
    ) -> anyhow::Result<Value> {
        let (mut wanted, mut kept) = (earlier.object.clone(), Vec::new());
        let is_comparable = |after: &&Value| {
            after["apiVersion"] == current["apiVersion"]
                && meta(after, "uid") == meta(current, "uid")
        };
        if let Some(after) = earlier.edited.as_ref().filter(is_comparable) {
            (wanted, kept) = revert(
                &desired_state(&earlier.object),
                &desired_state(after),
                &desired_state(current),
            );
            let [before, after, now] =
                [&earlier.object, after, current].map(|it| &it["metadata"]["managedFields"]);
            wanted["metadata"]["managedFields"] = revert(before, after, now).0;
        } else if replicas(&wanted).zip(replicas(current)).is_some_and(|(then, now)| then != now) {
            let filter =
                Filter { since: Some(earlier.time), ..Filter::of(target).omitting("status") };
            let scales =
                |it: &Change| it.before.as_ref().map(replicas) != it.after.as_ref().map(replicas);
            if self.view.last(filter, scales)?.is_some_and(|it| it.automatic)
                && !self.newly_scaled.contains(&target.key())
            {
                wanted["spec"]["replicas"] = current["spec"]["replicas"].clone();
                kept.push(("spec.replicas".to_owned(), false));
            }
        }
        self.keep_suspended(target, current, &mut wanted)?;
        let fields = kept.iter().map(|it| &*it.0).collect::<Vec<_>>().join(", ");
        let note = format!("left as it was set since: {fields} of {target}");
        if kept.iter().any(|it| it.1) {
            self.plan
                .unresolved(format!("{note}; to overwrite it: {}", target.command_for(self.time)));
        } else if !kept.is_empty() && self.plan.is_of_object {
            self.plan.leave(format!("left as a controller has set it since: {fields}"));
        } else if !kept.is_empty() {
            self.plan.leave(note);
        }
        Ok(wanted)
    }
}

pub(super) fn replicas(object: &Value) -> Option<i64> {
    object["spec"].int_opt("replicas")
}

/// A note if the command that made a change also changed other objects.
fn wider_action(view: View<'_>, change: &Change) -> Option<String> {
    let line = change.undo_command()?;
    let filter =
        Filter { action: change.action_id.clone(), without_objects: true, ..Filter::default() };
    let is_other = |it: &Change| !is_left_out(&it.resource) && it.object() != change.object();
    let other = view.last(filter, is_other).ok()??;
    Some(format!(
        "the same action also changed others, such as {}; for all of it: {line}",
        other.object()
    ))
}

/// A note if the edit has already been undone.
fn already_undone_note(
    view: View<'_>,
    target: &Target,
    edit: &Change,
) -> anyhow::Result<Option<String>> {
    if begins_deletion(edit) {
        return Ok(None);
    }
    let later =
        view.history(Filter { since: Some(edit.time), ..Filter::of(target).omitting("status") })?;
    let undo = later
        .changes
        .iter()
        .find(|it| it.revision() > edit.revision() && it.is_undo() && is_users_edit(it));
    Ok(undo.map(|undo| {
        let sides = undo.after.as_ref().zip(undo.before.clone());
        let caveat = sides.and_then(|(now, mut then)| volumes::spare_data(target, now, &mut then));
        let caveat = caveat.map(|it| format!(" ({it})")).unwrap_or_default();
        let command = target.command_for(times::shifted(undo.time, -1));
        format!("an undo has changed it since; to take that back{caveat}: {command}")
    }))
}

/// An undo's edit counts only if there is no other change, so that a second undo finds the same one.
fn last_change<'a>(view: View<'a>, target: &Target, extent: &Extent) -> anyhow::Result<&'a Change> {
    let is_edit =
        |it: &Change| !it.before.as_ref().is_some_and(objects::is_terminating) && is_users_edit(it);
    let is_it = |it: &Change| {
        it.operation == Operation::Erased || begins_deletion(it) || is_edit(it) && !it.is_undo()
    };
    let (mut found, name) = (view.last_of(target, is_it)?, target.in_full());
    view.barrier()?;
    if found.is_none() {
        let all = view.history(Filter::of(target).omitting("status"))?;
        ensure!(
            !all.has_more,
            "none of the last {} changes of {name} is a user's: use --to",
            limits::CHANGES_READ
        );
        found = all.changes.iter().find(|it| is_edit(it));
    }
    match found {
        Some(change) if change.operation == Operation::Erased => {
            bail!("the past of {target} was erased at {}", times::show(change.time))
        }
        Some(change) => Ok(change),
        None if target.is("namespaces") => bail!(
            "found no earlier state of {name} that a user changed; for the last action in it: {}",
            suggested::undo(format!("-n {}", target.name))
        ),
        None => bail!("found no earlier state of {name} that a user changed; {}", extent.text()),
    }
}
