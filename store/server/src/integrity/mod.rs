//! Whether this member's data is what the others have: compared again and again while it runs.
//!
//! Owns: the comparison, and what follows from it: a member whose data most others do not have stops
//! serving and is repaired like one with damaged files (`repair/`). Must not know: how a digest is
//! made. A newcomer's trap: digests are compared at one log index that all have applied, so a
//! member that is behind is never taken for one that differs.
// Differs from etcd: it compares hashes of the key space now and then, and only raises the alarm.

pub(crate) mod scrub;
mod verdict;

use std::time::Duration;

use kijabi_base::clock::{self, Instant};
use kijabi_proto::command::command::Request;
use kijabi_proto::etcdserverpb as pb;

use crate::config::Config;
use crate::logging::lines;
use crate::replication::consensus::Roster;
use crate::replication::route::Route;
use crate::store::Store;
use verdict::{Verdict, judge, judge_learner};

/// Between two comparisons, unless the settings ask for more of them.
const INTERVAL: Duration = Duration::from_secs(5);
/// How long another member may take to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

/// What the comparison works with.
pub(crate) struct Comparison {
    pub(crate) store: Store,
    pub(crate) route: Route,
}

// === impl Comparison ===

impl Comparison {
    /// Compares until the member stops.
    pub(crate) async fn run(self) {
        let mut reports = Reports::of(self.store.config());
        let mut interval = clock::every(reports.shortest().max(INTERVAL_MIN));
        let mut alarmed_at = None;
        loop {
            interval.tick().await;
            let compared = self.compare().await;
            if self.store.is_leader() {
                reports.tell(compared.as_ref().map_or(0, |(_, others, _)| *others));
            }
            let Some((verdict, answered, index)) = compared else { continue };
            // With a voter that lags, the comparison may be from before the difference.
            alarmed_at = self.has_alarm().then(|| alarmed_at.unwrap_or(self.store.applied_index()));
            if verdict == Verdict::Agree
                && alarmed_at.is_some_and(|at| index >= at)
                && answered == self.voters().1.len()
            {
                self.disarm().await;
            }
            self.follow(verdict).await;
        }
    }

    /// Compares once, with how many others and at which index; `None` if there is nobody to compare
    /// with, or nothing yet.
    async fn compare(&self) -> Option<(Verdict, usize, u64)> {
        let (voters, others) = self.voters();
        if others.is_empty() {
            return None;
        }
        // First how far the others are, then their digests at an index that all have applied.
        let mut index = self.store.machine().read().applied_index();
        for (_, answer) in self.ask(&others, 0).await {
            // One that lags by more than digests are kept must not end the comparison for all.
            if self.store.machine().read().digest_at(answer.applied).is_some() {
                index = index.min(answer.applied);
            }
        }
        let own = self.store.machine().read().digest_at(index)?;
        let answers = self.ask(&others, index).await;
        let known = answers.iter().filter_map(|(id, answer)| Some((*id, answer.digest?)));
        let known: Vec<_> = known.collect();
        let judge = if others.len() < voters { judge } else { judge_learner };
        Some((judge(own, &known, voters), known.len(), index))
    }

    /// How many voters there are, and the ids of the other ones.
    fn voters(&self) -> (usize, Vec<u64>) {
        let voters = Roster::look(self.route.raft()).voters;
        let own = self.store.member_id();
        let others = voters.iter().copied().filter(|id| *id != own).collect();
        (voters.len(), others)
    }

    async fn ask(
        &self,
        members: &[u64],
        index: u64,
    ) -> Vec<(u64, kijabi_proto::peer::DigestResponse)> {
        let asking = members.iter().filter_map(|id| {
            let link = self.route.to(*id)?;
            Some(async move { (*id, link.digest(index, ANSWER_LIMIT).await) })
        });
        let answers = futures::future::join_all(asking).await;
        answers.into_iter().filter_map(|(id, answer)| Some((id, answer.ok()?))).collect()
    }

    async fn follow(&self, verdict: Verdict) {
        match verdict {
            Verdict::Agree => {}
            // Each looks after itself.
            Verdict::OthersDiffer(ids) => {
                tracing::error!(
                    ?ids,
                    "some members' data differs from the majority's; they must recover"
                );
            }
            Verdict::Unclear => {
                tracing::error!("members' data differs, and too few answer to find a majority");
            }
            Verdict::Odd(right) => {
                tracing::error!(
                    ?right,
                    "this member's data differs from the majority's; it stops serving"
                );
                self.store.integrity().lost();
                self.store.condition().report_divergence();
            }
            Verdict::NoMajority => {
                tracing::error!(
                    "no majority of members has the same data; raising the CORRUPT alarm"
                );
                self.raise().await;
            }
        }
    }

    fn has_alarm(&self) -> bool {
        self.store.machine().read().alarms().iter().any(|it| it.alarm() == pb::AlarmType::Corrupt)
    }

    /// All voters agree, so the alarms that the comparison raised have no cause any more. One of a
    /// client or of unknown origin may have another cause, and stays.
    async fn disarm(&self) {
        let alarms = self.store.machine().read().alarms();
        for active in alarms.iter().filter(|it| it.alarm() == pb::AlarmType::Corrupt) {
            if self.store.machine().read().is_raised_by_member(active) != Some(true) {
                continue;
            }
            let action = pb::alarm_request::AlarmAction::Deactivate.into();
            let request =
                pb::AlarmRequest { action, member_id: active.member_id, alarm: active.alarm };
            if self.store.propose_own(Request::Alarm(request)).await.is_ok() {
                tracing::warn!("all voters have the same data again; CORRUPT alarm disarmed");
            }
        }
    }

    /// Tells the whole cluster that its data cannot be trusted: nothing is written any more.
    async fn raise(&self) {
        let alarm = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Activate.into(),
            member_id: self.store.member_id(),
            alarm: pb::AlarmType::Corrupt.into(),
        };
        let raised = self
            .store
            .machine()
            .read()
            .alarms()
            .iter()
            .any(|active| active.member_id == alarm.member_id && active.alarm == alarm.alarm);
        if !raised && let Err(error) = self.store.propose_own(Request::Alarm(alarm)).await {
            tracing::warn!(%error, "the CORRUPT alarm could not be raised; trying again");
        }
    }
}

/// A shorter interval would be nothing but load.
const INTERVAL_MIN: Duration = Duration::from_millis(100);

/// How often a leader says that it has compared the data: as often as etcd would compare it.
struct Reports {
    /// `--corrupt-check-time`.
    of_peers: Report,
    /// The gate `CompactHashCheck` with `--compact-hash-check-time`.
    of_hashes: Report,
}

struct Report {
    /// Zero is never.
    interval: Duration,
    last: Instant,
}

// === impl Reports ===

impl Reports {
    fn of(config: &Config) -> Self {
        let report = |interval| Report { interval, last: clock::now() };
        let hashes = config.feature_gates.compact_hash_check;
        Self {
            of_peers: report(config.corrupt_check_interval),
            of_hashes: report(if hashes {
                config.compact_hash_check_interval
            } else {
                Duration::ZERO
            }),
        }
    }

    /// Between two comparisons.
    fn shortest(&self) -> Duration {
        let asked = [self.of_peers.interval, self.of_hashes.interval];
        asked.into_iter().filter(|asked| !asked.is_zero()).fold(INTERVAL, Duration::min)
    }

    /// So many others were compared with.
    fn tell(&mut self, others: usize) {
        if self.of_peers.is_due() {
            lines::peers_checked(others);
        }
        if self.of_hashes.is_due() {
            lines::hashes_checked(usize::from(others > 0));
        }
    }
}

impl Report {
    fn is_due(&mut self) -> bool {
        let due = !self.interval.is_zero() && self.last.elapsed() >= self.interval;
        if due {
            self.last = clock::now();
        }
        due
    }
}
