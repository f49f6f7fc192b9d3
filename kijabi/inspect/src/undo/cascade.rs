//! What a deletion took with it: a namespace's contents, a definition's objects, and dependents.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::earlier::Earlier;
use super::plan::is_left_out;
use super::planner::Planner;
use super::secrets;
use crate::essence::{self, begins_deletion};
use crate::objects::{self, meta};
use crate::past::{Changes, Filter, Operation};
use crate::resources::{CLAIMS, Resource, Target};
use crate::session::code_of;
use crate::{limits, moment};

/// How long after their owner dependents are looked for, in milliseconds.
const COLLECTION_TIME: i64 = 600_000;

impl Planner<'_> {
    /// Adds the objects that a namespace had and lacks now, except for claims.
    pub(super) async fn contents(
        &mut self,
        namespace: &Target,
        earlier: &Earlier,
    ) -> anyhow::Result<()> {
        let (then, name) = (self.session.at(Some(earlier.time)), &namespace.name);
        let (mut generated, mut ended, mut unread) = (0, Vec::new(), Vec::new());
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
                if essence::is_generated(&object) {
                    generated += 1;
                } else if self.has_finished(&target, &object).await? {
                    ended.push(target.to_string());
                } else {
                    found.push((target, object));
                }
            }
        }
        found.retain(|(it, _)| !(it.is("endpoints") && selecting.contains(&it.name)));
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
        let last = Changes::new(self.session, Filter::of(target).omitting("edits")).next().await?;
        Ok(last.and_then(|it| it.before).is_some_and(|it| {
            meta(&it, "uid") == meta(object, "uid")
                && objects::condition(&it["status"], "Complete", "True").is_some()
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
                self.plan.leave("Secrets are left out: you may not list them".to_owned());
                return Ok(());
            }
            changes => changes?,
        };
        let (mut seen, mut lost) = (BTreeSet::new(), Vec::new());
        for change in
            changes.iter().filter(|it| seen.insert(&it.name) && it.operation != Operation::Created)
        {
            let target = resource.target(namespace, &change.name);
            if let Some(secret) = self.secret(&target, change.revision()).await? {
                self.missing(target, secret).await?;
            } else if self.session.is_missing(&target.path()).await {
                lost.push(target.name);
            }
        }
        if !lost.is_empty() {
            let (names, why) = (lost.join(", "), self.plan.trash.absence());
            self.plan.leave(format!("Secrets that you must create again: {names} ({why})"));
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
                self.plan.leave(format!(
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
            self.plan.leave("there are too many changes to find all its objects: use `undo namespace/NAME --to`".into());
        }
        let mut generated = 0;
        for ((namespace, name), earlier) in then {
            let Some(earlier) = earlier else { continue };
            earlier.text("apiVersion").clone_into(&mut resource.api_version);
            let target = resource.target(&namespace, &name);
            self.owners.push((definition.time, namespace, meta(&earlier, "uid").to_owned()));
            if essence::is_generated(&earlier) {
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
            self.plan.leave("there are too many deletions to find all dependents".to_owned());
        }
        let mut uids: BTreeSet<&str> = owners.iter().map(|it| it.2.as_str()).collect();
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
            {
                continue;
            }
            if essence::has_ended(object) {
                self.plan.notes.push(format!("left out, so that it does not run again: {target}"));
            } else {
                self.missing(
                    self.catalog.in_version(&target, object.text("apiVersion"))?,
                    object.clone(),
                )
                .await?;
            }
        }
        for change in deletions.iter().filter(|it| it.resource == "secrets") {
            let target = self.catalog.named("secrets")?.target(&change.namespace, &change.name);
            match self.plan.trash.secret_before(&target.namespace, &target.name, change.revision())
            {
                Some(item) if item.owners.iter().any(|uid| uids.contains(uid.as_str())) => {
                    if let Some(secret) = self.secret(&target, change.revision()).await? {
                        self.missing(target, secret).await?;
                    }
                }
                None if change.automatic && self.session.is_missing(&target.path()).await => {
                    let (name, why) = (target.in_full(), self.plan.trash.absence());
                    self.plan.leave(format!(
                        "{name} may have gone with it, and cannot be restored: {why}"
                    ));
                }
                _ => {}
            }
        }
        Ok(())
    }
}
