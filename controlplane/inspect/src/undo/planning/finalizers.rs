//! Checks that an object can be recreated before `undo` removes its finalizers.

use std::collections::BTreeMap;
use std::sync::Arc;

use kijabi_kinds::definition::kinds;
use kijabi_kinds::kind::Kind;
use serde_json::Value;

use super::Planner;
use super::plan::{is_custom, released_finalizers};
use crate::desired;
use crate::history_api::Change;
use crate::objects::{self, is_terminating, meta};
use crate::resources::{DEFINITIONS, Target};
use crate::session::core_path;
use crate::suggested;

/// The served versions of each custom resource, so that its rules are compiled once.
type Schemas = BTreeMap<String, Vec<Arc<Kind>>>;

/// Why the API server would refuse to create a custom resource.
fn violation(versions: &[Arc<Kind>], object: &Value) -> Option<String> {
    let rules = versions.iter().find(|it| object["apiVersion"] == it.api_version())?.rules();
    let mut created = desired::with_status(&desired::creation(object), object);
    rules.prepare_create(&mut created);
    rules.validate_create(&created).into_iter().next().map(|it| it.to_string())
}

impl Planner<'_> {
    pub(super) fn refuse_release(&mut self, target: &Target, why: &str) {
        self.plan.refusal = Some(format!(
            "{} keeps its finalizers, because it could not be created again: {why}",
            target.in_full()
        ));
    }

    /// Why an object that finalizers still hold could not be created once it is gone.
    pub(super) fn obstacle_to_creation(&self, target: &Target, current: &Value) -> Option<String> {
        released_finalizers(target, current).first()?;
        let refusal = self.view.refused_creation(target, &desired::creation(current))?;
        // These errors end with the deletion.
        let passing = ["being terminated", "is terminating", "exceeded quota", "already allocated"];
        Some(refusal.message).filter(|text| !passing.iter().any(|it| text.contains(it)))
    }

    /// Whether an object was terminating before its namespace or CRD was.
    pub(super) fn was_terminating_before(
        &self,
        object: (&Target, &Value),
        parent: (&Target, &Value),
    ) -> bool {
        let [own, other] = [object, parent].map(|it| meta(it.1, "deletionTimestamp"));
        if own != other || objects::foreign_finalizers(object.1).is_empty() {
            return is_terminating(object.1) && own < other;
        }
        // The timestamps have whole seconds.
        let revision = |(target, object): (&Target, &Value)| {
            let is_it = |it: &Value| meta(it, "uid") == meta(object, "uid");
            let begins =
                |it: &Change| desired::begins_deletion(it) && it.before.as_ref().is_some_and(is_it);
            self.view.last_of(target, begins).ok().flatten().map(Change::revision)
        };
        revision(object).zip(revision(parent)).is_some_and(|(own, other)| own < other)
    }

    /// Rejects the plan if an object could not be recreated, for a reason that no dry run shows.
    pub(super) fn check_releases(&mut self) {
        let mut schemas = Schemas::new();
        for (target, object) in self.plan.releases.clone() {
            if let Err(why) = self.check_release(&target, &object, &mut schemas) {
                self.refuse_release(&target, &format!("{why:#}"));
            }
        }
    }

    fn check_release(
        &mut self,
        target: &Target,
        shown: &Value,
        schemas: &mut Schemas,
    ) -> anyhow::Result<()> {
        let is_undone =
            |it: &Value| self.plan.terminating.iter().any(|own| own.1 == meta(it, "uid"));
        let created = objects::time(&shown["metadata"]["creationTimestamp"]);
        let is_newer = self.to.zip(created).is_some_and(|it| it.0.as_second() <= it.1.as_second());
        anyhow::ensure!(
            is_undone(shown) || !is_newer,
            "it is newer than that time; leave out --to"
        );

        let id = target.resource.id();
        let definition = if target.resource.group.contains('.') {
            self.view.find(&self.catalog.named(DEFINITIONS)?.target("", &id).path())
        } else {
            Ok(None)
        };
        let namespace = Some(&target.namespace).filter(|it| !it.is_empty());
        let namespace =
            namespace.and_then(|it| self.view.get(&core_path("", "namespaces", it)).ok());
        let parents =
            [("namespace", namespace.as_ref()), ("crd", definition.iter().flatten().next())];
        let mut had_dry_run = true;
        for (kind, parent) in parents {
            let Some(parent) = parent.filter(|it| is_terminating(it)) else { continue };
            let name = format!("{kind}/{}", meta(parent, "name"));
            anyhow::ensure!(
                is_undone(parent),
                "{name} is being deleted, too: {}",
                suggested::undo(&name)
            );
            had_dry_run = false;
        }
        if had_dry_run || definition.is_err() && !is_custom(target) {
            return Ok(());
        }
        let Some(definition) = definition? else { return Ok(()) };
        let Some(object) = self.view.find(&target.path())? else { return Ok(()) };
        let versions = schemas.entry(id).or_insert_with(|| kinds(&definition).unwrap_or_default());
        if let Some(why) = violation(versions, &object) {
            anyhow::bail!(
                "{why}. Correct the object or its schema, then: {}",
                self.plan.resume_command
            );
        }
        if is_custom(target) && desired::has_ended(&object) {
            self.plan.notes.push(super::plan::ended_with_status(target));
        }
        Ok(())
    }
}
