//! InterPodAffinity: co-locates or separates pods by topology domain.
//!
//! Terms work both ways: an existing pod can attract or repel a new one that has no terms itself.

pub(crate) mod filter;
pub(crate) mod score;

use std::cmp::Reverse;
use std::sync::Arc;

use crate::affinity::{Namespaces, Rule, Term};
use crate::cluster::Slot;
use crate::pod::PodInfo;
use crate::pod_counts::Query;
use crate::topology::{DomainCounts, Topology};

/// Counts of a sum that are looked up for each node. Smaller ones are added up in advance, because
/// hundreds of distinct terms may select one pod.
const LOOKUPS_MAX: usize = 4;

/// A weighted sum of counts by domain.
struct WeightedSum {
    largest: Vec<(i64, Arc<DomainCounts>)>,
    rest: Vec<(Arc<Topology>, Vec<i64>)>,
}

impl WeightedSum {
    fn of(mut parts: Vec<(i64, Arc<DomainCounts>)>) -> Self {
        parts.retain(|(_, counts)| !counts.pods.is_empty());
        parts.sort_by_key(|(_, counts)| Reverse(counts.pods.len()));
        let mut rest: Vec<(Arc<Topology>, Vec<i64>)> = Vec::new();
        for (weight, counts) in parts.split_off(parts.len().min(LOOKUPS_MAX)) {
            let known = rest.iter().position(|(one, _)| Arc::ptr_eq(one, &counts.topology));
            let at = known.unwrap_or_else(|| {
                rest.push((counts.topology.clone(), vec![0; counts.topology.domains]));
                rest.len() - 1
            });
            for (domain, pods) in &counts.pods {
                rest[at].1[*domain] += weight * pods;
            }
        }
        Self { largest: parts, rest }
    }

    /// The sum over all domains of a node.
    fn around(&self, slot: Slot) -> i64 {
        let largest =
            self.largest.iter().filter_map(|(weight, one)| Some(weight * one.around(slot)?));
        let rest =
            self.rest.iter().filter_map(|(topology, sums)| Some(sums[topology.domain(slot)?]));
        largest.chain(rest).sum()
    }

    fn is_empty(&self) -> bool {
        self.largest.is_empty()
    }
}

/// The pods that all `terms` select.
fn query<'a>(terms: impl IntoIterator<Item = &'a Term>) -> Query {
    Query {
        all_of: terms.into_iter().map(|term| term.pods.clone()).collect(),
        counts_terminating: true,
    }
}

/// Whether a required term of either pod makes `other` matter to where `pod` fits.
pub(crate) fn are_related(pod: &PodInfo, other: &PodInfo, namespaces: &Namespaces) -> bool {
    let mut own = pod.terms(Rule::Affinity).chain(pod.terms(Rule::AntiAffinity));
    own.any(|term| other.is_selected_by(&term.pods, namespaces))
        || other.terms(Rule::AntiAffinity).any(|term| pod.is_selected_by(&term.pods, namespaces))
}
