//! Matches applied entries to the batches that this member proposed, like etcd's `wait.Wait`.
//!
//! A batch is appended in one given term or not at all. Once an entry of a later term is applied
//! without it, it can never commit and may be retried. Until then its outcome is unknown, and it
//! must not be retried.

use std::collections::HashMap;
use std::sync::Arc;

use kijabi_machine::{Error, Outcome};
use kijabi_store_base::holds;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::base::ids::{MemberId, Term};

/// The result of a proposed batch.
#[derive(Debug)]
pub(crate) enum ProposalResult {
    /// Applied locally, with one outcome for each command.
    Applied(Vec<Result<Outcome, Error>>),
    /// It can never commit.
    Dropped,
    /// A snapshot replaced the entries that may have held it.
    Unknown,
}

/// The batches that have no result yet. Clones share state.
#[derive(Clone, Debug)]
pub(crate) struct PendingProposals(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    member_id: MemberId,
    waiters: Mutex<Waiters>,
}

#[derive(Debug, Default)]
struct Waiters {
    /// The term of the last applied entry.
    term: Term,
    batches: HashMap<u64, (Term, oneshot::Sender<ProposalResult>)>,
}

// === impl PendingProposals ===

impl PendingProposals {
    /// `term` is that of the last applied entry.
    pub(crate) fn new(member_id: MemberId, term: Term) -> Self {
        let waiters = Mutex::new(Waiters { term, batches: HashMap::new() });
        Self(Arc::new(Inner { member_id, waiters }))
    }

    /// Registers a batch about to be proposed in `term`, replacing any earlier registration.
    pub(crate) fn register(&self, id: u64, term: Term) -> oneshot::Receiver<ProposalResult> {
        let (sender, result) = oneshot::channel();
        let mut waiters = self.0.waiters.lock();
        if term < waiters.term {
            let _ = sender.send(ProposalResult::Dropped);
        } else {
            waiters.batches.insert(id, (term, sender));
        }
        result
    }

    pub(crate) fn has_waiters(&self) -> bool {
        !self.0.waiters.lock().batches.is_empty()
    }

    /// Stops waiting for a batch.
    pub(crate) fn unregister(&self, id: u64) {
        self.0.waiters.lock().batches.remove(&id);
    }

    /// Completes the batch of an applied entry, and drops those of earlier terms.
    pub(crate) fn applied(
        &self,
        term: Term,
        (origin, id): (MemberId, u64),
        outcomes: Vec<Result<Outcome, Error>>,
    ) {
        let mut waiters = self.0.waiters.lock();
        if origin == self.0.member_id
            && let Some((proposed, sender)) = waiters.batches.remove(&id)
        {
            // Otherwise a retry could be applied twice.
            holds!(proposed == term, "a batch for term {proposed} was applied in term {term}");
            // The waiter may have timed out; the batch is applied regardless.
            let _ = sender.send(ProposalResult::Applied(outcomes));
        }
        if term > waiters.term {
            waiters.term = term;
            for (_, (_, sender)) in
                waiters.batches.extract_if(|_, (proposal_term, _)| *proposal_term < term)
            {
                let _ = sender.send(ProposalResult::Dropped);
            }
        }
    }

    /// A snapshot whose last entry is of `term` has replaced the state.
    pub(crate) fn snapshot_installed(&self, term: Term) {
        let mut waiters = self.0.waiters.lock();
        waiters.term = waiters.term.max(term);
        for (_, (_, sender)) in waiters.batches.drain() {
            let _ = sender.send(ProposalResult::Unknown);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL_ID: MemberId = MemberId(7);

    #[test]
    fn batch_is_completed_only_by_its_own_entry() {
        let pending = PendingProposals::new(LOCAL_ID, Term(1));
        let mut result = pending.register(1, Term(2));
        pending.applied(Term(2), (MemberId(8), 1), Vec::new());
        pending.applied(Term(2), (LOCAL_ID, 2), Vec::new());
        assert!(result.try_recv().is_err());
        pending.applied(Term(2), (LOCAL_ID, 1), vec![Ok(Outcome::LeaseRevokeMany(3))]);
        assert!(
            matches!(result.try_recv().unwrap(), ProposalResult::Applied(all) if all.len() == 1)
        );
    }

    #[test]
    fn batch_is_dropped_only_once_a_later_term_is_applied() {
        let pending = PendingProposals::new(LOCAL_ID, Term(2));
        let (mut old, mut new) = (pending.register(1, Term(2)), pending.register(2, Term(3)));
        pending.applied(Term(2), (MemberId(0), 0), Vec::new());
        assert!(old.try_recv().is_err());
        pending.applied(Term(3), (MemberId(0), 0), Vec::new());
        assert!(matches!(old.try_recv().unwrap(), ProposalResult::Dropped));
        assert!(new.try_recv().is_err());
        assert!(matches!(
            pending.register(3, Term(2)).try_recv().unwrap(),
            ProposalResult::Dropped
        ));
    }

    #[test]
    fn snapshot_makes_pending_results_unknown() {
        let pending = PendingProposals::new(LOCAL_ID, Term(2));
        let mut result = pending.register(1, Term(2));
        pending.snapshot_installed(Term(3));
        assert!(matches!(result.try_recv().unwrap(), ProposalResult::Unknown));
    }
}
