//! Tells the log how the quorum stands: one line when that changes, and one a minute while a voter
//! is missing or nobody leads.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use kijabi_base::clock::{self, Instant};

use crate::replication::consensus::Roster;
use crate::replication::node::Node;

/// Between two looks. A state is reported when two looks in a row agree, so an election is not.
const INTERVAL: Duration = Duration::from_secs(2);
/// How long a voter may take to answer.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// Between two lines about the same trouble.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(60);

/// How the quorum stands, as this member sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct State {
    has_leader: bool,
    /// The voters that do not answer.
    missing: Vec<u64>,
}

const HEALTHY: State = State { has_leader: true, missing: Vec::new() };

/// Decides when a line is due.
struct Reporter {
    last_seen: State,
    reported: State,
    reported_at: Instant,
}

impl Reporter {
    fn new(now: Instant) -> Self {
        Self { last_seen: HEALTHY, reported: HEALTHY, reported_at: now }
    }

    fn is_due(&mut self, state: &State, now: Instant) -> bool {
        let is_steady = std::mem::replace(&mut self.last_seen, state.clone()) == *state;
        let is_old = *state != HEALTHY && now.duration_since(self.reported_at) >= SUMMARY_INTERVAL;
        let is_due = is_steady && (*state != self.reported || is_old);
        if is_due {
            (self.reported, self.reported_at) = (state.clone(), now);
        }
        is_due
    }
}

/// Runs until the member stops.
pub(super) async fn watch(node: Node) {
    let mut reporter = Reporter::new(clock::now());
    loop {
        tokio::time::sleep(INTERVAL).await;
        let seen = Roster::look(node.route.raft());
        // A joiner may hold a membership that is history.
        if !seen.peers.contains_key(&node.id()) {
            continue;
        }
        let missing = missing(&node, &seen).await;
        let has_leader = node.standing().leader != 0;
        let state = State { has_leader, missing: missing.keys().copied().collect() };
        if reporter.is_due(&state, clock::now()) {
            report(
                &state,
                seen.voters.len(),
                &missing.into_values().collect::<Vec<_>>().join("; "),
            );
        }
    }
}

/// The other voters that do not answer, each with its name, its address and the error.
async fn missing(node: &Node, seen: &Roster) -> BTreeMap<u64, String> {
    let others = seen.voters.iter().copied().filter(|id| *id != node.id());
    let asked = others.map(|id| async move {
        let error = node.route.to(id)?.ping(PING_TIMEOUT).await.err()?;
        node.route.activity().refused(id, &error);
        let name = node.machine.read().member(id).map(|row| row.name.clone());
        let (name, urls) = (name.unwrap_or_default(), seen.peers.get(&id)?.peer_urls.join(","));
        Some((id, format!("{name} ({id:x}) at {urls}: {}", error.message())))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

fn report(state: &State, voters: usize, missing: &str) {
    let (reachable, needed) = (voters - state.missing.len(), voters / 2 + 1);
    if *state == HEALTHY {
        tracing::info!(voters, "the store has a quorum, and all voters answer");
    } else if state.has_leader && reachable < needed {
        tracing::warn!(
            voters,
            reachable,
            needed,
            missing,
            "this member hears a leader, but cannot reach a quorum of voters itself"
        );
    } else if state.has_leader {
        tracing::warn!(
            voters,
            reachable,
            needed,
            missing,
            "a voter is unreachable; the store still has a quorum"
        );
    } else if reachable >= needed {
        tracing::warn!(
            voters,
            reachable,
            needed,
            missing,
            "the store takes no writes: enough voters for a quorum answer, but none leads"
        );
    } else {
        tracing::warn!(
            voters,
            reachable,
            needed,
            missing,
            "the store has no quorum and takes no writes: start the missing members, or recover from this one if they are lost for good"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_is_reported_when_it_lasts_and_trouble_once_a_minute() {
        let begin = clock::now();
        let mut reporter = Reporter::new(begin);
        let one_down = State { has_leader: true, missing: vec![2] };
        let election = State { has_leader: false, missing: vec![2] };
        for (second, state, expected) in [
            (2, &HEALTHY, false),
            (100, &HEALTHY, false),
            (102, &election, false),
            (104, &one_down, false),
            (106, &one_down, true),
            (108, &one_down, false),
            (166, &one_down, true),
            (168, &HEALTHY, false),
            (170, &HEALTHY, true),
            (500, &HEALTHY, false),
        ] {
            let now = begin + Duration::from_secs(second);
            assert_eq!(reporter.is_due(state, now), expected, "second {second}");
        }
    }
}
