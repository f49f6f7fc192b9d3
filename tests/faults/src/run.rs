//! Runs one fault test: load and faults, then recovery, then the checks.
//!
//! A run with too few requests or faults proves nothing, so callers must check the report's counts.

use std::collections::BTreeSet;
use std::fmt::{self, Display, Formatter};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use kijabi_common::clock;
use kijabi_common::tasks;
use kijabi_proto::etcdserverpb as pb;
use tokio::sync::{RwLock, watch};
use tokio::task::JoinHandle;

use crate::holder::{have_ended, holder};
use crate::linear::{self, Answer, Entry, History, Mode, Request, Violation, WatchKind};
use crate::members::Members;
use crate::nemesis::{Nemesis, RECOVERY_LIMIT, within};
use crate::oracle::check_leases;
use crate::probe::prober;
use crate::schedule::Schedule;
use crate::traffic::{Load, Shared, client, compactor, read_all};
use crate::watcher::watcher;

/// How long the search for an order may take.
const VERDICT_LIMIT: Duration = Duration::from_secs(120);
/// How much of a run's beginning is also checked without short cuts.
const PLAIN_REVISIONS_MAX: i64 = 600;
const PLAIN_LIMIT: Duration = Duration::from_secs(20);
/// How long a watcher may take to see the last revision at the end.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(20);
const INTERVAL: Duration = Duration::from_millis(200);

/// What came of a schedule.
#[derive(Debug)]
pub struct Outcome {
    /// The counts and the verdict.
    pub report: Report,
    /// Every step with its time, and the longest waits of each hold.
    pub journal: Vec<String>,
    /// Leases that were granted.
    pub leases: usize,
    /// How often the lock was taken.
    pub locks: usize,
    /// All that clients and watchers saw.
    pub history: History,
}

/// A run's counts and violations.
#[derive(Debug, Default)]
pub struct Report {
    /// All requests, and the indeterminate ones.
    pub requests: (usize, usize),
    /// Requests a second.
    pub rate: f64,
    /// Watches, and the events they showed.
    pub watched: (usize, usize),
    /// Revisions there were.
    pub revisions: i64,
    /// Every fault, with its time.
    pub faults: Vec<String>,
    /// How long the verdict took.
    pub verdict: Duration,
    /// Everything that was wrong.
    pub violations: Vec<Violation>,
    /// Where the members' logs, the journal and the history are, if anything was wrong.
    pub evidence: Option<PathBuf>,
}

impl Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let (requests, unknown) = self.requests;
        let (watches, events) = self.watched;
        let (rate, revisions) = (self.rate, self.revisions);
        let replaced = self.faults.iter().filter(|fault| fault.ends_with("replaced")).count();
        let faults = self.faults.len() - replaced;
        write!(
            f,
            "{requests} requests ({rate:.0}/s, {unknown} of unknown fate), {revisions} revisions, \
             {watches} watches with {events} events, {faults} faults, {replaced} members replaced; \
             verdict in {:.1} s: ",
            self.verdict.as_secs_f64()
        )?;
        match self.violations.as_slice() {
            [] => write!(f, "right"),
            some => {
                const SHOWN_MAX: usize = 5;
                writeln!(f, "{} VIOLATIONS", some.len())?;
                for violation in some.iter().take(SHOWN_MAX) {
                    let text: String = violation.to_string().chars().take(1500).collect();
                    writeln!(f, "  {text}")?;
                }
                write!(f, "  evidence: {:?}", self.evidence)
            }
        }
    }
}

fn start_clients(shared: &Shared) -> Vec<JoinHandle<()>> {
    let clients = 0..shared.load.clients;
    let clients = clients.map(|n| tasks::spawn("client", client(shared.clone(), n)));
    let holders =
        (0..shared.load.holders).map(|n| tasks::spawn("holder", holder(shared.clone(), n)));
    let members = 0..shared.endpoints.len();
    let probers = members.map(|member| tasks::spawn("prober", prober(shared.clone(), member)));
    let compactor = tasks::spawn("compactor", compactor(shared.clone()));
    clients.chain(holders).chain(probers).chain([compactor]).collect()
}

/// Carries a schedule out on members that serve, kills them, and judges what clients saw.
pub async fn run(members: Arc<RwLock<dyn Members>>, load: Load, schedule: &Schedule) -> Outcome {
    let shared = Shared::new(members, load).await;
    let (goal, goal_seen) = watch::channel(None);
    let clients = start_clients(&shared);
    let watchers: Vec<_> = (0..load.watchers)
        .map(|n| tasks::spawn("watcher", watcher(shared.clone(), n, goal_seen.clone())))
        .collect();
    let mut nemesis = Nemesis::new(&shared);
    let settled = nemesis.run(&schedule.steps).await;
    let Nemesis { journal, faults, clocks, violations, .. } = nemesis;
    let mut report = Report { faults, violations, ..Report::default() };
    shared.calm.trigger();
    shared.stop.trigger();
    let seconds = shared.recorder.now() as f64 / 1e6;
    for client in clients {
        client.await.expect("a client does not panic");
    }
    let last = match settled {
        Ok(()) => come_to_rest(&shared, load.bound).await,
        Err(why) => Err(why),
    };
    match &last {
        Ok(last) => {
            goal.send_replace(Some(*last));
            report.revisions = *last;
            report.violations.extend(catch_up(&shared, watchers).await);
            report.violations.extend(same_hashes(&shared, *last).await);
        }
        Err(why) => {
            shared.give_up.trigger();
            join_all(watchers).await;
            report.revisions = shared.seen.load(Ordering::Relaxed);
            report.violations.push(violation("LIVE", why));
        }
    }
    let mut cluster = shared.cluster.write().await;
    for member in 0..cluster.size() {
        cluster.kill(member);
    }
    report.violations.extend(cluster.crashes().iter().map(|text| violation("CRASH", text)));
    let (mut history, leases) = (shared.recorder.take(), shared.leases.lock().clone());
    if last.is_ok() {
        report.violations.extend(check_leases(&leases, &history.watches, &clocks));
    }
    forget_later(&mut history, report.revisions);
    judge(&history, &mut report);
    report.rate = report.requests.0 as f64 / seconds;
    let locks = leases.iter().filter(|lease| lease.locks && lease.attached.is_some()).count();
    Outcome { report, journal, leases: leases.len(), locks, history }
}

/// Waits until the watchers have seen the last revision.
async fn catch_up(
    shared: &Shared,
    watchers: Vec<JoinHandle<Result<(), String>>>,
) -> Vec<Violation> {
    let waiting = shared.give_up.clone();
    let patience = tasks::spawn("patience", async move {
        tokio::time::sleep(CATCH_UP_LIMIT).await;
        waiting.trigger();
    });
    let ended = join_all(watchers).await;
    patience.abort();
    let behind = ended.into_iter().filter_map(|it| it.expect("a watcher does not panic").err());
    behind.map(|why| violation("LIVE", why)).collect()
}

fn violation(rule: &'static str, what: impl Into<String>) -> Violation {
    Violation { rule, what: what.into() }
}

/// Waits until all leases have ended and all members agree; returns the last revision.
async fn come_to_rest(shared: &Shared, bound: Duration) -> Result<i64, String> {
    let ttl = shared.leases.lock().iter().map(|lease| lease.ttl).max().unwrap_or(0);
    let ended = async || have_ended(shared).await.then_some(());
    within(Duration::from_secs(ttl as u64) + bound, "the end of all leases", ended).await?;
    let members = shared.endpoints.len();
    let deadline = clock::now() + RECOVERY_LIMIT;
    let mut revisions = vec![None; members];
    loop {
        let mut now = Vec::new();
        for member in 0..members {
            now.push(read_all(shared, member).await);
        }
        // Indeterminate requests may still be in flight: wait until nothing changes.
        if let [Some(first), ..] = now.as_slice()
            && now.iter().all(|revision| *revision == Some(*first))
            && now == revisions
        {
            return Ok(*first);
        }
        revisions = now;
        if clock::now() >= deadline {
            let cluster = shared.cluster.read().await;
            let silent = revisions.iter().position(Option::is_none).unwrap_or(0);
            return Err(format!(
                "not well {RECOVERY_LIMIT:?} after the last fault: {revisions:?}; member {silent}: {}",
                cluster.output(silent)
            ));
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// All members hold the same.
async fn same_hashes(shared: &Shared, revision: i64) -> Option<Violation> {
    let cluster = shared.cluster.read().await;
    let mut hashes = Vec::new();
    for member in 0..cluster.size() {
        let Some(client) = shared.connect(member).await else { continue };
        let hash = client.maintenance().hash_kv(pb::HashKvRequest { revision }).await;
        hashes.push(hash.map(|r| r.into_inner()).map(|r| (r.hash, r.compact_revision)));
    }
    let known: Vec<_> = hashes.iter().flatten().collect();
    let same = known.len() == cluster.size() && known.windows(2).all(|two| two[0] == two[1]);
    (!same).then(|| violation("HASH", format!("at {revision}: {hashes:?}")))
}

/// Checks the whole history with pruning, and its prefix without.
fn judge(history: &History, report: &mut Report) {
    let unknown = history.entries.iter().filter(|entry| entry.returned.is_none()).count();
    report.requests = (history.entries.len(), unknown);
    let events = history.watches.iter().map(|watch| watch.events().count()).sum();
    report.watched = (history.watches.len(), events);
    let started = clock::now();
    report.violations.extend(linear::check(history, Mode::Placed, VERDICT_LIMIT));
    let plain = linear::check(&beginning(history), Mode::Plain, PLAIN_LIMIT);
    report.violations.extend(plain);
    report.verdict = clock::now() - started;
}

/// Indeterminate requests may take effect after the last read, and cannot be placed.
fn forget_later(history: &mut History, last: i64) {
    for watch in &mut history.watches {
        for seen in &mut watch.seen {
            if let WatchKind::Events(events, _) = &mut seen.kind {
                events.retain(|event| event.revision <= last);
            }
        }
        watch.seen.retain(|seen| match &seen.kind {
            WatchKind::Events(events, _) => !events.is_empty(),
            WatchKind::Progress => seen.revision <= last,
            WatchKind::Created | WatchKind::Canceled(..) => true,
        });
    }
}

/// A prefix in which no indeterminate request took effect, short enough to check without pruning.
fn beginning(history: &History) -> History {
    let at = |entry: &Entry| match (&entry.request, entry.answer()) {
        (Request::Range { revision: 0, serializable: false, .. }, Some(Answer::Range(at, _)))
        | (Request::Txn(..), Some(Answer::Txn(at, ..))) => Some(*at),
        _ => None,
    };
    let changes = history.entries.iter().filter(|entry| entry.changed());
    let owned: BTreeSet<i64> = changes.filter_map(at).collect();
    let gap = (2..=PLAIN_REVISIONS_MAX).find(|revision| !owned.contains(revision));
    let last = gap.map_or(PLAIN_REVISIONS_MAX, |gap| gap - 1);
    let placed = history.entries.iter().filter(|entry| at(entry).is_some_and(|at| at <= last));
    History { entries: placed.cloned().collect(), watches: Vec::new() }
}
