//! Plans the way back for one object, with all that went with it. Writes nothing.

use std::collections::BTreeSet;

use anyhow::ensure;
use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::earlier::Earlier;
use super::plan::{Plan, Write};
use super::survivors::Inventory;
use super::volumes::{self, Volumes};
use super::{allocations, outcome};
use crate::essence;
use crate::objects::{self, meta};
use crate::past::Extent;
use crate::resources::{CLAIMS, Catalog, DEFINITIONS, Target, VOLUMES};
use crate::session::{Session, core_path};
use crate::trash::Contents;

pub(super) struct Planner<'a> {
    pub(super) session: &'a Session,
    pub(super) catalog: &'a Catalog,
    pub(super) plan: Plan,
    /// The deleted objects, whose dependents the garbage collector took: when, namespace and UID.
    pub(super) owners: Vec<(Timestamp, String, String)>,
}

impl<'a> Planner<'a> {
    pub(super) async fn new(session: &'a Session, catalog: &'a Catalog) -> anyhow::Result<Self> {
        let trash = Contents::of(session, &[("resource", "secrets")]).await?;
        Ok(Self { session, catalog, plan: Plan { trash, ..Plan::default() }, owners: Vec::new() })
    }

    pub(super) async fn of_object(
        mut self,
        extent: &Extent,
        target: &Target,
        to: Option<Timestamp>,
    ) -> anyhow::Result<Plan> {
        let current = self.session.find(&target.path()).await?;
        let earlier = match to {
            Some(time) => Earlier::at(self.session, target, time, &mut self.plan).await,
            None => Earlier::before_last_change(self.session, target, extent, &mut self.plan).await,
        };
        if let Some(current) = current.as_ref().filter(|it| objects::is_terminating(it)) {
            self.plan.summary = format!("{target} as it was before its deletion");
            let is_restorable = !essence::is_generated(current) || essence::holds_state(current);
            self.hanging(target, current, earlier.is_ok() && is_restorable).await?;
        } else {
            let earlier = earlier?;
            self.plan.notes.extend(extent.warnings(earlier.time));
            self.plan.has_ended =
                target.is("jobs.batch") && self.has_finished(target, &earlier.object).await?;
            self.itself(target, current, &earlier).await?;
            let time = earlier.time;
            self.belongings(target, earlier).await?;
            self.warn_of_changes_since(time).await;
        }
        self.finish().await
    }

    pub(super) async fn finish(mut self) -> anyhow::Result<Plan> {
        self.plan.namespaces.extend(self.plan.removals.iter().map(|it| it.0.namespace.clone()));
        // Before the history is read, so that a dependent that is deleted meanwhile is in one of them.
        let inventory = Inventory::of(self.session, self.catalog, &self.plan.namespaces).await?;
        self.dependents().await?;
        for write in self.plan.writes.iter().filter(|it| it.is_custom()) {
            let uid = meta(&write.earlier, "uid");
            if self.plan.deleted.contains(uid)
                && self.was_released(&write.target, &write.earlier).await?
            {
                self.plan.with_status.insert(uid.into());
            }
        }
        self.plan.keep_dependents(&inventory);
        self.plan.limit_removals(&inventory);
        allocations::check(self.session, &mut self.plan).await?;
        Ok(self.plan.finished())
    }

    /// Records an object that was deleted after `time`, and may have had dependents.
    pub(super) fn add_owner(&mut self, time: Timestamp, namespace: &str, object: &Value) {
        self.owners.push((time, namespace.into(), meta(object, "uid").into()));
        self.plan.deleted.insert(meta(object, "uid").into());
        self.plan.namespaces.insert(namespace.into());
    }

    /// Warns of pods that started after `time`, and of namespaces that were created again.
    pub(super) async fn warn_of_changes_since(&mut self, time: Timestamp) {
        outcome::name_stale_readers(self.session, &mut self.plan, time).await;
        let names: BTreeSet<_> = self.plan.writes.iter().map(|it| &it.target.namespace).collect();
        for name in names.into_iter().filter(|it| !it.is_empty()) {
            let path = core_path("", "namespaces", name);
            if let Ok(now) = self.session.get(&path).await
                && let Ok(then) = self.session.at(Some(time)).get(&path).await
                && meta(&now, "uid") != meta(&then, "uid")
            {
                self.plan.notes.push(format!(
                    "namespace/{name} was created again since: whoever has rights in it now gets all this"
                ));
            }
        }
    }

    fn volumes(&mut self) -> Volumes<'_> {
        Volumes { session: self.session, catalog: self.catalog, plan: &mut self.plan }
    }

    /// A deletion cannot be cancelled. This saves the volumes and, if the object `comes_back`, lets
    /// it end without the clean-up that finalizers stand for.
    pub(super) async fn hanging(
        &mut self,
        target: &Target,
        current: &Value,
        comes_back: bool,
    ) -> anyhow::Result<()> {
        self.plan.next = self.volumes().during_deletion(target, current).await?;
        self.plan.hanging.push((target.clone(), meta(current, "uid").to_owned()));
        if !comes_back || target.is(CLAIMS) || target.is(VOLUMES) {
            return Ok(());
        }
        self.plan.waits = true;
        let mut held = objects::contained(self.session, self.catalog, target).await;
        held.push((target.clone(), current.clone()));
        // What was being deleted before will not come back, and needs its clean-up.
        let began = meta(current, "deletionTimestamp");
        held.retain(|(_, it)| {
            !objects::is_terminating(it) || meta(it, "deletionTimestamp") >= began
        });
        // A namespace takes its contents with it, whoever owns them.
        if !target.is("namespaces") {
            self.plan.leaving.extend(held.iter().map(|it| meta(&it.1, "uid").to_owned()));
            self.plan.namespaces.insert(target.namespace.clone());
        }
        held.retain(|(target, object)| {
            !objects::foreign_finalizers(object).is_empty()
                && (!target.is("secrets") || self.plan.trash.is_on())
        });
        self.plan.releases.extend(held);
        Ok(())
    }

    /// Adds the write of an object. A missing claim is left to [`Volumes`].
    pub(super) async fn itself(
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
                current.is_some() || target.is("secrets") || essence::holds_state(&earlier.object),
            );
            ensure!(may_write, "{target} belonged to {owner}, which makes its own: undo that");
            self.plan.notes.push(format!("{owner} controls {target}, and may change it again"));
        }
        self.plan
            .workloads
            .extend(outcome::was_ready(target, &earlier.object).then(|| target.clone()));
        // The history has it in the version in which it was stored.
        let versioned = self.catalog.in_version(target, earlier.object.text("apiVersion"))?;
        let current = match current {
            Some(_) if versioned.path() != target.path() => {
                self.session.find(&versioned.path()).await?
            }
            current => current,
        };
        let mut wanted = earlier.object.clone();
        if let Some(current) = &current {
            wanted = earlier.applied_to(self.session, target, current, &mut self.plan).await?;
            if let Some(note) = volumes::spare_data(target, current, &mut wanted) {
                self.plan.leave(note);
            }
            if !essence::differs(current, &wanted) {
                wanted["metadata"]["managedFields"] =
                    earlier.object["metadata"]["managedFields"].clone();
                if !essence::is_unfinished(current, &wanted) {
                    return Ok(());
                }
            }
        }
        self.plan.writes.push(Write { target: versioned, current, earlier: wanted });
        Ok(())
    }

    /// Adds what an object contained, owned or mounted.
    pub(super) async fn belongings(
        &mut self,
        target: &Target,
        earlier: Earlier,
    ) -> anyhow::Result<()> {
        let (time, is_whole) = (earlier.time, earlier.edited.is_none());
        if is_whole && target.is("namespaces") {
            self.contents(target, &earlier).await?;
        } else if is_whole {
            self.add_owner(time, &target.namespace, &earlier.object);
            if target.is(DEFINITIONS) {
                self.custom_objects(&earlier).await?;
            }
        }
        if target.is(CLAIMS) {
            self.volumes().restore_claim(target.clone(), earlier.object, time).await
        } else if is_whole || !target.namespace.is_empty() && earlier.object.has("spec") {
            self.volumes().restore_claims_of(target, &earlier.object, time).await
        } else {
            Ok(())
        }
    }

    /// Adds the creation of a deleted object. One that exists again stays as it is.
    pub(super) async fn missing(
        &mut self,
        target: Target,
        mut earlier: Value,
    ) -> anyhow::Result<()> {
        let current = self.session.find(&target.path()).await?;
        if current.as_ref().is_some_and(objects::is_terminating) {
            self.plan.unresolved(format!(
                "{target} is still being deleted; to bring it back: kijabi undo {}",
                target.arguments()
            ));
            return Ok(());
        }
        self.plan.workloads.extend(outcome::was_ready(&target, &earlier).then(|| target.clone()));
        if let Some(current) = current.as_ref().filter(|it| !essence::is_unfinished(it, &earlier)) {
            if target.is("nodes") {
                earlier = essence::reregistered(current, &earlier);
            }
            // A new namespace gets this one at once.
            let is_blank =
                target.is("serviceaccounts") && !current["metadata"].has("managedFields");
            if target.is("jobs.batch") || !essence::differs(current, &earlier) {
                return Ok(());
            } else if !is_blank && !target.is("nodes") {
                self.plan.leave(format!("left as it is now, although it differs: {target}"));
                return Ok(());
            }
        }
        self.plan.writes.push(Write { target, current, earlier });
        Ok(())
    }
}
