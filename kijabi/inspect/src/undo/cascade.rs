//! What a deletion took with it: a namespace's contents, a definition's objects, and dependents.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::earlier::Earlier;
use super::ownership::Uids;
use super::plan::is_left_out;
use super::planner::Planner;
use super::secrets;
use crate::essence::{self, begins_deletion};
use crate::objects::{self, meta};
use crate::past::{Change, Changes, Filter, Operation};
use crate::resources::{CLAIMS, Resource, Target};
use crate::session::code_of;
use crate::trash::Contents;
use crate::{limits, moment};

/// How long after their owner dependents are looked for, in milliseconds.
const COLLECTION_TIME: i64 = 600_000;

/// Whether one of `owners` controls it, and could not make it again as it was.
fn is_state_of(object: &Value, owners: &Uids) -> bool {
    essence::holds_state(object)
        && objects::controller(object).is_some_and(|it| owners.contains(it.text("uid")))
}

impl Planner<'_> {
    /// Whether an undo removed its finalizers, with the promise to create it again.
    pub(super) async fn was_released(
        &self,
        target: &Target,
        object: &Value,
    ) -> anyhow::Result<bool> {
        let is_held = |it: &Value| {
            meta(it, "uid") == meta(object, "uid") && !objects::foreign_finalizers(it).is_empty()
        };
        let releases = |it: &Change| {
            it.is_undo()
                && it.before.as_ref().is_some_and(is_held)
                && !it.after.as_ref().is_some_and(is_held)
        };
        let mut changes = Changes::new(self.session, Filter::of(target).omitting("status"));
        changes.budget = limits::CHANGES_PAGE;
        Ok(is_held(object) && changes.find(releases).await?.is_some())
    }

    /// Whether an interrupted undo has created a controller's object, which still lacks its owner.
    async fn is_half_restored(&self, target: &Target, earlier: &Value) -> bool {
        essence::holds_state(earlier)
            && self
                .session
                .get(&target.path())
                .await
                .is_ok_and(|it| essence::is_unfinished(&it, earlier))
    }

    async fn is_left_to_controller(&self, target: &Target, object: &Value) -> anyhow::Result<bool> {
        Ok(essence::is_generated(object)
            && (target.is("pods") || !self.was_released(target, object).await?))
    }

    /// Adds the objects that a namespace had and lacks now, except for claims.
    pub(super) async fn contents(
        &mut self,
        namespace: &Target,
        earlier: &Earlier,
    ) -> anyhow::Result<()> {
        let (then, name) = (self.session.at(Some(earlier.time)), &namespace.name);
        let (mut controlled, mut ended, mut unread) = (Vec::new(), Vec::new(), Vec::new());
        let (mut selecting, mut found) = (Vec::new(), Vec::new());
        for resource in self.catalog.in_namespaces() {
            if [CLAIMS, "secrets"].contains(&&*resource.id()) || is_left_out(&resource.id()) {
                continue;
            }
            let items = match then.list(&resource.target(name, "").path(), &[]).await {
                Err(error) if matches!(code_of(&error), Some(400 | 403..=405)) => {
                    unread.push(resource.id());
                    continue;
                }
                items => items?,
            };
            for mut object in items.into_iter().filter(|item| !objects::is_terminating(item)) {
                object["apiVersion"] = resource.api_version.as_str().into();
                object["kind"] = resource.kind.as_str().into();
                let target = resource.target(name, meta(&object, "name"));
                if target.is("services") && object["spec"].size("selector") > 0 {
                    selecting.push(target.name.clone());
                }
                if self.is_left_to_controller(&target, &object).await? {
                    controlled.push((target, object));
                } else if self.has_finished(&target, &object).await? {
                    ended.push(target.to_string());
                } else {
                    found.push((target, object));
                }
            }
        }
        found.retain(|(it, _)| !(it.is("endpoints") && selecting.contains(&it.name)));
        let owners: Uids = found.iter().map(|it| meta(&it.1, "uid").into()).collect();
        found.extend(controlled.extract_if(.., |it| is_state_of(&it.1, &owners)));
        let generated = controlled.len();
        for (target, object) in found {
            self.missing(target, object).await?;
        }
        let notes = [
            (generated, format!("left to their controllers: {generated} objects, such as pods")),
            (ended.len(), format!("left out, so that they do not run again: {}", ended.join(", "))),
            (
                unread.len(),
                format!("left out, as their past cannot be read: {}", unread.join(", ")),
            ),
        ];
        self.plan.notes.extend(notes.into_iter().filter(|it| it.0 > 0).map(|it| it.1));
        self.secrets_of(name, earlier.time).await?;
        self.undefined(name, earlier.time).await
    }

    /// Whether it had ended, or is a Job that completed in the time that it had left.
    pub(super) async fn has_finished(
        &self,
        target: &Target,
        object: &Value,
    ) -> anyhow::Result<bool> {
        if essence::has_ended(object) || !target.is("jobs.batch") {
            return Ok(essence::has_ended(object));
        }
        let is_it = |it: &Change| {
            it.before.as_ref().is_some_and(|it| meta(it, "uid") == meta(object, "uid"))
        };
        let last =
            Changes::new(self.session, Filter::of(target).omitting("edits")).find(is_it).await?;
        Ok(last.and_then(|it| it.before).is_some_and(|job| {
            ["Complete", "SuccessCriteriaMet"]
                .iter()
                .any(|it| objects::condition(&job["status"], it, "True").is_some())
        }))
    }

    async fn secrets_of(&mut self, namespace: &str, time: Timestamp) -> anyhow::Result<()> {
        let resource = self.catalog.named("secrets")?;
        let filter = Filter {
            since: Some(moment::shifted(time, 1)),
            ..Filter::of(&resource.target(namespace, ""))
        };
        let changes = match Changes::new(self.session, filter).rest().await {
            Err(error) if code_of(&error) == Some(403) => {
                self.plan.unresolved("Secrets are left out: you may not list them".to_owned());
                return Ok(());
            }
            changes => changes?,
        };
        self.refresh_trash(&changes).await?;
        let (mut seen, mut lost) = (BTreeSet::new(), Vec::new());
        for change in
            changes.iter().filter(|it| seen.insert(&it.name) && it.operation != Operation::Created)
        {
            let target = resource.target(namespace, &change.name);
            if let Some(secret) = self.secret(&target, change.revision()).await? {
                self.missing(target, secret).await?;
            } else if self.session.is_missing(&target.path()).await {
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
    async fn refresh_trash(&mut self, changes: &[Change]) -> anyhow::Result<()> {
        if changes.iter().any(|it| it.resource == "secrets") {
            self.plan.trash = Contents::of(self.session, &[("resource", "secrets")]).await?;
        }
        Ok(())
    }

    /// A Secret before the write at `revision`, if the trash has it and gives it to this user.
    pub(super) async fn secret(
        &mut self,
        target: &Target,
        revision: i64,
    ) -> anyhow::Result<Option<Value>> {
        let reading = async {
            let item = secrets::replaced(self.session, &self.plan.trash, target, revision).await?;
            let Some(item) = item else { return Ok(None) };
            self.session.get(&item.path()).await.map(Some)
        };
        match reading.await {
            Err(error) if matches!(code_of(&error), Some(403 | 404 | 410)) => {
                self.plan.leave(format!("{target} cannot be taken from the trash: {error}"));
                Ok(None)
            }
            secret => secret,
        }
    }

    /// Names the deleted objects whose definitions are gone, too.
    async fn undefined(&mut self, namespace: &str, time: Timestamp) -> anyhow::Result<()> {
        let filter = Filter {
            namespace: namespace.into(),
            since: Some(time),
            without_objects: true,
            ..Filter::default()
        };
        for change in Changes::new(self.session, filter.omitting("edits,events")).rest().await? {
            if self.catalog.named(&change.resource).is_err() {
                let (object, resource) = (change.object(), &change.resource);
                self.plan.unresolved(format!(
                    "{object} needs its definition first: kijabi undo crd/{resource}"
                ));
            }
        }
        Ok(())
    }

    /// Adds the objects that a definition had and lacks now. Without it they cannot be listed as they were.
    pub(super) async fn custom_objects(&mut self, definition: &Earlier) -> anyhow::Result<()> {
        let mut resource = Resource::defined_by(&definition.object);
        let filter =
            Filter { resource: resource.id(), since: Some(definition.time), ..Filter::default() };
        let (mut changes, mut then) =
            (Changes::new(self.session, filter.omitting("status")), BTreeMap::new());
        while let Some(change) = changes.next().await? {
            let place = (change.namespace.clone(), change.name.clone());
            if change.time > definition.time
                && (begins_deletion(&change) || then.contains_key(&place))
            {
                then.insert(place, change.before);
            }
        }
        if changes.has_more() {
            self.plan.unresolved("there are too many changes to find all its objects: use `undo namespace/NAME --to`".into());
        }
        let mut generated = 0;
        for ((namespace, name), earlier) in then {
            let Some(earlier) = earlier else { continue };
            earlier.text("apiVersion").clone_into(&mut resource.api_version);
            let target = resource.target(&namespace, &name);
            self.add_owner(definition.time, &namespace, &earlier);
            if self.is_left_to_controller(&target, &earlier).await? {
                generated += 1;
            } else if essence::has_ended(&earlier) {
                self.plan.leave(format!("left out, so that it does not run again: {target}"));
            } else {
                self.missing(target, earlier).await?;
            }
        }
        self.plan.notes.extend(
            (generated > 0).then(|| format!("left to their controllers: {generated} objects")),
        );
        Ok(())
    }

    /// Adds what the garbage collector deleted and no controller makes again. Secrets come back in
    /// any case, because an operator would generate another password.
    pub(super) async fn dependents(&mut self) -> anyhow::Result<()> {
        let owners = std::mem::take(&mut self.owners);
        let (Some(first), Some(last)) = (owners.iter().min(), owners.iter().max()) else {
            return Ok(());
        };
        let namespace = if owners.iter().all(|it| it.1 == first.1) { &first.1 } else { "" };
        let (since, until) = (Some(first.0), Some(moment::shifted(last.0, COLLECTION_TIME)));
        let filter = Filter { namespace: namespace.into(), since, until, ..Filter::default() };
        let mut changes = Changes::new(self.session, filter.omitting("edits,events"));
        let mut deletions = changes.rest().await?;
        deletions.retain(begins_deletion);
        if changes.has_more() {
            self.plan.unresolved("there are too many deletions to find all dependents".to_owned());
        }
        let mut uids: BTreeSet<&str> = owners.iter().map(|it| it.2.as_str()).collect();
        let mut restored: Uids =
            self.plan.writes.iter().map(|it| meta(&it.earlier, "uid").into()).collect();
        for change in (0..limits::OWNERS).flat_map(|_| &deletions) {
            let (Some(object), Ok(resource)) =
                (&change.before, self.catalog.named(&change.resource))
            else {
                continue;
            };
            let is_owned = object["metadata"]
                .list("ownerReferences")
                .iter()
                .any(|it| uids.contains(it.text("uid")));
            let target = resource.target(&change.namespace, &change.name);
            if !is_owned
                || !uids.insert(meta(object, "uid"))
                || target.is(CLAIMS)
                || essence::is_generated(object)
                    && !is_state_of(object, &restored)
                    && !self.is_half_restored(&target, object).await
            {
                continue;
            }
            if essence::has_ended(object) {
                self.plan.notes.push(format!("left out, so that it does not run again: {target}"));
            } else {
                restored.insert(meta(object, "uid").into());
                self.plan.deleted.insert(meta(object, "uid").into());
                self.missing(
                    self.catalog.in_version(&target, object.text("apiVersion"))?,
                    object.clone(),
                )
                .await?;
            }
        }
        self.refresh_trash(&deletions).await?;
        self.owned_secrets(&deletions, &uids).await
    }

    async fn owned_secrets(
        &mut self,
        deletions: &[Change],
        uids: &BTreeSet<&str>,
    ) -> anyhow::Result<()> {
        for change in deletions.iter().filter(|it| it.resource == "secrets") {
            let target = self.catalog.named("secrets")?.target(&change.namespace, &change.name);
            match self.plan.trash.secret_before(&target.namespace, &target.name, change.revision())
            {
                Some(item) if item.owners.iter().any(|uid| uids.contains(uid.as_str())) => {
                    if let Some(secret) = self.secret(&target, change.revision()).await? {
                        self.missing(target, secret).await?;
                    } else if self.session.is_missing(&target.path()).await {
                        let note =
                            format!("{} went with it, and cannot be restored", target.in_full());
                        self.plan.lose_secrets(vec![target], note);
                    }
                }
                None if change.automatic && self.session.is_missing(&target.path()).await => {
                    let (name, why) = (target.in_full(), self.plan.trash.absence());
                    let is_near = self.plan.namespaces.contains(&target.namespace);
                    self.plan.lose_secrets(
                        is_near.then_some(target).into_iter().collect(),
                        format!("{name} may have gone with it, and cannot be restored: {why}"),
                    );
                }
                _ => {}
            }
        }
        Ok(())
    }
}
