//! Plans an undo. This is a pure function of what has been read: no requests, clock or output.

mod action;
pub(super) mod allocations;
mod cascade;
mod dependents;
mod earlier;
pub(super) mod expectations;
pub(super) mod facts;
mod finalizers;
mod helm;
pub(super) mod ownership;
pub(super) mod plan;
mod revert;
mod rewind;
mod runs;
mod schemas;
mod secrets;
mod side_effects;
mod state;
pub(super) mod steps;
pub(super) mod survivors;
pub(super) mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{bail, ensure};
use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::Value;

use self::dependents::Owner;
use self::earlier::Earlier;
use self::facts::View;
use self::plan::{Plan, Write, released_finalizers};
use self::survivors::Inventory;
use crate::history_api::{Change, Extent, Operation};
use crate::objects::{self, meta};
use crate::resources::{CLAIMS, Catalog, DEFINITIONS, Target, VOLUMES};
use crate::session::core_path;
use crate::{desired, suggested, times, yaml_lines};

/// What to undo.
pub(super) enum Subject {
    /// An object's last change, or all since a time.
    Object(Box<Target>, Option<Timestamp>),
    /// All that was written in a namespace since a time.
    Namespace(Box<Target>, Timestamp),
    /// The changes of one action, oldest first, and a line for each newer action.
    Action { changes: Vec<Change>, newer: Vec<String> },
}

pub(super) struct Request {
    pub(super) catalog: Catalog,
    pub(super) extent: Extent,
    pub(super) subject: Subject,
    /// The command that resumes this undo, regardless of later changes.
    pub(super) resume_command: String,
    pub(super) is_confirmed: bool,
    /// Whether programs' own state goes back, too.
    pub(super) includes_state: bool,
}

pub(super) fn plan(view: View<'_>, request: &Request) -> anyhow::Result<Plan> {
    let Request { catalog, extent, subject, resume_command, is_confirmed, includes_state } =
        request;
    let trash = view.trash(&[("resource", "secrets")], 0)?;
    let is_of_object = matches!(subject, Subject::Object(..));
    view.barrier()?;
    let rewinds = matches!(subject, Subject::Namespace(..));
    let (action, owners, whole_namespaces, undone, trash_revision) = Default::default();
    let mut planner = Planner {
        view,
        catalog,
        plan: Plan {
            trash,
            is_of_object,
            rewinds,
            resume_command: resume_command.clone(),
            is_confirmed: *is_confirmed,
            ..Plan::default()
        },
        time: extent.now,
        to: None,
        newly_scaled: BTreeSet::new(),
        action,
        owners,
        whole_namespaces,
        undone,
        trash_revision,
        includes_state: *includes_state,
        stateful: BTreeMap::new(),
        discarded: BTreeSet::new(),
    };
    // Only the state of one object at a given time does not depend on the newest changes.
    if !matches!(subject, Subject::Object(target, Some(_)) if !target.is("namespaces"))
        && let Some(stop) = extent.stop()
    {
        planner.plan.unresolved(format!("later changes are not undone, because {stop}"));
    }
    match subject {
        Subject::Object(target, to) => planner.of_object(extent, target, *to),
        Subject::Namespace(target, to) => {
            let mut plan = planner.of_object(extent, target, Some(*to))?;
            let back = times::rewind_command(&target.name, extent.now);
            if !plan.steps().is_empty() && view.at(extent.now).get(&target.path()).is_ok() {
                plan.notes.push(format!("to take this undo back: {back}"));
            }
            Ok(plan)
        }
        Subject::Action { changes, newer } => {
            let (mut plan, mut newer) = (planner.of_action(extent, changes)?, newer.clone());
            newer.retain(|it| !plan.clean_ups.contains(it.split(' ').next().unwrap_or_default()));
            if !newer.is_empty() {
                plan.notes.push(format!(
                    "newer actions are not undone: {}",
                    objects::abbreviated_list(&newer)
                ));
            }
            Ok(plan)
        }
    }
}

struct Planner<'a> {
    view: View<'a>,
    catalog: &'a Catalog,
    plan: Plan,
    /// The last time before the changes being undone.
    time: Timestamp,
    /// The time that the user named.
    to: Option<Timestamp>,
    /// The keys of the workloads that had no autoscaler then, and lose the one that they got.
    newly_scaled: BTreeSet<[String; 3]>,
    /// The ID of the action; empty for a single object.
    action: String,
    owners: Vec<Owner>,
    /// Namespaces whose contents are restored regardless of owner.
    whole_namespaces: BTreeSet<String>,
    /// The keys of the changes that have been planned for.
    undone: BTreeSet<[String; 3]>,
    /// The newest write of a Secret that the plan's listing of the trash is known to include.
    trash_revision: i64,
    includes_state: bool,
    /// The changes, oldest first, of each object that a running program wrote to for itself.
    stateful: BTreeMap<[String; 3], Vec<&'a Change>>,
    /// The UIDs of the objects that those programs deleted.
    discarded: BTreeSet<String>,
}

impl Planner<'_> {
    fn of_object(
        mut self,
        extent: &Extent,
        target: &Target,
        to: Option<Timestamp>,
    ) -> anyhow::Result<Plan> {
        let current = self.view.find(&target.path())?;
        self.to = to;
        let earlier = match to {
            Some(time) => self.version_at(target, time),
            None => self.before_last_change(target, extent),
        };
        let earlier = earlier.or_else(|error| self.before_trash(target)?.ok_or(error));
        if let Some(current) = current.as_ref().filter(|it| objects::is_terminating(it)) {
            self.plan.summary = format!("{target} as it was before its deletion");
            let is_restorable = !desired::is_generated(current) || desired::holds_state(current);
            self.terminating(target, current, earlier.is_ok() && is_restorable)?;
        } else {
            let earlier = earlier?;
            self.view.barrier()?;
            self.time = earlier.time;
            self.undone.insert(target.key());
            self.plan.notes.extend(extent.warnings(earlier.time));
            self.plan.has_ended =
                target.is("jobs.batch") && self.has_finished(target, &earlier.object)?;
            self.restore_object(target, current, &earlier)?;
            if to.is_some() && target.is("namespaces") && !self.includes_state {
                self.find_state(&target.name)?;
            }
            if self.plan.rewinds {
                self.rewind(&target.name)?;
            }
            self.restore_contents(target, earlier)?;
        }
        self.finish()
    }

    fn finish(mut self) -> anyhow::Result<Plan> {
        self.clean_ups()?;
        self.warn_of_new_namespaces();
        self.view.barrier()?;
        self.plan.namespaces.extend(self.plan.removals.iter().map(|it| it.0.namespace.clone()));
        // Before the history is read, so that a dependent that is deleted meanwhile is in one of them.
        let inventory = Inventory::of(self.view, self.catalog, &self.plan.namespaces);
        self.view.barrier()?;
        self.dependents(&inventory)?;
        for write in self.plan.writes.iter().filter(|it| it.is_custom()) {
            let uid = meta(&write.earlier, "uid");
            if (self.plan.deleted.contains(uid) || desired::has_ended(&write.earlier))
                && self.was_released(&write.target, &write.earlier)?
            {
                self.plan.with_status.insert(uid.into());
            }
        }
        self.check_releases();
        self.plan.postpone();
        self.spare_claims();
        self.spare_scaled_volumes()?;
        self.plan.limit_removals(&inventory);
        if self.plan.rewinds {
            self.leftover_pods()?;
        }
        self.plan.keep_dependents(&inventory);
        let used = |id| allocations::existing(self.view, &self.plan, id);
        let (nodes, services) = (used("nodes")?, used("services")?);
        allocations::resolve(&mut self.plan, nodes, services);
        Ok(self.plan.finished())
    }

    /// Records an object that was deleted after `time`, and may have had dependents.
    fn add_owner(&mut self, time: Timestamp, target: &Target, object: &Value) {
        self.owners.push(Owner { target: target.clone(), object: object.clone(), time });
        self.plan.deleted.insert(meta(object, "uid").into());
        self.plan.namespaces.insert(target.namespace.clone());
    }

    fn is_alive(&self, target: &Target, earlier: &Value) -> anyhow::Result<bool> {
        Ok(self
            .view
            .find(&target.path())?
            .is_some_and(|it| meta(&it, "uid") == meta(earlier, "uid")))
    }

    fn warn_of_new_namespaces(&mut self) {
        let names: BTreeSet<_> = self.plan.writes.iter().map(|it| &it.target.namespace).collect();
        for name in names.into_iter().filter(|it| !it.is_empty()) {
            let path = core_path("", "namespaces", name);
            if let Ok(now) = self.view.get(&path)
                && let Ok(then) = self.view.at(self.time).get(&path)
                && meta(&now, "uid") != meta(&then, "uid")
            {
                self.plan.notes.push(format!(
                    "namespace/{name} was created again since: whoever has rights in it now gets all this"
                ));
            }
        }
    }

    /// `None` if its CRD is gone.
    fn target_of(&mut self, change: &Change) -> Option<Target> {
        let (object, id) = (change.object(), &change.resource);
        let note = format!(
            "{object} needs its definition first: {}",
            suggested::undo(format!("crd/{id}"))
        );
        change.target(self.catalog).inspect_err(|_| self.plan.unresolved(note)).ok()
    }

    /// Plans for a terminating object. A deletion cannot be cancelled, so this retains the volumes
    /// and, if the object `comes_back`, lets the deletion finish without running finalizers.
    fn terminating(
        &mut self,
        target: &Target,
        current: &Value,
        comes_back: bool,
    ) -> anyhow::Result<()> {
        self.during_deletion(target, current)?;
        self.plan.terminating.push((target.clone(), meta(current, "uid").to_owned()));
        if !comes_back
            || target.is(CLAIMS)
            || target.is(VOLUMES) && current["status"]["phase"] != "Bound"
        {
            return Ok(());
        }
        if let Some(why) = self.obstacle_to_creation(target, current) {
            self.refuse_release(target, &why);
            return Ok(());
        }
        self.plan.waits = true;
        let mut held = Inventory::read(self.view, self.catalog.collections_in(target)).objects;
        // Objects that were already terminating are not restored, so their finalizers must run.
        held.retain(|it| !self.was_terminating_before((&it.0, &it.1), (target, current)));
        held.push((target.clone(), current.clone()));
        // A namespace takes its contents with it, whoever owns them.
        let owners = held.iter().filter(|it| !target.is("namespaces") || it.0.is("namespaces"));
        self.plan.leaving.extend(owners.map(|it| meta(&it.1, "uid").to_owned()));
        self.plan.namespaces.insert(target.namespace.clone());
        held.retain(|(target, object)| {
            !released_finalizers(target, object).is_empty()
                && (!target.is("secrets") || self.plan.trash.is_on())
        });
        if held.iter().any(|it| meta(&it.1, "uid") != meta(current, "uid")) {
            self.plan.notes.push(format!("the creation of objects in {target} cannot be tried yet: one that an admission policy or a webhook refuses stays in the history until you relax that"));
        }
        self.plan.releases.extend(held);
        Ok(())
    }

    /// Plans for an object that was replaced by one with different immutable fields. Returns
    /// whether that was the case.
    fn replace(
        &mut self,
        target: &Target,
        current: &Value,
        earlier: &Earlier,
        wanted: &Value,
    ) -> anyhow::Result<bool> {
        let is_frozen = self.plan.rewinds && current.flag("immutable");
        if meta(current, "uid") == meta(&earlier.object, "uid") && !is_frozen {
            return Ok(false);
        }
        let mut update = desired::update(current, wanted);
        if !target.resource.group.contains('.') {
            // A conflict with a status update would hide the validation error.
            yaml_lines::remove(&mut update, "/metadata", &["resourceVersion"]);
        }
        let Some(refusal) = self.view.invalid_update(target, &update) else { return Ok(false) };
        let step = if self.may_hold_data(target, current) {
            format!(
                "Deleting it could delete data; once it is gone: {}",
                target.command_for(self.time)
            )
        } else if let Some(why) =
            self.view.refused_creation(target, &desired::creation(&earlier.object))
        {
            format!("Creating it again would be refused, too: {why}")
        } else if self.plan.rewinds
            || !self.plan.is_of_object
                && earlier.edited.as_ref().is_some_and(|it| !desired::differs(current, it))
        {
            self.plan.notes.push(format!(
                "{target} is deleted and created again, because an immutable field differs"
            ));
            self.plan.removals.push((target.clone(), current.clone()));
            let mut earlier = earlier.object.clone();
            volumes::spare_data(target, current, &mut earlier);
            self.plan.writes.push(Write { target: target.clone(), current: None, earlier });
            return Ok(true);
        } else {
            format!("Delete it, then run: {}", target.command_for(self.time))
        };
        let note = format!("{target} was replaced, and cannot be changed back ({refusal}). {step}");
        if self.plan.is_of_object {
            bail!(note);
        }
        self.plan.unresolved(note);
        Ok(true)
    }

    /// Adds the write of an object. A missing claim is left to `restore_claim`.
    fn restore_object(
        &mut self,
        target: &Target,
        current: Option<Value>,
        earlier: &Earlier,
    ) -> anyhow::Result<()> {
        if current.is_none() && target.is(CLAIMS) {
            return Ok(());
        }
        if let Some(owner) = objects::controller(current.as_ref().unwrap_or(&earlier.object)) {
            let (owner, may_write) = (
                objects::referred(owner),
                current.is_some() || target.is("secrets") || desired::holds_state(&earlier.object),
            );
            ensure!(may_write, "{target} belonged to {owner}, which makes its own: undo that");
            self.plan.notes.push(format!("{owner} controls {target}, and may change it again"));
        }
        let earlier = &mut earlier.clone();
        if earlier.edited.is_none() {
            self.add_late_edits(target, &mut earlier.object)?;
        }
        self.plan.expect_ready(target, &earlier.object);
        // The history has it in the version in which it was stored.
        let versioned = self.catalog.in_version(target, earlier.object.text("apiVersion"))?;
        let current = match current {
            Some(_) if versioned.path() != target.path() => self.view.find(&versioned.path())?,
            current => current,
        };
        let mut wanted = earlier.object.clone();
        if let Some(current) = &current {
            wanted = self.wanted(target, current, earlier)?;
            if let Some(note) = volumes::spare_data(target, current, &mut wanted) {
                self.plan.leave(note);
            }
            if target.is(DEFINITIONS) {
                if self.is_schema_in_use(target, current, &wanted)? {
                    return Ok(());
                }
                self.name_pruned_objects(&wanted, earlier.edited.as_ref().unwrap_or(current))?;
            }
        }
        self.stale_readers(target, earlier.time, &wanted)?;
        if let Some(current) = &current {
            if !desired::differs(current, &wanted) {
                wanted["metadata"]["managedFields"] =
                    earlier.object["metadata"]["managedFields"].clone();
                if !desired::is_unfinished(current, &wanted) {
                    return Ok(());
                }
            } else if self.replace(&versioned, current, earlier, &wanted)? {
                return Ok(());
            }
        }
        self.plan.writes.push(Write { target: versioned, current, earlier: wanted });
        Ok(())
    }

    /// Restores what an object contained, owned or mounted.
    fn restore_contents(&mut self, target: &Target, earlier: Earlier) -> anyhow::Result<()> {
        self.side_effects(target, &earlier)?;
        let (time, is_whole) = (earlier.time, earlier.edited.is_none());
        if is_whole && target.is("namespaces") {
            let is_deleted = !self.is_alive(target, &earlier.object)?;
            if is_deleted {
                self.add_owner(time, target, &earlier.object);
            }
            self.plan.namespaces.insert(target.name.clone());
            self.whole_namespaces.insert(target.name.clone());
            self.contents(&target.name, time, is_deleted)?;
        } else if is_whole {
            self.add_owner(time, target, &earlier.object);
            if target.is(DEFINITIONS) {
                self.custom_objects(&earlier)?;
            }
        }
        if target.is(CLAIMS) {
            self.restore_claim(target.clone(), earlier.object, time)
        } else if is_whole || !target.namespace.is_empty() && earlier.object.has("spec") {
            self.restore_claims_of(target, &earlier.object, time)
        } else {
            Ok(())
        }
    }

    /// Notes an object that exists and differs. If somebody else created it again, the undo is incomplete.
    fn leave_successor(&mut self, target: &Target, current: &Value) -> anyhow::Result<()> {
        if self.plan.rewinds && self.undone.contains(&target.key()) {
            return Ok(());
        } else if let Some(time) =
            self.to.filter(|_| !self.plan.rewinds && !target.namespace.is_empty())
        {
            let command = times::rewind_command(&target.namespace, time);
            self.plan.notes.push(format!("to take back edits and creations, too: {command}"));
        }
        let note = format!("left as it is now, although it differs: {target}");
        let creation = self.view.last_of(target, |it| it.operation == Operation::Created)?;
        if creation.is_some_and(|it| it.time > self.time && !it.is_undo() && !it.automatic)
            && (target.is("secrets") || !desired::is_generated(current))
        {
            self.plan
                .unresolved(format!("{note}; to overwrite it: {}", target.command_for(self.time)));
        } else {
            self.plan.leave(note);
        }
        Ok(())
    }

    /// Adds the creation of a deleted object. One that exists again stays as it is.
    fn missing(&mut self, target: Target, mut earlier: Value) -> anyhow::Result<()> {
        if self.stays_deleted(&target, &earlier)? || self.leave_interrupted(&target, &earlier)? {
            return Ok(());
        }
        let current = self.view.find(&target.path())?;
        if self.plan.rewinds && !self.is_alive(&target, &earlier)? {
            self.plan.deleted.insert(meta(&earlier, "uid").into());
            self.token_holders(&target, &earlier)?;
        } else if !self.plan.rewinds && self.is_installed_again(&target)? {
            return Ok(());
        }
        if let Some(current) = current.as_ref().filter(|it| objects::is_terminating(it)) {
            if self.plan.rewinds
                || objects::foreign_finalizers(current).is_empty()
                    && meta(current, "uid") == meta(&earlier, "uid")
            {
                return self.terminating(&target, current, true);
            }
            self.plan.is_unsettled = true;
            self.plan.advise(&target, "is still being deleted; to bring it back");
            return Ok(());
        }
        if current.is_none() {
            earlier = self.with_last_state(&target, earlier)?;
        }
        self.add_late_edits(&target, &mut earlier)?;
        self.plan.expect_ready(&target, &earlier);
        if let Some(current) = current.as_ref().filter(|it| !desired::is_unfinished(it, &earlier)) {
            if target.is("nodes") {
                earlier = desired::reregistered(current, &earlier);
            }
            // A new namespace gets this one automatically.
            let is_blank =
                target.is("serviceaccounts") && !current["metadata"].has("managedFields");
            if target.is("jobs.batch") || !desired::differs(current, &earlier) {
                return Ok(());
            } else if !is_blank && !target.is("nodes") {
                return self.leave_successor(&target, current);
            }
        }
        self.plan.writes.push(Write { target, current, earlier });
        Ok(())
    }
}
