//! Random sequences of what operators do to members, while a client writes.
//!
//! As long as a majority of the voters runs, writes succeed, every member can be removed, and
//! nothing that was acknowledged is lost, and revisions never go back.
//! `KIJABI_MEMBERSHIP_SEEDS=100..200` runs other sequences
//! than the usual ones, and `KIJABI_MEMBERSHIP_LIMIT_MS=2000` fails if a write takes longer than
//! that after a step: on a machine with nothing else to do.

#![allow(clippy::unwrap_used, reason = "a test may")]

use crate::support;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use etcd_client::{Client, ConnectOptions, MemberAddOptions};
use futures::future::join_all;
use kijabi_base::clock;
use kijabi_server::{Config, Member};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use support::growth::{Load, all_written, lenient, text};
use support::process::{Process, copy_directory};
use support::{Cluster, PATIENCE};

/// One for each number of first members.
const SEEDS: [u64; 5] = [1, 2, 3, 4, 5];
/// How many of them run at once.
const AT_ONCE: usize = 2;
const STEPS: usize = 10;
const MEMBERS_MAX: usize = 5;
/// How long one try may take.
const TRY_LIMIT: Duration = Duration::from_secs(3);
/// How long to wait for another leader, who may be down.
const LEAD_LIMIT: Duration = Duration::from_millis(500);
/// What errors say that pass: an election, a broken connection, a learner that has not caught up.
const PASSING: [&str; 7] =
    ["timed out", "Timeout", "leader", "in sync", "connection", "transport", "h2"];
/// Between two tries.
const RETRY: Duration = Duration::from_millis(10);

/// One that was added, whether it runs or not.
struct Node {
    config: Config,
    id: u64,
    /// It only learns.
    learns: bool,
    /// It has been ready once, so it counts for the quorum if it is no learner.
    has_served: bool,
    process: Option<Process>,
    /// Its disk as it was when it first stopped.
    old_disk: Option<PathBuf>,
}

/// What is done to a member, or to all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Add {
        learner: bool,
    },
    Start(usize),
    Promote(usize),
    Stop(usize),
    Kill(usize),
    Remove(usize),
    /// It is to lead, whether it runs or not.
    Lead(usize),
    KillAll,
    /// It is removed, and an empty member with its name and address is added and started.
    Replace(usize),
    /// It is killed and started on its old disk.
    RollBack(usize),
    /// All are stopped, and it goes on alone with `--force-new-cluster`.
    Force(usize),
}

/// The members that there are, and what has happened to them.
struct World {
    seed: u64,
    random: StdRng,
    dir: tempfile::TempDir,
    nodes: Vec<Node>,
    /// How many there have been.
    added: usize,
    load: Option<Load>,
    /// What earlier loads were acknowledged.
    acknowledged: BTreeSet<String>,
    /// Those that were removed while they ran: they end by themselves.
    leaving: Vec<Process>,
    history: Vec<String>,
    /// The revision of the last write after a step.
    revision: Cell<i64>,
}

// === impl Node ===

impl Node {
    fn votes(&self) -> bool {
        self.has_served && !self.learns
    }

    fn runs(&self) -> bool {
        self.process.is_some()
    }

    fn urls(&self) -> Vec<String> {
        self.process.as_ref().map(|process| process.member.client_urls()).unwrap_or_default()
    }
}

// === impl World ===

impl World {
    /// Begins a cluster.
    async fn new(seed: u64, size: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut world = Self {
            seed,
            random: StdRng::seed_from_u64(seed),
            dir,
            nodes: Vec::new(),
            added: 0,
            load: None,
            acknowledged: BTreeSet::new(),
            leaving: Vec::new(),
            revision: Cell::new(0),
            history: vec![format!("{size} members")],
        };
        let configs: Vec<Config> = (0..size).map(|_| world.config()).collect();
        let everybody = initial_cluster(configs.iter());
        let process = |config: &Config| {
            Process::start(Config { initial_cluster: everybody.clone(), ..config.clone() })
        };
        let processes = join_all(configs.iter().map(process)).await;
        for (config, process) in configs.into_iter().zip(processes) {
            let config = Config { initial_cluster: everybody.clone(), ..config };
            let mut client = Client::connect(process.member.client_urls(), None).await.unwrap();
            let id = client.status().await.unwrap().header().unwrap().member_id();
            let process = Some(process);
            world.nodes.push(Node {
                config,
                id,
                learns: false,
                has_served: true,
                process,
                old_disk: None,
            });
        }
        world.load = Some(Load::on(world.urls(), 1));
        world
    }

    /// The configuration of one more member.
    fn config(&mut self) -> Config {
        let mut config = Cluster::prepare(1, lenient).configs.remove(0);
        config.name = format!("m{}", self.added);
        config.data_dir = self.dir.path().join(&config.name);
        self.added += 1;
        config
    }

    /// Client URLs of all that run.
    fn urls(&self) -> Vec<String> {
        self.nodes.iter().flat_map(Node::urls).collect()
    }

    /// Whether more than half of the voters run if `without` does not, and is none with `gone`.
    fn has_majority(&self, without: usize, gone: bool) -> bool {
        let voters = self.nodes.iter().enumerate().filter(|(_, node)| node.votes());
        let (mut all, mut running) = (0, 0);
        for (at, node) in voters {
            all += usize::from(at != without || !gone);
            running += usize::from(at != without && node.runs());
        }
        running * 2 > all
    }

    /// What may be done now without endangering the majority.
    fn possible(&self) -> Vec<Step> {
        let mut steps = vec![Step::KillAll];
        let survivor = self.nodes.iter().rposition(|node| node.votes() && node.runs());
        steps.extend(survivor.map(Step::Force));
        if self.nodes.len() < MEMBERS_MAX {
            steps.push(Step::Add { learner: false });
            if !self.nodes.iter().any(|node| node.learns) {
                steps.push(Step::Add { learner: true });
            }
        }
        for (at, node) in self.nodes.iter().enumerate() {
            if !node.runs() {
                steps.extend([Step::Start(at); 2]);
            } else if self.has_majority(at, false) {
                steps.extend([Step::Stop(at), Step::Kill(at)]);
            }
            if node.votes() {
                steps.push(Step::Lead(at));
            }
            if node.runs() && node.learns {
                steps.push(Step::Promote(at));
            }
            if self.has_majority(at, true) {
                steps.extend([Step::Remove(at), Step::Replace(at)]);
            }
            // With a voter down, the leader may have nobody to confirm it.
            let all_run = self.nodes.iter().all(|node| !node.votes() || node.runs());
            if all_run && node.old_disk.is_some() && self.has_majority(at, false) {
                steps.extend([Step::RollBack(at); 4]);
            }
        }
        steps
    }

    async fn take(&mut self, step: Step) {
        let who = match step {
            Step::Start(at)
            | Step::Promote(at)
            | Step::Stop(at)
            | Step::Kill(at)
            | Step::Remove(at)
            | Step::Replace(at)
            | Step::RollBack(at)
            | Step::Force(at)
            | Step::Lead(at) => self.nodes[at].config.name.clone(),
            Step::Add { .. } | Step::KillAll => String::new(),
        };
        self.history.push(format!("{step:?} {who}"));
        match step {
            Step::Add { learner } => {
                let config = self.config();
                self.add(config, learner).await;
            }
            Step::Replace(at) => self.replace(at).await,
            Step::RollBack(at) => self.roll_back(at).await,
            Step::Force(at) => self.force(at).await,
            Step::Start(at) => self.start(&[at]).await,
            Step::Promote(at) => {
                let id = self.nodes[at].id;
                self.change("can only promote a learner member", async |mut client| {
                    client.member_promote(id).await.map(drop)
                })
                .await;
                self.nodes[at].learns = false;
            }
            Step::Stop(at) => self.stop(at).await,
            Step::Kill(at) => self.nodes[at].process.take().unwrap().kill().await,
            Step::Remove(at) => self.remove(at).await,
            Step::Lead(at) => {
                // Only the leader does it, and not for one that is down.
                for url in self.urls() {
                    let options = ConnectOptions::new().with_timeout(LEAD_LIMIT);
                    let mut client = Client::connect([url], Some(options)).await.unwrap();
                    let _ = client.move_leader(self.nodes[at].id).await;
                }
            }
            Step::KillAll => {
                let running: Vec<usize> =
                    (0..self.nodes.len()).filter(|at| self.nodes[*at].runs()).collect();
                let processes = self.nodes.iter_mut().filter_map(|node| node.process.take());
                join_all(processes.map(Process::kill)).await;
                self.start(&running).await;
            }
        }
        self.load.as_ref().unwrap().follow_urls(self.urls());
    }

    /// Waits until each voter that runs has all that was acknowledged.
    async fn settle(&self) {
        for turn in 0..self.nodes.len() {
            let reads = || async { self.client(turn).await.get("after", None).await.is_ok() };
            support::eventually("a linearizable read", reads).await;
        }
    }

    async fn stop(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        node.process.take().unwrap().stop().await;
        if node.old_disk.is_none() {
            let copy = self.dir.path().join(format!("copy{}", self.history.len()));
            copy_directory(&node.config.data_dir, &copy);
            node.old_disk = Some(copy);
        }
    }

    async fn replace(&mut self, at: usize) {
        let mut config = self.nodes[at].config.clone();
        let runs = self.nodes[at].runs();
        self.remove(at).await;
        if runs {
            self.leaving.pop().unwrap().kill().await;
        }
        config.data_dir = self.config().data_dir;
        self.settle().await;
        self.add(config, false).await;
        self.settle().await;
        self.start(&[self.nodes.len() - 1]).await;
    }

    async fn roll_back(&mut self, at: usize) {
        if let Some(process) = self.nodes[at].process.take() {
            process.kill().await;
        }
        // Once the others have committed this, no entry depends on the disk that is lost.
        self.write().await;
        let node = &mut self.nodes[at];
        node.config.data_dir = node.old_disk.take().unwrap();
        self.start(&[at]).await;
    }

    async fn force(&mut self, at: usize) {
        self.acknowledged.extend(self.load.take().unwrap().end().await);
        self.settle().await;
        let processes = self.nodes.iter_mut().filter_map(|node| node.process.take());
        join_all(processes.chain(self.leaving.drain(..)).map(Process::kill)).await;
        let mut node = self.nodes.swap_remove(at);
        let config = Config { force_new_cluster: true, ..node.config.clone() };
        (node.process, node.old_disk) = (Some(Process::start(config).await), None);
        self.nodes = vec![node];
        self.load = Some(Load::on(self.urls(), 1));
    }

    async fn add(&mut self, mut config: Config, learner: bool) {
        config.initial_cluster_existing = true;
        let url = config.listen_peer_urls[0].clone();
        let options = MemberAddOptions::new();
        let options = if learner { options.with_is_learner() } else { options };
        self.change("Peer URLs already exists", async |mut client| {
            client.member_add([url.clone()], Some(options.clone())).await.map(drop)
        })
        .await;
        let id = self.id_at(&url).await;
        let node =
            Node { config, id, learns: learner, has_served: false, process: None, old_disk: None };
        self.nodes.push(node);
    }

    /// The id of the member with this URL, once that is known where it is asked for.
    async fn id_at(&self, url: &str) -> u64 {
        let deadline = clock::now() + PATIENCE;
        loop {
            let list = self.client(0).await.member_list().await.unwrap();
            let mut members = list.members().iter();
            if let Some(member) = members.find(|member| member.peer_urls()[0] == url) {
                return member.id();
            }
            assert!(clock::now() < deadline, "{url} is not listed");
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Starts members at once: they may need each other.
    async fn start(&mut self, which: &[usize]) {
        let everybody = initial_cluster(self.nodes.iter().map(|node| &node.config));
        for at in which {
            let node = &mut self.nodes[*at];
            if !node.has_served {
                node.config.initial_cluster.clone_from(&everybody);
            }
        }
        let starting = which.iter().map(|at| Process::start(self.nodes[*at].config.clone()));
        let started = tokio::time::timeout(PATIENCE, join_all(starting)).await;
        for (at, process) in which.iter().zip(started.expect("they start")) {
            self.nodes[*at].process = Some(process);
            self.nodes[*at].has_served = true;
        }
    }

    async fn remove(&mut self, at: usize) {
        let node = self.nodes.remove(at);
        let id = node.id;
        self.change("member not found", async |mut client| {
            client.member_remove(id).await.map(drop)
        })
        .await;
        self.leaving.extend(node.process);
    }

    /// A client of a voter that runs, another one each time.
    async fn client(&self, turn: usize) -> Client {
        let voters = self.nodes.iter().filter(|node| node.votes() && node.runs());
        let urls: Vec<String> = voters.flat_map(Node::urls).collect();
        let options = ConnectOptions::new().with_timeout(TRY_LIMIT);
        let url = urls[turn % urls.len()].clone();
        Client::connect([url], Some(options)).await.unwrap()
    }

    /// Does something through one voter after the other until it succeeds, or is found `done`
    /// already after a try whose outcome is unknown.
    async fn change(
        &self,
        done: &str,
        change: impl AsyncFn(Client) -> Result<(), etcd_client::Error>,
    ) {
        let (deadline, mut tries) = (clock::now() + PATIENCE, 0);
        while let Err(error) = change(self.client(tries).await).await {
            let why = text(&error);
            if tries > 0 && why.ends_with(done) {
                return;
            }
            let passes = PASSING.iter().any(|passing| why.contains(passing));
            assert!(passes && clock::now() < deadline, "in vain: {why}");
            tries += 1;
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Writes succeed; how long the first one took.
    async fn write(&self) -> Duration {
        let begun = clock::now();
        self.change("never", async |mut client| {
            let revision = client.put("after", "a step", None).await?.header().unwrap().revision();
            assert!(revision > self.revision.replace(revision), "the revision went back");
            Ok(())
        })
        .await;
        begun.elapsed()
    }

    /// Removes one after the other until one is left, which has everything.
    async fn end(mut self) {
        while self.nodes.len() > 1 {
            let removable: Vec<usize> =
                (0..self.nodes.len()).filter(|at| self.has_majority(*at, true)).collect();
            // Those that are down first, or the last one that runs would have to go.
            let down = removable.iter().copied().find(|at| !self.nodes[*at].runs());
            let next = down.or_else(|| removable.choose(&mut self.random).copied());
            self.take(Step::Remove(next.expect("one can be removed"))).await;
            self.write().await;
        }
        let mut acknowledged = self.load.take().unwrap().end().await;
        acknowledged.append(&mut self.acknowledged);
        let there = all_written(self.client(0).await).await;
        let lost = acknowledged.difference(&there).count();
        assert_eq!(lost, 0, "of {} writes", acknowledged.len());
        for process in self.leaving.drain(..) {
            let leaves = process
                .end(async |member: &Member| tokio::time::timeout(PATIENCE, member.wait()).await);
            leaves.await.expect("it was removed").unwrap();
        }
        self.nodes.remove(0).process.unwrap().stop().await;
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let (seed, end) = (self.seed, self.seed + 1);
            eprintln!("seed {seed}: {:#?}", self.history);
            eprintln!(
                "replay: KIJABI_MEMBERSHIP_SEEDS={seed}..{end} cargo test -p kijabi-server --test it membership_sequences"
            );
        }
    }
}

fn initial_cluster<'a>(configs: impl Iterator<Item = &'a Config>) -> String {
    let pairs = configs.map(|config| format!("{}={}", config.name, config.listen_peer_urls[0]));
    pairs.collect::<Vec<_>>().join(",")
}

async fn run(seed: u64) {
    let limit = std::env::var("KIJABI_MEMBERSHIP_LIMIT_MS").ok();
    let limit = limit.map(|limit| Duration::from_millis(limit.parse().unwrap()));
    let size = (seed as usize - 1) % MEMBERS_MAX + 1;
    let mut world = World::new(seed, size).await;
    for _ in 0..STEPS {
        let step = *world.possible().choose(&mut world.random).unwrap();
        world.take(step).await;
        let took = world.write().await;
        world.history.push(format!("written after {took:?}"));
        assert!(limit.is_none_or(|limit| took < limit), "a write took {took:?}");
    }
    world.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn whatever_is_done_to_members_a_majority_of_the_voters_is_enough() {
    let seeds: Vec<u64> = match std::env::var("KIJABI_MEMBERSHIP_SEEDS") {
        Ok(range) => {
            let (first, end) = range.split_once("..").expect("FIRST..END");
            (first.parse().unwrap()..end.parse().unwrap()).collect()
        }
        Err(_) => SEEDS.to_vec(),
    };
    for some in seeds.chunks(AT_ONCE) {
        join_all(some.iter().map(|seed| run(*seed))).await;
    }
}
