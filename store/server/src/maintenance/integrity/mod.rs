//! The periodic corruption check: compares this member's state digest with the other voters'. A
//! member that differs from the majority stops serving and is repaired (`repair`).
//!
//! Digests are compared at a log index that all have applied, so a lagging member is never mistaken
//! for a corrupt one.
// Differs from etcd: it compares hashes of the key space now and then, and only raises the alarm.

mod majority;
pub(crate) mod scrub;

use std::time::Duration;

use kijabi_common::clock::{self, Instant};
use kijabi_proto::command::command::Request;
use kijabi_proto::etcdserverpb as pb;

use crate::base::ids::{LogIndex, MemberId};
use crate::config::Config;
use crate::replication::consensus::MembershipView;
use crate::replication::router::Router;
use crate::store::Store;
use crate::telemetry::logging::lines;
use majority::{DigestResult, evaluate, evaluate_learner};

/// Interval of the check, unless a shorter one is configured.
const INTERVAL: Duration = Duration::from_secs(5);
/// Timeout of a digest request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The task that runs the check.
pub(crate) struct CorruptionCheck {
    pub(crate) store: Store,
    pub(crate) router: Router,
}

// === impl CorruptionCheck ===

impl CorruptionCheck {
    /// Compares until the member stops.
    pub(crate) async fn run(self) {
        let mut log = CheckLog::new(self.store.config());
        let mut interval = clock::every(log.check_interval().max(INTERVAL_MIN));
        let mut alarmed_at = None;
        loop {
            interval.tick().await;
            let compared = self.compare().await;
            if self.store.is_leader() {
                log.log_if_due(compared.as_ref().map_or(0, |(_, others, _)| *others));
            }
            let Some((result, responders, index)) = compared else { continue };
            // With a lagging voter, the compared index may predate the divergence.
            alarmed_at = self.has_alarm().then(|| alarmed_at.unwrap_or(self.store.applied_index()));
            if result == DigestResult::Agree
                && alarmed_at.is_some_and(|at| index >= at)
                && responders == self.voters().1.len()
            {
                self.disarm().await;
            }
            self.act_on(result).await;
        }
    }

    /// Runs one comparison. Returns the result, the number of peers compared and the index; `None`
    /// if there are no peers or no digest yet.
    async fn compare(&self) -> Option<(DigestResult, usize, LogIndex)> {
        let (voters, others) = self.voters();
        if others.is_empty() {
            return None;
        }
        // First get the peers' applied indexes, then their digests at the lowest.
        let mut index = self.store.serializable().read().applied_index();
        for (_, response) in self.fetch_digests(&others, 0).await {
            // Skip a peer that lags beyond the retained digests, or it would block the check for
            // all.
            if self.store.serializable().read().digest_at(response.applied).is_some() {
                index = index.min(response.applied);
            }
        }
        let local = self.store.serializable().read().digest_at(index)?;
        let responses = self.fetch_digests(&others, index).await;
        let digests = responses.iter().filter_map(|(id, response)| Some((*id, response.digest?)));
        let digests: Vec<_> = digests.collect();
        let evaluate = if others.len() < voters { evaluate } else { evaluate_learner };
        Some((evaluate(local, &digests, voters), digests.len(), index))
    }

    /// The number of voters, and the ids of the other ones.
    fn voters(&self) -> (usize, Vec<MemberId>) {
        let voters = MembershipView::current(self.router.raft()).voters;
        let local_id = self.store.member_id();
        let others = voters.iter().copied().filter(|id| *id != local_id).collect();
        (voters.len(), others)
    }

    async fn fetch_digests(
        &self,
        members: &[MemberId],
        index: LogIndex,
    ) -> Vec<(MemberId, kijabi_proto::peer::DigestResponse)> {
        let requests = members.iter().filter_map(|id| {
            let link = self.router.link(*id)?;
            Some(async move { (*id, link.digest(index, RESPONSE_TIMEOUT).await) })
        });
        let responses = futures::future::join_all(requests).await;
        responses.into_iter().filter_map(|(id, response)| Some((id, response.ok()?))).collect()
    }

    async fn act_on(&self, result: DigestResult) {
        match result {
            DigestResult::Agree => {}
            // Those members detect it and repair themselves.
            DigestResult::OthersDiffer(ids) => {
                tracing::error!(
                    ?ids,
                    "some members' data differs from the majority's; they must recover"
                );
            }
            DigestResult::Inconclusive => {
                tracing::error!("members' data differs, and too few answer to find a majority");
            }
            DigestResult::LocalDiffers(majority) => {
                tracing::error!(
                    right = ?majority,
                    "this member's data differs from the majority's; it stops serving"
                );
                self.store.integrity().mark_corrupt();
                self.store.health().report_divergence();
            }
            DigestResult::NoMajority => {
                tracing::error!(
                    "no majority of members has the same data; raising the CORRUPT alarm"
                );
                self.raise_alarm().await;
            }
        }
    }

    fn has_alarm(&self) -> bool {
        self.store
            .serializable()
            .read()
            .alarms()
            .iter()
            .any(|it| it.alarm() == pb::AlarmType::Corrupt)
    }

    /// Disarms the CORRUPT alarms that this check raised, once all voters agree. Alarms from a
    /// client or of unknown origin may have another cause, and stay.
    async fn disarm(&self) {
        let alarms = self.store.serializable().read().alarms();
        for active in alarms.iter().filter(|it| it.alarm() == pb::AlarmType::Corrupt) {
            if self.store.serializable().read().is_raised_by_member(active) != Some(true) {
                continue;
            }
            let action = pb::alarm_request::AlarmAction::Deactivate.into();
            let request =
                pb::AlarmRequest { action, member_id: active.member_id, alarm: active.alarm };
            if self.store.propose_internal(Request::Alarm(request)).await.is_ok() {
                tracing::warn!("all voters have the same data again; CORRUPT alarm disarmed");
            }
        }
    }

    /// Raises the CORRUPT alarm, which blocks writes in the whole cluster.
    async fn raise_alarm(&self) {
        let alarm = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Activate.into(),
            member_id: self.store.member_id().0,
            alarm: pb::AlarmType::Corrupt.into(),
        };
        let raised = self
            .store
            .serializable()
            .read()
            .alarms()
            .iter()
            .any(|active| active.member_id == alarm.member_id && active.alarm == alarm.alarm);
        if !raised && let Err(error) = self.store.propose_internal(Request::Alarm(alarm)).await {
            tracing::warn!(%error, "the CORRUPT alarm could not be raised; trying again");
        }
    }
}

/// A shorter interval would only add load.
const INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Makes the leader log its checks at the intervals at which etcd would run them.
struct CheckLog {
    /// `--corrupt-check-time`.
    peer_check: LogTimer,
    /// The gate `CompactHashCheck` with `--compact-hash-check-time`.
    hash_check: LogTimer,
}

struct LogTimer {
    /// Zero means never.
    interval: Duration,
    last: Instant,
}

// === impl CheckLog ===

impl CheckLog {
    fn new(config: &Config) -> Self {
        let timer = |interval| LogTimer { interval, last: clock::now() };
        let hashes = config.feature_gates.compact_hash_check;
        Self {
            peer_check: timer(config.corrupt_check_interval),
            hash_check: timer(if hashes {
                config.compact_hash_check_interval
            } else {
                Duration::ZERO
            }),
        }
    }

    /// The shortest of the configured and the default intervals.
    fn check_interval(&self) -> Duration {
        let configured = [self.peer_check.interval, self.hash_check.interval];
        configured
            .into_iter()
            .filter(|configured| !configured.is_zero())
            .fold(INTERVAL, Duration::min)
    }

    /// Logs a check against `others` peers.
    fn log_if_due(&mut self, others: usize) {
        if self.peer_check.is_due() {
            lines::peers_checked(others);
        }
        if self.hash_check.is_due() {
            lines::hashes_checked(usize::from(others > 0));
        }
    }
}

impl LogTimer {
    fn is_due(&mut self) -> bool {
        let due = !self.interval.is_zero() && self.last.elapsed() >= self.interval;
        if due {
            self.last = clock::now();
        }
        due
    }
}
