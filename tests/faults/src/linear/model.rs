//! The sequential specification of the store.
//!
//! An indeterminate request that would change nothing is rejected: omitting it is equivalent.

use std::collections::BTreeMap;
use std::hash::Hash;

use super::evidence::Evidence;
use super::history::{
    Answer, Condition, Entry, Field, Key, Kv, Op, OpAnswer, Range, Refusal, Request,
};

/// Everything the store holds now.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    /// The current revision; an empty store has 1.
    pub revision: i64,
    /// The revision of the last compaction, -1 before the first.
    pub compacted: i64,
    /// The keys that are there.
    pub keys: BTreeMap<Key, Kv>,
}

impl Default for State {
    fn default() -> Self {
        Self { revision: 1, compacted: -1, keys: BTreeMap::new() }
    }
}

/// The result of applying a request.
#[derive(Debug)]
pub(crate) struct Step {
    /// The state after it; `None` if it is the same.
    pub state: Option<State>,
    /// Whether backtracking can skip the alternatives to this step.
    pub settled: bool,
}

/// Decides which request may come next.
#[derive(Debug, Default)]
pub(crate) struct Model {
    /// `None` disables pruning.
    evidence: Option<Evidence>,
}

impl Model {
    /// A model without pruning.
    pub(crate) fn plain() -> Self {
        Self::default()
    }

    /// A model with pruning: an acknowledged write is placed by its revision, an indeterminate
    /// write is tried only at an unclaimed revision whose observed changes it matches, and a
    /// revision is not left while requests remain that require it.
    pub(super) fn placed(evidence: Evidence) -> Self {
        Self { evidence: Some(evidence) }
    }

    /// The last revision at which `entry` can be linearized, if its response determines one.
    pub(super) fn due(&self, entry: &Entry) -> Option<i64> {
        self.evidence.as_ref()?;
        match entry.answer()? {
            Answer::Range(revision, _) | Answer::Compact(revision) => Some(*revision),
            Answer::Txn(revision, ..) => (!entry.changed()).then_some(*revision),
            Answer::Refused(_) => None,
        }
    }

    /// Whether identical indeterminate requests need only be tried in the order they were sent.
    pub(super) fn alike(&self) -> bool {
        self.evidence.is_some()
    }

    /// Applies `entry` if it is consistent with the state and with its response, if any.
    pub(crate) fn step(&self, state: &State, entry: &Entry) -> Option<Step> {
        match (&entry.request, entry.answer()) {
            (Request::Range { range, revision, .. }, Some(answer)) => {
                fits_read(state, range, *revision, answer).then(|| self.same())
            }
            // A read without a response.
            (Request::Range { .. }, None) => None,
            (Request::Compact(revision), answer) => compact(state, *revision, answer, self),
            (Request::Txn(conditions, then, otherwise), answer) => {
                self.txn(state, conditions, then, otherwise, answer)
            }
        }
    }

    fn same(&self) -> Step {
        // Whatever fits without a change may as well be done at once: that only lifts constraints.
        Step { state: None, settled: self.evidence.is_some() }
    }

    fn txn(
        &self,
        state: &State,
        conditions: &[Condition],
        then: &[Op],
        otherwise: &[Op],
        answer: Option<&Answer>,
    ) -> Option<Step> {
        let expected = match answer {
            None => None,
            Some(Answer::Txn(revision, holds, answers)) => Some((*revision, *holds, answers)),
            Some(_) => return None,
        };
        let next = state.revision + 1;
        let gap = self.evidence.as_ref().is_none_or(|evidence| !evidence.is_owned(next));
        if expected.is_none() && !gap {
            return None;
        }
        if let Some((revision, ..)) = expected
            && revision != state.revision
            && revision != next
        {
            return None;
        }
        let holds = conditions.iter().all(|condition| holds(state, condition));
        let mut after = state.clone();
        let ops = if holds { then } else { otherwise };
        let answers: Vec<OpAnswer> = ops.iter().map(|op| apply(&mut after, op)).collect();
        let changed = answers.iter().any(OpAnswer::changed);
        if changed {
            after.revision = next;
        }
        match expected {
            Some((revision, told, told_answers)) => {
                let fits = revision == after.revision && told == holds && *told_answers == answers;
                fits.then(|| {
                    let changing = Step { state: Some(after), settled: false };
                    if changed { changing } else { self.same() }
                })
            }
            None if changed && self.agrees(state, &after) => {
                Some(Step { state: Some(after), settled: false })
            }
            None => None,
        }
    }

    fn agrees(&self, before: &State, after: &State) -> bool {
        self.evidence.as_ref().is_none_or(|evidence| evidence.agrees(before, after))
    }
}

fn fits_read(state: &State, range: &Range, revision: i64, answer: &Answer) -> bool {
    match answer {
        Answer::Refused(Refusal::Future) => revision > state.revision,
        Answer::Refused(Refusal::Compacted) => revision > 0 && revision < state.compacted,
        Answer::Range(current, kvs) if *current == state.revision => {
            if revision <= 0 {
                return found(state, range) == *kvs;
            }
            // What was there then is compared once the whole order is known.
            revision >= state.compacted && revision <= state.revision
        }
        _ => false,
    }
}

fn compact(state: &State, at: i64, answer: Option<&Answer>, model: &Model) -> Option<Step> {
    let possible = at > state.compacted && at <= state.revision;
    match answer {
        Some(Answer::Compact(revision)) if possible && *revision >= state.revision => {}
        None if possible => {}
        Some(Answer::Refused(Refusal::Compacted)) => {
            return (at <= state.compacted).then(|| model.same());
        }
        Some(Answer::Refused(Refusal::Future)) => {
            return (at > state.revision).then(|| model.same());
        }
        _ => return None,
    }
    Some(Step { state: Some(State { compacted: at, ..state.clone() }), settled: false })
}

fn holds(state: &State, condition: &Condition) -> bool {
    let number = state.keys.get(&condition.key).map_or(0, |kv| match condition.field {
        Field::Modified => kv.modified,
        Field::Create => kv.create,
        Field::Version => kv.version,
    });
    number == condition.number
}

fn found(state: &State, range: &Range) -> Vec<Kv> {
    match &range.end {
        None => state.keys.get(&range.key).cloned().into_iter().collect(),
        Some(end) if range.key < *end => {
            state.keys.range(range.key.clone()..end.clone()).map(|(_, kv)| kv.clone()).collect()
        }
        Some(_) => Vec::new(),
    }
}

/// Does one operation at the revision after the state's.
fn apply(state: &mut State, op: &Op) -> OpAnswer {
    let revision = state.revision + 1;
    match op {
        Op::Get(range) => OpAnswer::Get(found(state, range)),
        Op::Put(key, value) => {
            let before = state.keys.get(key).cloned();
            let (create, version) =
                before.as_ref().map_or((revision, 1), |kv| (kv.create, kv.version + 1));
            let kv =
                Kv { key: key.clone(), value: value.clone(), create, modified: revision, version };
            state.keys.insert(key.clone(), kv);
            OpAnswer::Put(before)
        }
        Op::Delete(range) => {
            let gone = found(state, range);
            for kv in &gone {
                state.keys.remove(&kv.key);
            }
            OpAnswer::Delete(gone)
        }
    }
}
