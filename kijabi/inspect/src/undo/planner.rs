//! Plans the way back for one object, with all that went with it. Writes nothing.

use std::collections::BTreeSet;

use anyhow::ensure;
use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::earlier::Earlier;
use super::plan::{Plan, Write};
use super::volumes::{self, Volumes};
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
            self.hanging(target, current, earlier.is_ok() && !essence::is_generated(current))
                .await?;
        } else {
            let earlier = earlier?;
            self.plan.notes.extend(extent.warnings(earlier.time));
            self.itself(target, current, &earlier).await?;
            let time = earlier.time;
            self.belongings(target, earlier).await?;
            self.name_new_tenants(time).await;
        }
        self.finish().await
    }

    pub(super) async fn finish(mut self) -> anyhow::Result<Plan> {
        self.dependents().await?;
        Ok(self.plan.finished())
    }

    /// Warns of writes into a namespace that is no longer the one of `time`.
    pub(super) async fn name_new_tenants(&mut self, time: Timestamp) {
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
        held.retain(|(target, object)| {
            !objects::foreign_finalizers(object).is_empty()
                && (!objects::is_terminating(object) || meta(object, "deletionTimestamp") >= began)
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
            let (owner, may_write) =
                (objects::referred(owner), current.is_some() || target.is("secrets"));
            ensure!(may_write, "{target} belonged to {owner}, which makes its own: undo that");
            self.plan.notes.push(format!("{owner} controls {target}, and may change it again"));
        }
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
            self.owners.push((time, target.namespace.clone(), meta(&earlier.object, "uid").into()));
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
    pub(super) async fn missing(&mut self, target: Target, earlier: Value) -> anyhow::Result<()> {
        let current = self.session.find(&target.path()).await?;
        if current.as_ref().is_some_and(objects::is_terminating) {
            self.plan.leave(format!(
                "{target} is still being deleted; to bring it back: kijabi undo {}",
                target.arguments()
            ));
            return Ok(());
        }
        if let Some(current) = current.as_ref().filter(|it| !essence::is_unfinished(it, &earlier)) {
            // A new namespace gets this one at once.
            let is_blank =
                target.is("serviceaccounts") && !current["metadata"].has("managedFields");
            if target.is("jobs.batch") || !essence::differs(current, &earlier) {
                return Ok(());
            } else if !is_blank {
                self.plan.leave(format!("left as it is now, although it differs: {target}"));
                return Ok(());
            }
        }
        self.plan.writes.push(Write { target, current, earlier });
        Ok(())
    }
}
