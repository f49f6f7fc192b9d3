//! Executes a fault schedule.

use std::collections::BTreeMap;
use std::time::Duration;

use kijabi_common::clock;

use crate::linear::Violation;
use crate::oracle::{Conditions, Hold, Life, Sign};
use crate::probe::is_healthy;
use crate::schedule::Step;
use crate::traffic::Shared;
use crate::{holder, operator};

const INTERVAL: Duration = Duration::from_millis(100);
/// How long a cluster without faults may take for anything.
pub(crate) const RECOVERY_LIMIT: Duration = Duration::from_secs(60);
/// After this long a member that was asked to stop is killed, as a service manager would.
const STOP_LIMIT: Duration = Duration::from_secs(10);
const REMOVAL_LIMIT: Duration = Duration::from_secs(5);
/// How long a sync is waited for that may never come.
const SYNC_LIMIT: Duration = Duration::from_secs(2);
/// The longest time from a rush of requests to the next step, in milliseconds.
const RUSH_MS: u64 = 12;

/// The state of a schedule that is being carried out.
pub(crate) struct Nemesis<'a> {
    shared: &'a Shared,
    conditions: Conditions,
    /// Every step and its result, with the time.
    pub(crate) journal: Vec<String>,
    /// The steps that were faults.
    pub(crate) faults: Vec<String>,
    /// The fastest clock's drift in percent, with the time from which each value applied.
    pub(crate) clocks: Vec<(u64, i32)>,
    /// What the holds found.
    pub(crate) violations: Vec<Violation>,
}

/// Repeats `attempt` until it answers `Some`.
pub(crate) async fn within<T>(
    limit: Duration,
    what: &str,
    mut attempt: impl AsyncFnMut() -> Option<T>,
) -> Result<T, String> {
    let deadline = clock::now() + limit;
    while clock::now() < deadline {
        if let Some(result) = attempt().await {
            return Ok(result);
        }
        tokio::time::sleep(INTERVAL).await;
    }
    Err(format!("{what}: not within {limit:?}"))
}

impl<'a> Nemesis<'a> {
    pub(crate) fn new(shared: &'a Shared) -> Self {
        let conditions = Conditions::new(shared.endpoints.len());
        let (journal, faults, clocks, violations) = Default::default();
        Self { shared, conditions, journal, faults, clocks, violations }
    }

    /// Takes the steps and lets the cluster settle. `Err` says which step could not be taken.
    pub(crate) async fn run(&mut self, steps: &[Step]) -> Result<(), String> {
        self.note(format!("{} ms since the epoch", clock::wall_ms()));
        for step in steps {
            let step = self.shared.cluster.read().await.adapt(step);
            self.note(format!("{step:?}"));
            if step.is_fault() {
                self.faults.extend(self.journal.last().cloned());
            }
            self.take(&step).await.map_err(|why| format!("{step:?}: {why}"))?;
        }
        self.shared.calm.trigger();
        self.take(&Step::Settle).await?;
        self.note("settled".to_owned());
        Ok(())
    }

    fn note(&mut self, text: String) {
        self.journal.push(format!("{:.1} s: {text}", self.shared.recorder.now() as f64 / 1e6));
    }

    async fn take(&mut self, step: &Step) -> Result<(), String> {
        let (shared, cluster) = (self.shared, &self.shared.cluster);
        let before = self.conditions.clone();
        match *step {
            Step::Settle => self.settle().await?,
            Step::Rejoin(role, learner) => self.rejoin(role, learner).await?,
            Step::Stop(role) => self.stop(before.member(role)).await,
            _ => {}
        }
        if let Some(note) = cluster.write().await.prepare(step, &before)? {
            self.note(note);
        }
        self.impose(step).await;
        match *step {
            Step::FindLeader => {
                let leader = async || operator::leader(shared).await;
                self.conditions.first = within(RECOVERY_LIMIT, "a leader", leader).await?;
                self.note(format!("role 0 is member {}", self.conditions.first));
            }
            Step::Wait(ms) => {
                tokio::time::sleep(Duration::from_millis(ms - ms % RUSH_MS)).await;
                shared.rush.notify_waiters();
                tokio::time::sleep(Duration::from_millis(ms % RUSH_MS)).await;
            }
            Step::Hold(ms) => {
                self.await_starts().await?;
                self.hold(ms).await;
            }
            Step::HangInSnapshot(role) => self.await_hang(role, RECOVERY_LIMIT).await?,
            Step::HangInSync(role, _) => _ = self.await_hang(role, SYNC_LIMIT).await,
            Step::Lead(role) if before.is_whole() => {
                let lead = async || operator::lead(shared, before.member(role)).await;
                within(RECOVERY_LIMIT, "the transfer", lead).await?;
            }
            Step::Lead(role) => _ = operator::lead(shared, before.member(role)).await,
            Step::Remove(role) => _ = operator::remove(shared, before.member(role), INTERVAL).await,
            Step::Lease(ttl) => {
                let grant = async || {
                    holder::abandon(shared, &shared.connect(before.first).await?, ttl).await
                };
                within(RECOVERY_LIMIT, "a lease", grant).await?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Brings links, machines and processes into the conditions after `step`.
    async fn impose(&mut self, step: &Step) {
        let before = self.conditions.clone();
        self.conditions.apply(step);
        let mut cluster = self.shared.cluster.write().await;
        cluster.impose(&self.conditions);
        let fastest = self.conditions.members.iter().map(|it| it.clock_percent).max();
        self.clocks.push((self.shared.recorder.now(), fastest.unwrap_or(0)));
        for (at, (was, is)) in before.members.iter().zip(&self.conditions.members).enumerate() {
            match (was.life, is.life) {
                (_, Life::Down) => cluster.kill(at),
                (Life::Down, _) => cluster.launch(at),
                (_, life) => cluster.pause(at, life == Life::Paused),
            }
        }
    }

    async fn await_hang(&self, role: usize, limit: Duration) -> Result<(), String> {
        let member = self.conditions.member(role);
        let hangs = async || self.shared.cluster.read().await.is_hung(member).then_some(());
        within(limit, "the hang", hangs).await
    }

    /// A member that is still reading its data is not connected yet.
    async fn await_starts(&self) -> Result<(), String> {
        for (at, member) in self.conditions.members.iter().enumerate() {
            if member.life == Life::Restarted && member.works() {
                let listens = async || self.shared.cluster.read().await.listens(at).then_some(());
                within(RECOVERY_LIMIT, &format!("the start of member {at}"), listens).await?;
            }
        }
        Ok(())
    }

    async fn hold(&mut self, least_ms: u64) {
        let from = self.shared.recorder.now();
        let (hold, until) =
            (Hold::new(&self.conditions, from, self.shared.load.bound), from + least_ms * 1000);
        self.shared.observations.lock().clear();
        let mut is_over = false;
        loop {
            if self.shared.recorder.now() > until && !std::mem::replace(&mut is_over, true) {
                self.shared.look.notify_waiters();
            }
            tokio::time::sleep(2 * INTERVAL).await;
            self.shared.cluster.write().await.reap();
            let (now, seen) = (self.shared.recorder.now(), self.shared.observations.lock().clone());
            let violations = hold.check(&seen, now);
            if !violations.is_empty() || (now > until && hold.is_met_after(&seen, until)) {
                let mut longest = BTreeMap::new();
                for (demand, wait) in hold.waits(&seen, now) {
                    let of_rule = longest.entry(demand.rule).or_insert(wait);
                    *of_rule = wait.max(*of_rule);
                }
                let waits = longest.iter().map(|(rule, wait)| format!("{rule} {wait:.1?}"));
                self.note(format!("longest waits: {}", waits.collect::<Vec<_>>().join(", ")));
                return self.violations.extend(violations);
            }
        }
    }

    async fn stop(&self, member: usize) {
        let cluster = &self.shared.cluster;
        cluster.write().await.terminate(member);
        let ended = async || (!cluster.write().await.runs(member)).then_some(());
        // One that is paused, or whose disk hangs, cannot stop.
        let _ = within(STOP_LIMIT, "the end", ended).await;
        cluster.write().await.kill(member);
    }

    /// Restarts the members that have ended by themselves, as a service manager would.
    async fn revive(&self) {
        let mut cluster = self.shared.cluster.write().await;
        for (at, member) in self.conditions.members.iter().enumerate() {
            if member.life != Life::Down && !member.leaving && cluster.crashes().is_empty() {
                cluster.launch(at);
            }
        }
    }

    async fn rejoin(&mut self, role: usize, learner: bool) -> Result<(), String> {
        let (shared, member) = (self.shared, self.conditions.member(role));
        self.impose(&Step::Remove(role)).await;
        let remove = async || {
            self.revive().await;
            operator::remove(shared, member, REMOVAL_LIMIT).await
        };
        within(RECOVERY_LIMIT, "the removal", remove).await?;
        shared.cluster.write().await.wipe(member);
        let add = async || operator::add(shared, member, learner).await;
        within(RECOVERY_LIMIT, "the addition", add).await?;
        shared.cluster.write().await.launch(member);
        self.impose(&Step::Rejoin(role, learner)).await;
        self.faults.push(format!("member {member} was replaced"));
        Ok(())
    }

    async fn settle(&mut self) -> Result<(), String> {
        let (shared, size) = (self.shared, self.conditions.members.len());
        self.impose(&Step::Heal).await;
        for role in 0..size {
            if self.conditions.members[self.conditions.member(role)].leaving {
                self.rejoin(role, false).await?;
            }
        }
        let healed = shared.recorder.now();
        shared.look.notify_waiters();
        for member in 0..size {
            let well = async || {
                self.revive().await;
                if self.conditions.members[member].may_exit {
                    operator::promote(shared, member).await?;
                }
                let writes = shared.showing(Sign::Committed, healed).contains(&member);
                (writes && is_healthy(shared, member).await).then_some(())
            };
            within(RECOVERY_LIMIT, &format!("the recovery of member {member}"), well).await?;
        }
        Ok(())
    }
}
