//! The invariants that hold at every revision. [`goals`] has the conditions for convergence.

pub(crate) mod goals;
mod holders;
mod jobs;
mod limits;
mod nodes;
mod owners;
mod quotas;

use crate::state::{Change, Objects};

/// Fails the seed with this rule and message unless the condition holds.
macro_rules! ensure {
    ($holds:expr, $rule:literal, $($message:tt)+) => {{
        let holds: bool = $holds;
        if !holds {
            kijabi_simulation::verdict::fail($rule, &format!($($message)+));
        }
    }};
}
pub(crate) use ensure;

#[derive(Default)]
pub(crate) struct Rules {
    pub(crate) owners: owners::Owners,
    pub(crate) limits: limits::Limits,
    pub(crate) quotas: quotas::Quotas,
    holders: holders::Holders,
    jobs: jobs::Jobs,
    nodes: nodes::Nodes,
}

impl Rules {
    /// `objects` already has the change.
    pub(crate) fn check(&mut self, objects: &Objects, change: &Change) {
        self.holders.check(objects, change);
        self.owners.check(objects, change);
        self.limits.check(objects, change);
        self.quotas.check(objects, change, self.limits.was_slow_after(change.at));
        self.jobs.check(objects, change);
        self.nodes.check(objects, change);
    }
}
