//! Enforces `revisionHistoryLimit`. A ReplicaSet that still has pods or a stale status counts
//! towards the limit, but is not deleted.

use super::plan::{RolloutStep, SyncContext};
use super::revision::revision_of;

/// Plans the deletion of surplus old sets, lowest revision first.
pub(crate) fn truncate_history(ctx: &mut SyncContext) {
    let Some(limit) = ctx.deployment.spec.revision_history_limit else { return };
    let mut sets: Vec<_> = ctx.sets.old.iter().filter(|set| !set.deleting).collect();
    let excess = sets.len().saturating_sub(limit.max(0) as usize);
    sets.sort_by_key(|set| (revision_of(&set.annotations), set.created));
    let steps: Vec<RolloutStep> = sets
        .into_iter()
        .take(excess)
        .filter(|set| set.current == 0 && set.replicas == 0 && set.settled)
        .map(|set| RolloutStep::Delete { set: set.name.clone(), uid: set.uid.clone() })
        .collect();
    ctx.steps.extend(steps);
}
