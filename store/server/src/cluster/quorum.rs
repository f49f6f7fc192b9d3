//! Logs the state of the quorum: once when it changes, and every minute while a voter is
//! unreachable or there is no leader.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use kijabi_common::clock::{self, Instant};

use crate::base::ids::MemberId;
use crate::replication::consensus::MembershipView;
use crate::replication::node::Node;

/// Polling interval. A state is logged only if two polls in a row agree, which hides normal
/// elections.
const INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of a ping to a voter.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between reminders of the same problem.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(60);

/// The quorum as this member sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct QuorumState {
    has_leader: bool,
    /// The unreachable voters.
    missing: Vec<MemberId>,
}

const HEALTHY: QuorumState = QuorumState { has_leader: true, missing: Vec::new() };

/// Decides when to log.
struct Reporter {
    last_seen: QuorumState,
    reported: QuorumState,
    reported_at: Instant,
}

impl Reporter {
    fn new(now: Instant) -> Self {
        Self { last_seen: HEALTHY, reported: HEALTHY, reported_at: now }
    }

    fn is_due(&mut self, state: &QuorumState, now: Instant) -> bool {
        let is_steady = std::mem::replace(&mut self.last_seen, state.clone()) == *state;
        let needs_reminder =
            *state != HEALTHY && now.duration_since(self.reported_at) >= SUMMARY_INTERVAL;
        let is_due = is_steady && (*state != self.reported || needs_reminder);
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
        let membership = MembershipView::current(node.router.raft());
        // A joining member may still be replaying an old membership, and a paused one knows no leader.
        if !membership.peers.contains_key(&node.id()) || node.space.is_paused() {
            continue;
        }
        let missing = unreachable_voters(&node, &membership).await;
        let has_leader = node.raft_status().leader.is_some();
        let state = QuorumState { has_leader, missing: missing.keys().copied().collect() };
        if reporter.is_due(&state, clock::now()) {
            report(
                &state,
                membership.voters.len(),
                &missing.into_values().collect::<Vec<_>>().join("; "),
            );
        }
    }
}

/// The unreachable voters, each with its name, address and error.
async fn unreachable_voters(
    node: &Node,
    membership: &MembershipView,
) -> BTreeMap<MemberId, String> {
    let others = membership.voters.iter().copied().filter(|id| *id != node.id());
    let pings = others.map(|id| async move {
        let error = node.router.link(id)?.ping(PING_TIMEOUT).await.err()?;
        node.router.activity().request_failed(id, &error);
        let name = node.machine.read().member(id.0).map(|row| row.name.clone());
        let (name, urls) =
            (name.unwrap_or_default(), membership.peers.get(&id)?.peer_urls.join(","));
        Some((id, format!("{name} ({id:x}) at {urls}: {}", error.message())))
    });
    join_all(pings).await.into_iter().flatten().collect()
}

fn report(state: &QuorumState, voters: usize, missing: &str) {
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
    fn stable_state_is_logged_once_and_problems_every_minute() {
        let start = clock::now();
        let mut reporter = Reporter::new(start);
        let one_down = QuorumState { has_leader: true, missing: vec![MemberId(2)] };
        let election = QuorumState { has_leader: false, missing: vec![MemberId(2)] };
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
            let now = start + Duration::from_secs(second);
            assert_eq!(reporter.is_due(state, now), expected, "second {second}");
        }
    }
}
