//! Clients that read and write until they are stopped. A request is never retried: after an
//! indeterminate one, the client continues with a new request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use kijabi_common::tasks::Shutdown;
use parking_lot::Mutex;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::sync::{Notify, RwLock};

use crate::client::{Client, connect};
use crate::generator;
use crate::linear::{Answer, Condition, Field, Op, Range, Request};
use crate::members::Members;
use crate::oracle::{Lease, Observation, Sign};
use crate::record::{Recorder, ask};

/// Keys there are.
const KEYS: u64 = 10;
/// How long a client waits for an answer.
const ANSWER_LIMIT: Duration = Duration::from_millis(1500);
/// How long it waits before it looks for another member.
const PAUSE: Duration = Duration::from_millis(20);
/// How far reads of the past go.
const PAST_MAX: i64 = 400;
/// How far behind the last revision compactions stay at most.
const COMPACT_BEHIND_MAX: i64 = 300;
/// The compactor's number as a client.
const COMPACTOR: u32 = 1_000_000;
/// Requests that a client sends without a pause when a fault is about to strike.
const RUSH_REQUESTS: u32 = 4;

/// The clients of a run, and what they expect.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// Decides what they ask for.
    pub seed: u64,
    /// How many read and write, each with one request under way.
    pub clients: u32,
    /// How long these wait after an answer, on average.
    pub pace: Duration,
    /// How many watch.
    pub watchers: u32,
    /// How many hold leases.
    pub holders: u32,
    /// Between two probes of a member; longer while it takes writes.
    pub probe_period: Duration,
    /// How long a connected majority may take to commit.
    pub bound: Duration,
}

impl Load {
    /// Light traffic, and a bound of ten default election timeouts.
    pub fn light(seed: u64) -> Self {
        Self {
            seed,
            clients: 4,
            pace: Duration::from_millis(50),
            watchers: 3,
            holders: 3,
            probe_period: Duration::from_millis(500),
            bound: Duration::from_secs(10),
        }
    }
}

/// The state shared by a run's tasks.
#[derive(Clone, Debug)]
pub(crate) struct Shared {
    pub(crate) cluster: Arc<RwLock<dyn Members>>,
    /// Where clients connect to each member.
    pub(crate) endpoints: Vec<String>,
    pub(crate) recorder: Recorder,
    /// What the probes have shown since the last hold began.
    pub(crate) observations: Arc<Mutex<Vec<Observation>>>,
    /// The leases that their holders are done with.
    pub(crate) leases: Arc<Mutex<Vec<Lease>>>,
    /// The highest revision that anybody has seen.
    pub(crate) seen: Arc<AtomicI64>,
    /// The revision up to which one watcher has seen everything. Later ones are not compacted,
    /// because its events show what indeterminate requests did.
    pub(crate) collected: Arc<AtomicI64>,
    /// Clients that read and write end.
    pub(crate) calm: Shutdown,
    /// Probes, holders and the compactor end.
    pub(crate) stop: Shutdown,
    /// Watchers end, whether or not they have seen everything.
    pub(crate) give_up: Shutdown,
    /// A fault is about to strike, and should meet requests that are under way.
    pub(crate) rush: Arc<Notify>,
    /// Something waits for the next probe of each member.
    pub(crate) look: Arc<Notify>,
    /// A connection to each member, with the session that it was made in.
    connections: Arc<Mutex<BTreeMap<usize, (u64, Client)>>>,
    pub(crate) load: Load,
}

impl Shared {
    pub(crate) async fn new(members: Arc<RwLock<dyn Members>>, load: Load) -> Self {
        let cluster = members.read().await;
        Self {
            endpoints: (0..cluster.size()).map(|member| cluster.endpoint(member)).collect(),
            cluster: Arc::clone(&members),
            recorder: Recorder::new(),
            observations: Arc::default(),
            leases: Arc::default(),
            seen: Arc::new(AtomicI64::new(1)),
            collected: Arc::new(AtomicI64::new(1)),
            calm: Shutdown::new(),
            stop: Shutdown::new(),
            give_up: Shutdown::new(),
            rush: Arc::default(),
            look: Arc::default(),
            connections: Arc::default(),
            load,
        }
    }

    pub(crate) async fn connect(&self, member: usize) -> Option<Client> {
        let session = self.cluster.read().await.session(member);
        let known = self.connections.lock().get(&member).filter(|it| it.0 == session).cloned();
        if let Some((_, client)) = known {
            return Some(client);
        }
        let client = connect(&self.endpoints[member]).await?;
        self.connections.lock().insert(member, (session, client.clone()));
        Some(client)
    }

    /// A request has failed: the next one makes a new connection.
    pub(crate) fn disconnect(&self, member: usize) {
        self.connections.lock().remove(&member);
    }

    pub(crate) async fn connect_any(&self, random: &mut StdRng) -> Option<Client> {
        self.connect(random.random_range(0..self.endpoints.len())).await
    }

    /// Waits; `false` if the run stops.
    pub(crate) async fn wait(&self, span: Duration) -> bool {
        tokio::time::timeout(span, self.stop.wait()).await.is_err()
    }

    /// The members that showed `sign` to a probe that was sent after `since`.
    pub(crate) fn showing(&self, sign: Sign, since: u64) -> Vec<usize> {
        let seen = self.observations.lock();
        seen.iter().filter(|it| it.called >= since && it.sign == sign).map(|it| it.member).collect()
    }
}

/// A key by number.
pub(crate) fn key(number: u64) -> String {
    format!("k{number:02}")
}

/// All keys.
pub(crate) fn all() -> Range {
    Range::span("k", "l")
}

/// One client: asks until the faults end.
pub(crate) async fn client(shared: Shared, number: u32) {
    let mut random = generator(shared.load.seed, 1000 + u64::from(number));
    let mut member = number as usize;
    let (mut values, mut rush) = (0, 0_u32);
    let (pace, pause) = (shared.load.pace, PAUSE.max(shared.load.pace / 4));
    // What this client last knew of each key's revision: its compare-and-set sometimes succeeds.
    let mut known = [0_i64; KEYS as usize];
    while !shared.calm.is_triggered() {
        let (endpoint, session) = {
            let cluster = shared.cluster.read().await;
            member = (member + 1) % cluster.size();
            (cluster.endpoint(member), cluster.session(member))
        };
        let Some(client) = connect(&endpoint).await else {
            tokio::time::sleep(pause).await;
            continue;
        };
        while !shared.calm.is_triggered() {
            values += 1;
            let request = draw(&mut random, &shared, &known, format!("{number}.{values}"));
            let request_copy = request.clone();
            let who = (number, session);
            match ask(&client, &shared.recorder, who, request, ANSWER_LIMIT).await {
                Ok(answer) => learn(&shared, &mut known, &request_copy, &answer),
                Err(()) => break,
            }
            rush = rush.saturating_sub(1);
            if rush == 0 && !pace.is_zero() {
                let rest = pace.mul_f64(random.random_range(0.0..2.0));
                if tokio::time::timeout(rest, shared.rush.notified()).await.is_ok() {
                    rush = RUSH_REQUESTS;
                }
            }
        }
        tokio::time::sleep(pause).await;
    }
}

/// Compacts now and then until the run stops.
pub(crate) async fn compactor(shared: Shared) {
    let mut random = generator(shared.load.seed, 2);
    while shared
        .wait(shared.load.pace + Duration::from_millis(random.random_range(200..3000)))
        .await
    {
        // Often close to the last revision: that is where deletes and slow watchers are.
        let most = if random.random() { 5 } else { COMPACT_BEHIND_MAX };
        let revision = shared.seen.load(Ordering::Relaxed) - random.random_range(0..most);
        let revision = revision.min(shared.collected.load(Ordering::Relaxed));
        if revision > 1
            && let Some(client) = shared.connect_any(&mut random).await
        {
            // A compaction of unknown fate is in the history, too.
            let request = Request::Compact(revision);
            let _ = ask(&client, &shared.recorder, (COMPACTOR, 0), request, ANSWER_LIMIT).await;
        }
    }
}

fn draw(random: &mut StdRng, shared: &Shared, known: &[i64], value: String) -> Request {
    let number = random.random_range(0..KEYS);
    let one = Range::one(&key(number));
    let put = || Op::Put(key(number).into(), value.as_str().into());
    let read = |range, revision, serializable| Request::Range { range, revision, serializable };
    let seen = shared.seen.load(Ordering::Relaxed);
    match random.random_range(0..100) {
        0..28 => read(one, 0, false),
        28..34 => read(all(), 0, false),
        34..42 => read(one, 0, true),
        42..45 => read(all(), 0, true),
        45..51 => {
            let revision = seen - random.random_range(-2..PAST_MAX);
            read(if random.random() { one } else { all() }, revision.max(1), random.random())
        }
        51..76 => Request::Txn(vec![], vec![put()], vec![]),
        76..83 => Request::Txn(vec![], vec![Op::Delete(one)], vec![]),
        83..95 => {
            let number = known[number as usize];
            let condition = Condition { key: one.key.clone(), field: Field::Modified, number };
            Request::Txn(vec![condition], vec![put()], vec![Op::Get(one)])
        }
        95..99 => {
            let other = key((number + 1) % KEYS);
            let third = Range::one(&key((number + 2) % KEYS));
            let ops = vec![put(), Op::Put(other.into(), value.as_str().into()), Op::Delete(third)];
            Request::Txn(vec![], ops, vec![])
        }
        _ => {
            let end = key((number + 2).min(KEYS));
            Request::Txn(vec![], vec![Op::Delete(Range::span(&one.key, &end))], vec![])
        }
    }
}

fn learn(shared: &Shared, known: &mut [i64], request: &Request, answer: &Answer) {
    let revision = match answer {
        Answer::Range(revision, kvs) => {
            for kv in kvs {
                // The keys of leases have no number.
                let Ok(number) = kv.key[1..].parse::<usize>() else { continue };
                known[number] = known[number].max(kv.modified);
            }
            *revision
        }
        Answer::Txn(revision, holds, _) => {
            if let (true, Request::Txn(_, then, _)) = (holds, request)
                && let [Op::Put(key, _), ..] = then.as_slice()
            {
                known[key[1..].parse().unwrap_or(0_usize)] = *revision;
            }
            *revision
        }
        Answer::Compact(_) | Answer::Refused(_) => 0,
    };
    shared.seen.fetch_max(revision, Ordering::Relaxed);
}

/// Reads everything once, linearizably, at `member`: this request has a place in the history like
/// any other. Returns the revision, `None` if the member did not answer.
pub(crate) async fn read_all(shared: &Shared, member: usize) -> Option<i64> {
    let (endpoint, session) = {
        let cluster = shared.cluster.read().await;
        (cluster.endpoint(member), cluster.session(member))
    };
    let client: Client = connect(&endpoint).await?;
    let request = Request::Range { range: all(), revision: 0, serializable: false };
    let who = (u32::MAX - member as u32, session);
    match ask(&client, &shared.recorder, who, request, ANSWER_LIMIT * 4).await {
        Ok(Answer::Range(revision, _)) => Some(revision),
        _ => None,
    }
}
