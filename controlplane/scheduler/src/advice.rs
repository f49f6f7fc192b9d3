//! What a scheduling cycle proposes to extenders, and their amendments.

use std::collections::BTreeMap;

/// A proposal for extenders, which they amend. All maps are keyed by node name.
#[derive(Debug, Default)]
pub(crate) struct Advice {
    /// The nodes that may take the pod, with the extenders' weighted score.
    pub(crate) feasible: BTreeMap<String, i64>,
    /// Why extenders rejected nodes.
    pub(crate) rejected: BTreeMap<String, String>,
    /// Candidates for preemption, if no node is feasible.
    pub(crate) victims: BTreeMap<String, Victims>,
}

#[derive(Debug)]
pub(crate) struct Victims {
    pub(crate) uids: Vec<String>,
    /// How many of them violate a PodDisruptionBudget.
    pub(crate) pdb_violations: usize,
}
