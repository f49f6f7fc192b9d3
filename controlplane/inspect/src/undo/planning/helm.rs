//! Keeps a Helm release's records consistent: only its latest revision can be undone.

use std::collections::BTreeSet;

use anyhow::bail;
use kijabi_model::look::Look as _;

use super::Planner;
use crate::history_api::{Change, Filter, Operation};
use crate::resources::Target;
use crate::suggested;

/// The release and revision in the name of a record.
pub(super) fn revision(name: &str) -> Option<(&str, u64)> {
    let (release, revision) = name.strip_prefix("sh.helm.release.v1.")?.rsplit_once(".v")?;
    Some((release, revision.parse().ok()?))
}

impl<'a> Planner<'a> {
    /// The creation of the newest existing record of the same release, if it came after the accident.
    fn newer_record(&self, record: &Target, action: &str) -> anyhow::Result<Option<&'a Change>> {
        let Some((release, _)) = revision(&record.name) else { return Ok(None) };
        let all = Filter::of(&record.resource.target(&record.namespace, ""));
        let filter = Filter { since: Some(self.time), without_objects: true, ..all };
        let mut seen = BTreeSet::new();
        Ok(self.view.history(filter)?.changes.iter().rfind(|it| {
            revision(&it.name).is_some_and(|it| it.0 == release)
                && it.operation != Operation::Updated
                && seen.insert(&it.name)
                && it.operation == Operation::Created
                && it.time > self.time
                && !it.is_undo()
                && it.action_id != action
        }))
    }

    /// Refuses to undo the revision that `change` created if the release has a later one.
    pub(super) fn check_revision(
        &mut self,
        record: &Target,
        change: &Change,
    ) -> anyhow::Result<()> {
        let Some((release, number)) = revision(&record.name) else { return Ok(()) };
        if let Some(newer) = self.newer_record(record, &change.action_id)? {
            let command = match number {
                0 | 1 => format!("uninstall {release}"),
                _ => format!("rollback {release} {}", number - 1),
            };
            bail!(
                "nothing was written, because Helm release {release} has a newer revision than {number}. \
                 Take that back first ({}), or run: {}",
                suggested::undo_action(&newer.action_id),
                suggested::helm(format!("{command} -n {}", record.namespace))
            );
        }
        let current = self.view.find(&record.path())?.unwrap_or_default();
        if current["metadata"]["labels"].text("status").starts_with("pending-") {
            self.plan.notes.push(format!(
                "Helm has not finished revision {number} of {release}: if it still runs, stop it, then: {}", self.plan.resume_command
            ));
        }
        Ok(())
    }

    /// Whether a deleted record stays deleted, because its release was installed again.
    pub(super) fn is_installed_again(&mut self, record: &Target) -> anyhow::Result<bool> {
        let newer = self.newer_record(record, &self.action)?;
        if let Some((release, _)) = newer.and_then(|it| revision(&it.name)) {
            self.plan.leave(format!(
                "Helm release {release} was installed again, and keeps its new records"
            ));
        }
        Ok(newer.is_some())
    }
}
