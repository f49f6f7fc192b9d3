//! One run: members, clients, watchers, faults, then calm, and the verdict.
//!
//! Owns: the phases and the report. Must not know: single faults or requests. A newcomer's trap: a
//! run that asked too little or hit nothing proves nothing; whoever calls this looks at the counts.

use std::collections::BTreeSet;
use std::fmt::{self, Display, Formatter};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use kijabi_common::clock;
use kijabi_common::tasks;
use kijabi_proto::etcdserverpb as pb;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::cluster::{Cluster, Program};
use super::holder::{have_ended, holder};
use super::nemesis::{Nemesis, RECOVERY_LIMIT, within};
use super::oracle::check_leases;
use super::probe::prober;
use super::schedule::Schedule;
use super::traffic::{Shared, client, compactor, read_all};
use super::watcher::watcher;
use crate::etcd::other_etcd;
use crate::linear::{self, Answer, Entry, History, Mode, Request, Violation, WatchKind};
use crate::process::{self, kijabi};

/// How long the search for an order may take.
const VERDICT_LIMIT: Duration = Duration::from_secs(120);
/// How much of a run's beginning is also checked without short cuts.
const PLAIN_REVISIONS_MAX: i64 = 600;
const PLAIN_LIMIT: Duration = Duration::from_secs(20);
/// How long a watcher may take to see the last revision at the end.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(20);
const INTERVAL: Duration = Duration::from_millis(200);

/// Clients that hold leases.
const HOLDERS: u32 = 3;

/// What a schedule is run on and with.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Setup {
    /// Whose program. etcd is the one that `KIJABI_TEST_ETCD` names, or else Debian's.
    pub program: Program,
    /// Decides what clients ask for.
    pub seed: u64,
    /// How many clients, each with one request under way.
    pub clients: u32,
    /// How long a client waits after each answer.
    pub pace: Duration,
    /// How many watchers.
    pub watchers: u32,
    /// How long a connected majority may take to commit.
    pub bound: Duration,
}

impl Setup {
    /// Light traffic, and a bound of ten default election timeouts.
    pub fn new(program: Program, seed: u64) -> Self {
        let (pace, bound) = (Duration::from_millis(50), Duration::from_secs(10));
        Self { program, seed, clients: 4, pace, watchers: 3, bound }
    }
}

/// What came of a schedule.
#[derive(Debug)]
#[non_exhaustive]
pub struct Outcome {
    /// The counts and the verdict.
    pub report: Report,
    /// Every step with its time, and the longest waits of each hold.
    pub journal: Vec<String>,
    /// Leases that were granted.
    pub leases: usize,
    /// How often the lock was taken.
    pub locks: usize,
}

/// A run of [`Schedule::rapid`] under full load.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Whose program.
    pub program: Program,
    /// How many members.
    pub members: usize,
    /// Decides everything that is drawn.
    pub seed: u64,
    /// How long faults and clients go on.
    pub span: Duration,
    /// How many clients, each with one request under way.
    pub clients: u32,
    /// How many watchers.
    pub watchers: u32,
    /// Whether members are replaced.
    pub replace: bool,
}

/// What it was.
#[derive(Debug, Default)]
pub struct Report {
    /// Requests, and how many of them have an unknown fate.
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

/// Runs a plan.
pub async fn run(plan: &Plan) -> Report {
    let Plan { program, members, seed, span, clients, watchers, replace } = *plan;
    let setup = Setup { clients, watchers, pace: Duration::ZERO, ..Setup::new(program, seed) };
    carry_out(&setup, &Schedule::rapid(seed, members, span, replace), false).await.report
}

/// Runs any schedule; this needs root. An upgrade begins on `KIJABI_OLDER_BINARY`.
pub async fn run_schedule(setup: &Setup, schedule: &Schedule) -> Outcome {
    carry_out(setup, schedule, true).await
}

async fn start(program: Program, schedule: &Schedule, hosted: bool) -> Cluster {
    let binary = match program {
        Program::Kijabi if schedule.upgrades() => {
            std::env::var_os("KIJABI_OLDER_BINARY").expect("KIJABI_OLDER_BINARY is set").into()
        }
        Program::Kijabi => kijabi(),
        Program::Etcd => other_etcd().unwrap_or_else(|| "etcd".into()),
    };
    let mut flags = Vec::new();
    if let Some(count) = schedule.snapshot_count {
        flags.push(format!("--snapshot-count={count}"));
        // So that a member that was away needs a snapshot. etcd has the flag since 3.6.
        if program == Program::Kijabi || help(&binary).contains("--snapshot-catchup-entries") {
            flags.push(format!("--snapshot-catchup-entries={}", count / 5));
        }
    }
    Cluster::start_with(program, &binary, schedule.members, flags, hosted).await
}

fn help(binary: &Path) -> String {
    let output = process::run(Command::new(binary).arg("--help"));
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

fn start_clients(shared: &Shared, setup: &Setup) -> Vec<JoinHandle<()>> {
    let clients = 0..setup.clients;
    let clients = clients.map(|n| tasks::spawn("client", client(shared.clone(), n, setup.pace)));
    let holders = (0..HOLDERS).map(|n| tasks::spawn("holder", holder(shared.clone(), n)));
    let members = 0..shared.endpoints.len();
    let probers = members.map(|member| tasks::spawn("prober", prober(shared.clone(), member)));
    let compactor = tasks::spawn("compactor", compactor(shared.clone()));
    clients.chain(holders).chain(probers).chain([compactor]).collect()
}

async fn carry_out(setup: &Setup, schedule: &Schedule, hosted: bool) -> Outcome {
    let shared = Shared::new(start(setup.program, schedule, hosted).await, setup.seed);
    let (goal, goal_seen) = watch::channel(None);
    let clients = start_clients(&shared, setup);
    let watchers: Vec<_> = (0..setup.watchers)
        .map(|n| tasks::spawn("watcher", watcher(shared.clone(), n, goal_seen.clone())))
        .collect();
    let mut nemesis = Nemesis::new(&shared, setup.program, setup.bound);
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
        Ok(()) => come_to_rest(&shared, setup.bound).await,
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
    if !report.violations.is_empty() {
        cluster.keep();
        // What cannot be written is only missed by whoever looks into it.
        let save = |name: &str, text: String| _ = fs::write(cluster.folder().join(name), text);
        save("history", format!("{history:#?}"));
        save("journal", journal.join("\n"));
        save("schedule.json", serde_json::to_string(schedule).expect("plain data"));
        report.evidence = Some(cluster.folder().to_owned());
    }
    let locks = leases.iter().filter(|lease| lease.locks && lease.attached.is_some()).count();
    Outcome { report, journal, leases: leases.len(), locks }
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
        // Requests of unknown fate may still be on their way: wait until nothing changes.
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
        let Some(client) = cluster.connect(member).await else { continue };
        let hash = client.maintenance().hash_kv(pb::HashKvRequest { revision }).await;
        hashes.push(hash.map(|r| r.into_inner()).map(|r| (r.hash, r.compact_revision)));
    }
    let known: Vec<_> = hashes.iter().flatten().collect();
    let same = known.len() == cluster.size() && known.windows(2).all(|two| two[0] == two[1]);
    (!same).then(|| violation("HASH", format!("at {revision}: {hashes:?}")))
}

/// Checks the history, in the order found by the short cuts, and its beginning without them.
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

/// Requests of unknown fate may take effect after the last read; nobody can place those.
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

/// What happened up to a revision before which no request of unknown fate took effect: that is the
/// beginning of the same order, short enough to be found without short cuts.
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
