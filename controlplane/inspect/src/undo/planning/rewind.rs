//! Undoes the edits and creations in a namespace since a time. `cascade` restores deleted objects.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::earlier::Earlier;
use super::expectations::StaleReader;
use super::plan::{AUTOSCALERS, Write, is_left_out};
use super::{Planner, helm, volumes};
use crate::desired::{differs, holds_state, is_generated};
use crate::history_api::{Change, Operation};
use crate::objects::{self, Health, is_terminating, meta};
use crate::resources::{CLAIMS, Target, VOLUMES};
use crate::session::core_path;
use crate::suggested;
use crate::times::shifted;

impl Planner<'_> {
    pub(super) fn rewind(&mut self, namespace: &str) -> anyhow::Result<()> {
        // Fails if the history of this namespace, or the right to read it, begins later.
        self.view.at(self.time).list(&core_path(namespace, "services", ""))?;
        let found = self.changes_in(namespace)?;
        ensure!(!found.has_more, "there are too many changes since then: name a later time");
        self.refresh_trash(&found.changes)?;
        let mut written = BTreeMap::<_, Vec<_>>::new();
        for change in found.changes.iter().filter(|it| !is_left_out(&it.resource)) {
            written.entry(change.key()).or_default().push(change);
            if change.resource == AUTOSCALERS
                && let Some(workload) = self.newly_scaled_by(change)
            {
                written.entry(workload.key()).or_default().push(change);
                self.newly_scaled.insert(workload.key());
            }
        }
        for ([resource, _, name], changes) in written {
            if let Ok(resource) = self.catalog.named(&resource) {
                self.rewind_object(resource.target(namespace, &name), &changes)?;
            }
        }
        self.name_cluster_objects(&found.changes);
        Ok(())
    }

    /// The target of a user's autoscaler, if it had none before.
    fn newly_scaled_by(&self, change: &Change) -> Option<Target> {
        let scaler = change.target(self.catalog).ok()?;
        let scaled =
            |it: &Value| self.catalog.owner(&change.namespace, &it["spec"]["scaleTargetRef"]);
        let object = self.view.at(change.time).get(&scaler.path()).ok()?;
        let workload = scaled(&object).filter(|_| !is_generated(&object))?;
        let then = self.view.at(self.time).list(&scaler.collection()).ok()?;
        then.iter().filter_map(scaled).all(|it| it.key() != workload.key()).then_some(workload)
    }

    /// Reports cluster-scoped objects that the same actions wrote, if they still differ.
    fn name_cluster_objects(&mut self, changes: &[Change]) {
        let own = changes.iter().filter(|it| !it.is_undo() && !it.action_id.is_empty());
        let own = own.filter(|it| self.includes_state || !it.state);
        let actions: BTreeSet<_> = own.map(|it| &it.action_id).collect();
        let Ok(all) = self.changes_in("") else { return };
        for change in all.changes.iter().filter(|it| actions.contains(&it.action_id)) {
            let Ok(target) = change.target(self.catalog) else { continue };
            if !target.scope().is_empty() || target.is(VOLUMES) || is_left_out(&change.resource) {
                continue;
            }
            let sides = [self.view.at(self.time), self.view].map(|it| it.find(&target.path()));
            let command = match sides {
                [Ok(Some(then)), Ok(Some(now))] if !differs(&now, &then) => continue,
                [Ok(Some(_)), _] => target.command_for(self.time),
                [Ok(None), Ok(Some(_))] => suggested::delete(target.arguments()),
                _ => continue,
            };
            self.plan.unresolved(format!("{target} is outside the namespace, but the same action changed it; to take that back: {command}"));
        }
    }

    /// Finds the pods that read deleted objects, and deletes the broken pods that a StatefulSet
    /// would wait for even after its template is reverted.
    pub(super) fn leftover_pods(&mut self) -> anyhow::Result<()> {
        for (target, _) in self.plan.removals.clone() {
            if self.plan.writes.iter().all(|it| it.target.key() != target.key()) {
                self.stale_readers(&target, self.time, &Value::Null)?;
            }
        }
        for write in self.plan.writes.iter().filter(|it| it.target.is("statefulsets.apps")) {
            let pods = self.view.objects(self.catalog.named("pods")?, &write.target.namespace);
            for (target, pod) in pods.into_iter().flatten().filter(|it| is_outdated(&it.1, write)) {
                if write.earlier["spec"]["updateStrategy"]["type"] == "OnDelete" {
                    let (container, source) = (String::new(), write.target.clone());
                    self.plan.stale_readers.push(StaleReader { target, pod, container, source });
                } else if matches!(objects::state_of(&pod), (_, Health::Bad) | ("NotReady", _))
                    && !write.current.as_ref().is_some_and(volumes::deletes_claims)
                    && !volumes::has_own_data(&pod)
                {
                    self.plan.removals.push((target, pod));
                }
            }
        }
        Ok(())
    }

    /// Restores hand-written Endpoints that a controller overwrote when `service` got a selector.
    fn rewind_endpoints(&mut self, service: &Value, time: Timestamp) -> anyhow::Result<()> {
        let own = self.catalog.named("endpoints")?.locate(service);
        if let Some(object) = self.state_at(&own, self.time)? {
            self.undone.insert(own.key());
            let current = self.view.find(&own.path())?;
            self.restore_object(&own, current, &Earlier { time, object, edited: None })?;
        }
        Ok(())
    }

    fn rewind_object(&mut self, target: Target, changes: &[&Change]) -> anyhow::Result<()> {
        let current = self.view.find(&target.path())?.filter(|it| !is_terminating(it));
        let includes_state = self.includes_state;
        let is_operators = |it: &Change| it.is_programs() && !(it.state && includes_state);
        let is_manual = changes.iter().any(|it| !is_operators(it));
        let is_owned = |it: &Value| !is_manual && it["metadata"].has("ownerReferences");
        if let Some(current) = current.as_ref().filter(|_| !target.is("secrets")) {
            if is_generated(current) && !holds_state(current) && !target.is("pods") {
                return Ok(());
            } else if is_owned(current) {
                if self.stateful.contains_key(&target.key()) {
                    self.plan.spare(&target);
                }
                return Ok(());
            }
        }
        self.undone.insert(target.key());
        let is_kept = match &current {
            Some(current) => self.keep_state(&target, current)?,
            None => self.stateful.contains_key(&target.key()),
        };
        if is_kept {
            return Ok(());
        }
        let unknown = format!("{target} cannot be restored: its state at that time is not kept");
        if changes.iter().any(|it| {
            it.operation == Operation::Erased || it.missing_since.is_some_and(|it| it < self.time)
        }) {
            self.plan.unresolved(unknown);
            return Ok(());
        }
        let Some(current) = current else {
            if (target.is("secrets") || target.is("configmaps"))
                && let Ok(then) = self.state_at(&target, self.time)
            {
                self.stale_readers(&target, self.time, &then.unwrap_or_default())?;
            }
            return Ok(());
        };
        // A Secret that an operator changed is kept, as its credentials may have been rotated.
        // The exception is one regenerated after a user deleted it: that is part of the mistake.
        let is_programs_key = target.is("secrets")
            && helm::revision(&target.name).is_none()
            && changes.iter().any(|it| is_operators(it))
            && (changes[0].is_programs() || !changes[0].is_deletion());
        let is_new = changes.iter().any(|it| it.operation == Operation::Created);
        match self.state_at(&target, self.time) {
            Err(error) if target.is("secrets") => {
                self.plan.lose_secrets(vec![target], error.to_string());
            }
            Err(error) => self.plan.unresolved(format!("{unknown} ({error})")),
            Ok(Some(object)) if is_programs_key && object["data"] != current["data"] => {
                self.plan.unresolved(format!(
                    "{target} stays, as a program may have renewed it; to overwrite it: {}",
                    target.command_for(self.time)
                ));
            }
            Ok(Some(object)) => {
                // Another claim has other data, and another Job would run again.
                let is_unique = target.is(CLAIMS)
                    || target.is("jobs.batch")
                    || target.is("pods") && is_generated(&current);
                if is_owned(&current) || is_unique && meta(&object, "uid") != meta(&current, "uid")
                {
                    return Ok(());
                }
                // Most updates of state are not listed.
                let has_state = changes.iter().any(|it| it.state);
                let time = if has_state { self.time } else { shifted(changes[0].time, -1) };
                if target.is("services")
                    && current["spec"].has("selector")
                    && !object["spec"].has("selector")
                {
                    self.rewind_endpoints(&current, time)?;
                }
                let earlier = Earlier { time, object, edited: None };
                self.restore_object(&target, Some(current), &earlier)?;
            }
            Ok(None) if !is_new || is_generated(&current) => {}
            Ok(None) if is_programs_key => {
                self.plan.leave(format!("{target} is new, but stays: it may be a program's key"));
            }
            Ok(None) => self.remove(target, current.clone(), Some(&current)),
        }
        Ok(())
    }
}

/// Whether a pod has the template that `write` reverts.
fn is_outdated(pod: &Value, write: &Write) -> bool {
    let Some(set) = &write.current else { return false };
    let revision = &pod["metadata"]["labels"]["controller-revision-hash"];
    objects::controller(pod).is_some_and(|it| it["uid"] == set["metadata"]["uid"])
        && set["spec"]["template"] != write.earlier["spec"]["template"]
        && *revision != write.earlier["status"]["updateRevision"]
}
