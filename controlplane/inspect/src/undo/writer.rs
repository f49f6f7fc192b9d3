//! Executes the steps of a plan.

use anyhow::{Context as _, bail, ensure};
use http::Method;
use kijabi_model::look::Look as _;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::gather;
use super::planning::allocations::{self, conflicts_with};
use super::planning::ownership::{self, Link};
use super::planning::plan::{Plan, Write, is_custom, released_finalizers};
use super::planning::steps::Step;
use super::planning::survivors::Inventory;
use super::planning::volumes::{POLICY, Rescue};
use crate::desired::{self, MANAGER, desired_state};
use crate::objects::{self, meta};
use crate::resources::{CLAIMS, Catalog, Target, VOLUMES};
use crate::session::{Session, code_of, core_path, with_query};
use crate::{limits, terminal, yaml_lines};

/// The field manager of owner references and statuses. Unlike [`MANAGER`], it does not mark
/// an object as unfinished.
const RESTORER: &str = "kijabi-restore";

/// The cluster has changed so that a step no longer applies, and a new plan is needed.
#[derive(Debug, thiserror::Error)]
#[error("the cluster has changed since the plan was made")]
pub(super) struct Outdated;

fn outdated_if_gone(error: anyhow::Error) -> anyhow::Error {
    if code_of(&error) == Some(404) { Outdated.into() } else { error }
}

pub(super) struct Writer<'a> {
    pub(super) session: &'a Session,
    pub(super) catalog: &'a Catalog,
    pub(super) plan: &'a Plan,
    pub(super) dry_run: bool,
}

impl Writer<'_> {
    /// Executes a step. Operators have until `deadline`, counted from the first claim, to adopt claims.
    pub(super) async fn take(
        &self,
        step: Step<'_>,
        deadline: &mut Option<Instant>,
    ) -> anyhow::Result<String> {
        let result = match step {
            Step::Rescue(it) => self.rescue(it).await,
            Step::Detach(it) => self.detach(it).await,
            Step::Release((target, shown)) => self.release(target, shown).await,
            Step::Write(it) => self.write(it).await,
            Step::Attach(it) => self.attach(it).await,
            Step::Revive((_, item)) => {
                self.session.write(Method::POST, &item.path(), None).await?;
                Ok("taken from the trash".into())
            }
            Step::Adopt(it) => {
                let deadline = *deadline.get_or_insert(Instant::now() + limits::ADOPTION_TIMEOUT);
                self.adopt(it, deadline).await.context("it lacks its owner").map(|()| String::new())
            }
            Step::Remove((target, shown)) => self.remove(target, shown).await,
        };
        match (step, result.as_ref().err().and_then(code_of)) {
            // An operator may replace what it finds without an owner.
            (Step::Release(_) | Step::Adopt(_) | Step::Remove(_), Some(404)) => {
                Ok("is gone".into())
            }
            _ => result,
        }
    }

    async fn post(&self, target: &Target, object: &Value) -> anyhow::Result<()> {
        self.session
            .write(Method::POST, &self.by(MANAGER, &target.collection()), Some(object))
            .await
    }

    fn by(&self, manager: &str, path: &str) -> String {
        let dry_run = if self.dry_run { "All" } else { "" };
        with_query(path, &[("fieldManager", manager), ("dryRun", dry_run)])
    }

    /// A read-modify-write that retries on conflict.
    async fn modify(
        &self,
        manager: &str,
        path: &str,
        change: impl Fn(&Value) -> anyhow::Result<Value>,
    ) -> anyhow::Result<()> {
        for _ in 0..limits::WRITE_ATTEMPTS {
            let object = change(&self.session.get(path).await?)?;
            match self.session.write(Method::PUT, &self.by(manager, path), Some(&object)).await {
                Err(error) if code_of(&error) == Some(409) => {}
                written => return written,
            }
        }
        bail!(Outdated)
    }

    async fn rescue(&self, rescue: &Rescue) -> anyhow::Result<String> {
        let change = |volume: &Value| {
            let fields = ["/metadata/uid", "/metadata/deletionTimestamp", "/spec/claimRef"];
            ensure!(
                fields.iter().all(|it| volume.pointer(it) == rescue.shown.pointer(it)),
                Outdated
            );
            Ok(rescue.applied_to(volume))
        };
        self.modify(MANAGER, &rescue.target.path(), change).await.map_err(outdated_if_gone)?;
        Ok(rescue.text())
    }

    pub(super) async fn write(&self, write: &Write) -> anyhow::Result<String> {
        let done = match &write.current {
            Some(shown) => self.update(write, Some(shown)).await?,
            None => self.create(write).await?,
        };
        if self.dry_run {
            return Ok(done.to_owned());
        }
        let status = self.restore_status(write).await?;
        if !write.awaits_owners() {
            self.restore_managers(write)
                .await
                .with_context(|| format!("{done}, but without its field managers"))?;
        }
        Ok(format!("{done}{status}"))
    }

    fn keeps_status(&self, write: &Write) -> bool {
        write.is_custom()
            && write.earlier.has("status")
            && self.plan.with_status.contains(meta(&write.earlier, "uid"))
    }

    /// Returns what to add to the write's result.
    async fn restore_status(&self, write: &Write) -> anyhow::Result<String> {
        let at_zero = desired::scaled_to_zero(&write.earlier).filter(|_| {
            write.current.is_none() && write.target.is("horizontalpodautoscalers.autoscaling")
        });
        let change = |it: &Value| match at_zero {
            Some(condition) => Ok(desired::with_condition(it, condition)),
            None => Ok(desired::with_status(it, &write.earlier)),
        };
        if (at_zero.is_some() || self.keeps_status(write))
            && let Err(error) =
                self.modify(RESTORER, &(write.target.path() + "/status"), change).await
        {
            match code_of(&error) {
                // Without the subresource, the status was created with the object.
                Some(404) => {}
                Some(400 | 403 | 422) => return Ok(format!(", without its status: {error}")),
                _ => return Err(error),
            }
        }
        Ok(String::new())
    }

    async fn detach(&self, link: &Link) -> anyhow::Result<String> {
        let change = |current: &Value| {
            let mut kept = ownership::references(current);
            kept.retain(|it| !self.plan.doomed.contains(it.text("uid")));
            let rest =
                ownership::with_references(current, kept, ownership::detached_references(current));
            // In one write, or the garbage collector could act between two.
            let links = self.plan.detachments.iter().filter(|it| it.uid == link.uid);
            links.fold(rest, |object, it| ownership::detach(&object, &it.owner))
        };
        self.relink(link, change).await?;
        Ok("detached".to_owned())
    }

    async fn attach(&self, link: &Link) -> anyhow::Result<String> {
        let owner = self.catalog.owner(&link.target.namespace, &link.owner);
        let owner =
            self.session.get(&owner.context("its owner's kind is not served")?.path()).await?;
        ensure!(!objects::is_terminating(&owner), "its owner is being deleted again");
        match self.relink(link, |it| ownership::attach(it, &link.owner, meta(&owner, "uid"))).await
        {
            Err(error) if error.is::<Outdated>() => Ok("is gone".to_owned()),
            outcome => outcome.map(|()| "attached".to_owned()),
        }
    }

    async fn relink(&self, link: &Link, change: impl Fn(&Value) -> Value) -> anyhow::Result<()> {
        let checked = |current: &Value| {
            ensure!(
                meta(current, "uid") == link.uid && !objects::is_terminating(current),
                Outdated
            );
            Ok(change(current))
        };
        self.modify(RESTORER, &link.target.path(), checked).await.map_err(outdated_if_gone)
    }

    /// Removes the copies that controllers made of a detached object's annotation. They are never
    /// acted on, so one that stays does no harm.
    pub(super) async fn remove_copied_records(&self) {
        if self.plan.attachments.is_empty() {
            return;
        }
        let Self { session, catalog, plan, .. } = *self;
        let now = gather::compute(session, |it| Ok(Inventory::of(it, catalog, &plan.namespaces)));
        let now = now.await.unwrap_or_default();
        let clean =
            |it: &Value| Ok(ownership::with_references(it, ownership::references(it), Vec::new()));
        for (target, _) in now.objects.iter().filter(|it| ownership::has_copied_record(&it.1)) {
            _ = self.modify(RESTORER, &target.path(), clean).await;
        }
    }

    /// Restores `managedFields`. This needs its own write, because a write takes ownership of the
    /// fields it changes.
    async fn restore_managers(&self, write: &Write) -> anyhow::Result<()> {
        let change = |it: &Value| Ok(desired::with_managers(it, &write.earlier));
        self.modify(MANAGER, &write.target.path(), change).await
    }

    async fn release(&self, target: &Target, shown: &Value) -> anyhow::Result<String> {
        let foreign = released_finalizers(target, shown);
        let change = |current: &Value| {
            ensure!(meta(current, "uid") == meta(shown, "uid"), Outdated);
            let (mut object, all) =
                (current.clone(), current["metadata"].list("finalizers").iter());
            object["metadata"]["finalizers"] =
                all.filter(|it| foreign.iter().all(|name| *it != name)).cloned().collect();
            Ok(object)
        };
        if self.plan.orphans_the_rest && self.plan.leaving.contains(meta(shown, "uid")) {
            let options = json!({"preconditions": {"uid": meta(shown, "uid")}, "propagationPolicy": "Orphan"});
            self.session.write(Method::DELETE, &target.path(), Some(&options)).await?;
        }
        self.modify(MANAGER, &target.path(), change).await.map(|()| "released".into())
    }

    async fn remove(&self, target: &Target, shown: &Value) -> anyhow::Result<String> {
        let current = self.session.get(&target.path()).await?;
        let (uid, version) = (meta(&current, "uid"), meta(&current, "resourceVersion"));
        ensure!(
            uid == meta(shown, "uid") && desired_state(&current) == desired_state(shown),
            Outdated
        );
        let options = json!({"preconditions": {"uid": uid, "resourceVersion": version}, "propagationPolicy": "Background"});
        match self.session.write(Method::DELETE, &target.path(), Some(&options)).await {
            Err(error) if code_of(&error) == Some(409) => bail!(Outdated),
            outcome => outcome.map(|()| "deleted".to_owned()),
        }
    }

    /// Refuses if the object is no longer as it was `shown`.
    async fn update(&self, write: &Write, shown: Option<&Value>) -> anyhow::Result<&'static str> {
        let change = |current: &Value| {
            let is_same = |shown: &Value| {
                meta(shown, "uid") == meta(current, "uid")
                    && desired_state(shown) == desired_state(current)
            };
            ensure!(
                shown.is_none_or(is_same) || !desired::differs(current, &write.earlier),
                Outdated
            );
            Ok(desired::update(current, &write.earlier))
        };
        self.modify(MANAGER, &write.target.path(), change).await.map_err(outdated_if_gone)?;
        Ok("restored")
    }

    /// The earlier owners that will stay. The garbage collector deletes an object whose owners are gone.
    async fn owners(&self, write: &Write) -> anyhow::Result<Vec<Value>> {
        let mut owners = Vec::new();
        for mut reference in write.earlier["metadata"].list("ownerReferences").to_vec() {
            if let Some(owner) = self.catalog.owner(&write.target.namespace, &reference)
                && !(owner.is("pods") && write.target.is(CLAIMS))
                && let Some(owner) = self.session.find(&owner.path()).await?
                && !objects::is_terminating(&owner)
                && self.plan.removals.iter().all(|it| meta(&it.1, "uid") != meta(&owner, "uid"))
            {
                reference["uid"] = meta(&owner, "uid").into();
                owners.push(reference);
            }
        }
        Ok(owners)
    }

    /// Whether a claim may get its owner. An operator that has lost its status tells restored data from
    /// a new installation by claims without an owner, so it has until `deadline` to see them first.
    async fn may_adopt(&self, write: &Write, deadline: Instant) -> anyhow::Result<bool> {
        let reference = objects::controller(&write.earlier).filter(|it| {
            let uid = it.text("uid");
            write.target.is(CLAIMS)
                && self.plan.had_status.contains(uid)
                && !self.plan.with_status.contains(uid)
        });
        let owner = reference.and_then(|it| self.catalog.owner(&write.target.namespace, it));
        let Some(owner) = owner.filter(is_custom) else { return Ok(true) };
        while objects::controller(&self.session.get(&write.target.path()).await?).is_none() {
            if Instant::now() >= deadline {
                return Ok(self.session.get(&owner.path()).await?.has("status"));
            }
            tokio::time::sleep(limits::OUTCOME_PAUSE).await;
        }
        Ok(true)
    }

    /// Gives an object the owners that were created after it, unless it has been adopted.
    async fn adopt(&self, write: &Write, deadline: Instant) -> anyhow::Result<()> {
        let target = &write.target;
        if !self.may_adopt(write, deadline).await? {
            terminal::remark(&format!("{target} has no owner until its operator adopts it."));
            return Ok(());
        }
        let owners = self.owners(write).await?;
        let add =
            |object: Value, owner: &Value| ownership::attach(&object, owner, owner.text("uid"));
        let owned = |it: &Value| owners.iter().fold(it.clone(), add);
        if !owners.is_empty() {
            self.modify(MANAGER, &write.target.path(), |it| Ok(owned(it))).await?;
        }
        self.restore_managers(write).await
    }

    async fn create(&self, write: &Write) -> anyhow::Result<&'static str> {
        let (target, mut object) = (&write.target, desired::creation(&write.earlier));
        if target.is(CLAIMS) && write.earlier["spec"].has("volumeName") {
            object["spec"]["volumeName"] = write.earlier["spec"]["volumeName"].clone();
        }
        // A claim that has outlived its volume's object is bound again only by its UID.
        let holder = &write.earlier["spec"]["claimRef"];
        if target.is(VOLUMES)
            && let path = core_path(holder.text("namespace"), CLAIMS, holder.text("name"))
            && let Some(uid) = holder["uid"].as_str()
            && self.session.find(&path).await?.is_some_and(|it| meta(&it, "uid") == uid)
        {
            object["spec"]["claimRef"] = holder.clone();
            object["spec"][POLICY] = "Retain".into();
        }
        if self.keeps_status(write) {
            object = desired::with_status(&object, &write.earlier);
        }
        object["metadata"]["ownerReferences"] = self.owners(write).await?.into();
        yaml_lines::remove_if_empty(&mut object, "/metadata", "ownerReferences");
        let Err(error) = self.post(target, &object).await else {
            return Ok("created");
        };
        match code_of(&error) {
            // The service account controller has just created it in the new namespace.
            Some(409) if target.is("serviceaccounts") && target.name == "default" => {
                self.update(write, None).await
            }
            Some(409) => Err(error.context(Outdated)),
            // What this plan has deleted may not have freed its ports yet.
            Some(422) if self.plan.removals.iter().any(|it| conflicts_with(it, write)) => {
                Err(error)
            }
            Some(422) if target.is("services") => {
                for (object, done) in allocations::fallbacks(&object) {
                    match self.post(target, &object).await {
                        Err(error) if code_of(&error) == Some(422) => {}
                        outcome => return outcome.map(|()| done),
                    }
                }
                Err(error)
            }
            _ => Err(error),
        }
    }
}
