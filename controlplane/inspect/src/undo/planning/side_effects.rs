//! Plans for a change's side effects on objects that it neither wrote nor owned.

use kijabi_model::look::Look as _;
use serde_json::Value;

use super::Planner;
use super::dependents::COLLECTION_TIME;
use super::earlier::Earlier;
use super::expectations::StaleReader;
use super::volumes::mounts;
use crate::history_api::Filter;
use crate::objects::{self, is_terminating, meta};
use crate::resources::{CLAIMS, Target};
use crate::{desired, times, why};

impl Planner<'_> {
    pub(super) fn side_effects(
        &mut self,
        target: &Target,
        earlier: &Earlier,
    ) -> anyhow::Result<()> {
        match target.resource.id().as_str() {
            "secrets" | "configmaps" | CLAIMS => self.expect_readers(target),
            "serviceaccounts" => self.token_holders(target, &earlier.object)?,
            "nodes" => self.evicted_pods(target, earlier)?,
            _ => {}
        }
        Ok(())
    }

    /// Makes `undo` wait for the workloads that need a Secret, ConfigMap or claim.
    fn expect_readers(&mut self, source: &Target) {
        for id in ["deployments.apps", "statefulsets.apps", "daemonsets.apps"] {
            let Ok(resource) = self.catalog.named(id) else { continue };
            let all = self.view.at(self.time).objects(resource, &source.namespace);
            for (target, workload) in all.iter().flatten() {
                let is_mounted = source.is(CLAIMS) && mounts(workload, &source.name);
                if (is_mounted || why::requires(workload, source))
                    && !self.view.is_missing(&target.path())
                {
                    self.plan.expect_ready(target, workload);
                }
            }
        }
    }

    /// Finds the pods whose token is bound to the UID of a deleted service account.
    pub(super) fn token_holders(
        &mut self,
        account: &Target,
        earlier: &Value,
    ) -> anyhow::Result<()> {
        if !account.is("serviceaccounts") || self.is_alive(account, earlier)? {
            return Ok(());
        }
        let end =
            self.view.last_of(account, desired::begins_deletion)?.map_or(self.time, |it| it.time);
        let pods = self.view.at(end).objects(self.catalog.named("pods")?, &account.namespace);
        for (target, pod) in pods.unwrap_or_default() {
            let mut sources =
                pod["spec"].list("volumes").iter().flat_map(|it| it["projected"].list("sources"));
            if pod["spec"]["serviceAccountName"] == account.name
                && pod["status"]["phase"] == "Running"
                && sources.any(|it| it.has("serviceAccountToken"))
            {
                let (container, source) = (String::new(), account.clone());
                self.plan.stale_readers.push(StaleReader { target, pod, container, source });
            }
        }
        Ok(())
    }

    /// Reports the standalone pods that were evicted from a deleted or tainted Node.
    fn evicted_pods(&mut self, node: &Target, earlier: &Earlier) -> anyhow::Result<()> {
        let evicts =
            |it: &Value| it["spec"].list("taints").iter().any(|it| it["effect"] == "NoExecute");
        if !earlier.edited.as_ref().is_none_or(evicts) {
            return Ok(());
        }
        let (since, until) = (Some(self.time), Some(times::shifted(self.time, COLLECTION_TIME)));
        let filter = Filter { resource: "pods".into(), since, until, ..Filter::default() };
        let Ok(deletions) = self.view.history(filter.omitting("edits")) else { return Ok(()) };
        for change in deletions.changes.iter().filter(|it| desired::begins_deletion(it)) {
            let Some(pod) = &change.before else { continue };
            let target = self.catalog.named("pods")?.target(&change.namespace, &change.name);
            if pod["spec"]["nodeName"] == node.name
                && objects::condition(&pod["status"], "DisruptionTarget", "True").is_some()
                && !desired::is_generated(pod)
                && !self.undone.contains(&change.key())
                && self.view.find(&target.path())?.as_ref().is_none_or(is_terminating)
            {
                self.plan
                    .advise(&target, &format!("was evicted from {node} and has no controller"));
            }
        }
        Ok(())
    }

    /// Keeps the edits that users made while the object was terminating. An operator's edit may be
    /// part of finalization, so it and all later edits are only reported.
    pub(super) fn add_late_edits(
        &mut self,
        target: &Target,
        object: &mut Value,
    ) -> anyhow::Result<()> {
        if objects::foreign_finalizers(object).is_empty() {
            return Ok(());
        }
        let later = self.view.history(Filter::of(target).after(self.time).omitting("status"))?;
        let mut keeps = self.to.is_none();
        for edit in later.changes.iter().filter(|it| desired::is_users_edit(it) && !it.is_undo()) {
            let after = match &edit.after {
                None if !edit.is_deletion() => self.secret(target, edit.revision() + 1)?,
                after => after.clone(),
            };
            let is_held = |it: &Value| meta(it, "uid") == meta(object, "uid") && is_terminating(it);
            let Some(mut after) = after.filter(is_held) else { continue };
            let what = format!("the edit{} during its deletion", edit.by());
            keeps &= !edit.is_programs()
                && edit.action_id != self.action
                && after["apiVersion"] == object["apiVersion"];
            if keeps {
                after = desired::update(object, &after);
                *object = desired::with_managers(&after, object);
                self.plan.notes.push(format!("{target} keeps {what}"));
            } else {
                let command = target.command_for(edit.time);
                self.plan.leave(format!("{target} lacks {what}; to add that: {command}"));
            }
        }
        Ok(())
    }
}
