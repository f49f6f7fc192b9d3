//! `kijabi bench suite`: store, cluster, ingress and DNS, each in turns with its peer.
//!
//! ```text
//! store.rs, loads.rs, disk.rs      the store's sections; those of a cluster come from `Kubernetes`
//! standby.rs, archive.rs, undo.rs  further ones, with etcd as the source
//! store_alone.rs                   `bench store`, which runs only the first of them
//! sweeps/                          a further one, which `bench compare` runs alone
//! peers.rs, hardware.rs            the programs that are found; the machine and its disk
//! regression.rs                    the verdict beside an earlier release
//! results.rs, summary.rs           the figures, as JSON and as tables; the ranking of the loads
//! html.rs, diff.rs                 the report; the comparison of two results
//! ```

mod archive;
mod diff;
mod disk;
mod hardware;
mod html;
mod loads;
mod peers;
mod regression;
mod results;
mod single;
mod standby;
mod store;
mod store_alone;
mod summary;
pub mod sweeps;
mod undo;

use std::any::Any;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use futures::future::LocalBoxFuture;
use kijabi_common::clock::{self, Instant};
use kijabi_store_client::{StoreFlags, duration};
use tempfile::TempDir;

pub use self::diff::Diff;
pub use self::results::{Metric, Sample, Side};
use self::results::{PREVIOUS, Results};
pub use self::store_alone::StoreAlone;
use self::summary::Summary;
use crate::load::scenario::ApiServer;
use crate::load::usage::other_programs_cpu_s;
use crate::load::{Common, unused_flags};
use crate::servers::{Program, version_of};
use crate::table::for_stdout;

/// The share of the machine that other programs and the kernel may use without a warning.
const OTHERS_SHARE_MAX: f64 = 0.15;

/// Flags of `kijabi bench suite`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "With --endpoints, only that store is measured: under a key prefix of the \
run's own, which is deleted afterwards.")]
pub struct Options {
    /// Directory with peers, searched before PATH: etcd, etcdutl, benchmark (etcd's load
    /// generator), kube-apiserver, kube-scheduler, kube-controller-manager, nginx, coredns.
    #[arg(long, value_name = "DIR")]
    peers: Option<PathBuf>,
    /// An earlier kijabi program, as the peer of every section. Fails if a load is repeatably a
    /// fifth slower than there, or takes a fifth more disk; such a load gets up to 8 rounds.
    #[arg(long, value_name = "PROGRAM")]
    previous: Option<PathBuf>,
    /// The sections to run.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "store,loads,disk,cluster,lists,ingress,dns",
        default_value_if("loads", clap::builder::ArgPredicate::IsPresent, "loads")
    )]
    sections: Vec<Section>,
    /// Turns of each program. `bench diff` needs three.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// Turns of Kubernetes, each of which takes minutes; at most --rounds.
    #[arg(long, default_value_t = 1)]
    pub kubernetes_rounds: u32,
    /// Turns of each program in the section `loads`, which take minutes.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    load_rounds: u32,
    /// Run only this group of the section `loads`, or the loads whose name contains this; may be
    /// given more than once.
    #[arg(long, value_name = "TEXT", value_parser = loads::filter)]
    loads: Vec<String>,
    /// Shrink the sections `loads`, `disk`, `lists`, `standby`, `archive` and `undo` to this share of their sizes.
    #[arg(long, value_name = "PERCENT", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub load_size: u32,
    /// How long each load of store, ingress and DNS is measured; half of it in the section `loads`.
    #[arg(long, default_value = "2s", value_parser = length)]
    pub each: Duration,
    /// Sizes of the store. The sections `loads` and `disk` take the largest.
    #[arg(long, value_delimiter = ',', default_value = "1,3", value_parser = clap::value_parser!(u8).range(1..=9))]
    members: Vec<u8>,
    /// Hollow nodes of the cluster.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..))]
    pub nodes: u32,
    /// Applications in the cluster, each with 5 pods.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub applications: u32,
    /// The kijabi program to measure; this one if not given.
    #[arg(long)]
    program: Option<PathBuf>,
    /// Directory for the results. The servers have their data there meanwhile: its disk is measured.
    #[arg(long, value_name = "DIR", default_value = "kijabi-bench")]
    out: PathBuf,
    /// Also write the report in Markdown to this file, replacing it.
    #[arg(long, value_name = "FILE")]
    markdown: Option<PathBuf>,
}

/// The flags of an empty command line.
fn defaults<T: clap::Args>() -> Result<T, clap::Error> {
    T::from_arg_matches(&T::augment_args(clap::Command::new("")).try_get_matches_from([""])?)
}

/// A part of the suite.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Section {
    /// Puts, watches, and latency against offered load, beside etcd.
    Store,
    /// Reads, writes, watches, leases, logins, YCSB and kube-apiserver, beside etcd.
    Loads,
    /// Peak disk space and bytes written under churn, beside etcd.
    Disk,
    /// Applications on hollow nodes, beside Kubernetes.
    Cluster,
    /// Large lists in each form, beside Kubernetes.
    Lists,
    /// The installation of ten times the applications, without a peer.
    Growth,
    /// The ingress beside nginx.
    Ingress,
    /// The DNS server beside CoreDNS.
    Dns,
    /// The loads of `bench compare`, beside etcd.
    Sweeps,
    /// A standby of etcd: catching up, lag, cost to the source, seeding and a move.
    Standby,
    /// Replaying an archive, the archiver's memory, and the cost of `kv top`.
    Archive,
    /// `kv undo` of many keys, and of a few out of a large archive.
    Undo,
}

fn length(text: &str) -> Result<Duration, String> {
    let length = duration(text)?;
    let is_usable = (Duration::from_millis(100)..=Duration::from_secs(3_600)).contains(&length);
    is_usable.then_some(length).ok_or_else(|| "it must be between 100ms and 1h".to_owned())
}

/// The parts of the suite that need a Kubernetes client.
pub trait Kubernetes {
    /// The programs that `measure` looks for.
    fn peers(&self, options: &Options, section: Section) -> &'static [&'static str];

    /// Runs the section `cluster`, `lists`, `growth`, `ingress` or `dns`.
    fn measure<'a>(&self, run: &'a mut Run<'_>, section: Section) -> LocalBoxFuture<'a, ()>;

    /// Starts a kube-apiserver on a store. It runs until the second value is dropped.
    fn start_api_server<'a>(
        &self,
        program: &'a Path,
        data: PathBuf,
        endpoints: &'a [String],
    ) -> LocalBoxFuture<'a, anyhow::Result<(ApiServer, Box<dyn Any>)>>;
}

/// Adapts the command `suite` to a program that has no [`Kubernetes`].
pub(crate) fn without_kubernetes(suite: clap::Command) -> clap::Command {
    suite
        .about("Measure the store beside etcd, and write a report")
        .mut_arg("sections", |it| {
            let help = "The sections to run: store, loads, disk, sweeps, standby, archive or undo";
            it.default_value("store,loads,disk").hide_possible_values(true).help(help)
        })
        .mut_args(|it| match it.get_id().as_str() {
            "nodes" | "applications" | "kubernetes_rounds" => it.hide(true),
            _ => it,
        })
}

/// A run of the suite.
pub struct Run<'a> {
    /// Its flags.
    pub options: &'a Options,
    common: &'a Common,
    kubernetes: Option<&'static dyn Kubernetes>,
    /// The `kijabi` to measure.
    pub program: PathBuf,
    /// The earlier release to compare with.
    pub previous: Option<PathBuf>,
    /// For the servers' data.
    pub data: TempDir,
    began: Instant,
    results: Results,
    /// Whether Kijabi, its previous release or the store of `--endpoints` failed in a section.
    has_failed: bool,
    /// Whether the run is pointless without its peer, so that a failure of that counts, too.
    needs_peer: bool,
    /// The section of each turn that other programs disturbed, and the cores that they used.
    pub disturbed: Vec<(String, f64)>,
}

pub(crate) async fn run(
    options: &Options,
    common: &Common,
    store: &StoreFlags,
    kubernetes: Option<&'static dyn Kubernetes>,
) -> anyhow::Result<()> {
    let is_remote = unused_flags::is_given("endpoints");
    warn_of_unused_flags(options, is_remote);
    if let Some(peers) = &options.peers {
        anyhow::ensure!(peers.is_dir(), "--peers: {} is not a directory", peers.display());
    }
    let is_of_store = |it: &Section| {
        matches!(
            it,
            Section::Store
                | Section::Loads
                | Section::Disk
                | Section::Sweeps
                | Section::Standby
                | Section::Archive
                | Section::Undo
        )
    };
    anyhow::ensure!(
        kubernetes.is_some() || options.sections.iter().all(is_of_store),
        "this program has only the sections store, loads, disk, sweeps, standby, archive and undo; `kijabi` has all"
    );
    let mut run = Run { kubernetes, ..Run::new(options, common)? };
    if is_remote {
        run.remote_stores(store, &[]).await?;
    } else {
        crate::interrupt::or_signal(run.sections()).await?;
        run.warn_of_other_programs();
    }
    let slower = run.slower_loads(0);
    for text in &slower {
        run.problem(text.clone());
    }
    run.report(&(for_stdout(&Summary::of(&run.results)) + &for_stdout(&run.results)))?;
    anyhow::ensure!(slower.is_empty(), "worse than {PREVIOUS}; see the problems in the report");
    anyhow::ensure!(!run.has_failed, "a measurement failed; see the problems in the report");
    Ok(())
}

fn warn_of_unused_flags(options: &Options, is_remote: bool) {
    let has = |section| !is_remote && options.sections.contains(&section);
    let has_store = is_remote || has(Section::Store);
    let has_loads = has(Section::Loads) || has(Section::Disk) || has(Section::Sweeps);
    let has_cluster = has(Section::Cluster) || has(Section::Growth);
    let has_tools = [Section::Standby, Section::Archive, Section::Undo].into_iter().any(has);
    let has_kubernetes = has(Section::Cluster) || has(Section::Lists);
    unused_flags::warn("suite", |flag| match flag {
        "json" | "quiet" => true,
        "seed" => has_store || has(Section::Loads) || has(Section::Disk),
        _ => has_store && store::uses_flag(flag, is_remote),
    });
    for (flag, applies) in [
        ("peers", !is_remote),
        ("sections", !is_remote),
        ("program", !is_remote),
        ("previous", !is_remote),
        ("members", has(Section::Store) || has_loads),
        ("rounds", is_remote || options.sections != [Section::Loads]),
        ("loads", has(Section::Loads)),
        ("load-rounds", has(Section::Loads)),
        ("load-size", has_loads || has_tools || has(Section::Lists)),
        ("nodes", has_cluster),
        ("applications", has_cluster),
        ("kubernetes-rounds", has_kubernetes && options.previous.is_none()),
        ("each", has_store || has_loads || has_tools || has(Section::Ingress) || has(Section::Dns)),
    ] {
        if !applies && unused_flags::is_given(flag) {
            eprintln!("warning: --{flag} has no effect on this run of `bench suite`");
        }
    }
}

impl<'a> Run<'a> {
    fn new(options: &'a Options, common: &'a Common) -> anyhow::Result<Self> {
        let program =
            options.program.as_ref().map_or_else(std::env::current_exe, std::fs::canonicalize);
        let program = program.context("cannot find the kijabi program")?;
        let data = std::fs::create_dir_all(&options.out)
            .and_then(|()| TempDir::with_prefix_in("data-", options.out.canonicalize()?))
            .with_context(|| format!("cannot write to {}", options.out.display()))?;
        let (began, mut results, disturbed) = (clock::now(), Results::new(), Vec::new());
        // The program of `--previous` can be built in the same way, and the verdict needs ratios.
        if cfg!(debug_assertions) && options.previous.is_none() {
            results.hide_ratios();
        }
        Ok(Self {
            options,
            common,
            kubernetes: None,
            program,
            previous: None,
            data,
            began,
            results,
            has_failed: false,
            needs_peer: false,
            disturbed,
        })
    }

    /// Notes the versions and the disk of a run on this machine.
    async fn note_conditions(&mut self) -> anyhow::Result<()> {
        let version = version_of(&self.program, "--version").await;
        self.results.versions.insert("Kijabi".into(), version);
        if let Some(path) = &self.options.previous {
            let path =
                path.canonicalize().with_context(|| format!("--previous {}", path.display()))?;
            self.results.versions.insert(PREVIOUS.into(), version_of(&path, "--version").await);
            self.previous = Some(path);
        }
        let disk = hardware::disk(self.data.path()).context("cannot measure the disk")?;
        self.results.conditions.insert("disk".into(), disk);
        if cfg!(debug_assertions) {
            self.problem("this is not a release build, so the figures say little".into());
        }
        Ok(())
    }

    async fn sections(&mut self) -> anyhow::Result<()> {
        self.note_conditions().await?;
        self.name_missing_peers().await;
        for section in &self.options.sections {
            match section {
                Section::Store => {
                    let etcd = self.peer("etcd").await.map(Program::etcd);
                    self.store(etcd).await;
                }
                Section::Loads => self.loads().await,
                Section::Disk => self.disk().await,
                Section::Sweeps => self.sweeps().await?,
                Section::Standby => self.standby().await,
                Section::Archive => self.archive().await,
                Section::Undo => self.undo().await,
                Section::Cluster
                | Section::Lists
                | Section::Growth
                | Section::Ingress
                | Section::Dns => {
                    let kubernetes = self.kubernetes.context("this section needs `kijabi`")?;
                    kubernetes.measure(self, *section).await;
                }
            }
        }
        Ok(())
    }

    /// Lets Kijabi and `peer`, a name and its number of rounds, take turns; in every second round
    /// Kijabi is first. A side that fails is named and gets no more turns, and its values are dropped.
    pub async fn in_turns(
        &mut self,
        section: &str,
        rounds: u32,
        peer: Option<(&str, u32)>,
        mut turn: impl AsyncFnMut(&Self, Side) -> anyhow::Result<Vec<Sample>>,
    ) {
        let previous = self.previous.is_some().then_some((PREVIOUS, u32::MAX));
        let (peer, mut peer_rounds) = previous.or(peer).unwrap_or_default();
        let first_figure = self.results.figures.len();
        for round in 0..rounds.max(regression::ROUNDS) {
            if round >= rounds && self.slower_loads(first_figure).is_empty() {
                return;
            }
            let rounds = if round < rounds { rounds } else { regression::ROUNDS };
            let mut sides = [(Side::Peer, peer), (Side::Ours, self.results.subject())];
            sides.rotate_left(round as usize % 2);
            for (side, name) in sides {
                if side == Side::Peer && round >= peer_rounds {
                    continue;
                }
                self.progress(&format!("{section}: {name}, round {} of {rounds}", round + 1));
                let (began, before) = (clock::now(), other_programs_cpu_s());
                let samples = turn(self, side).await;
                // CPU time is too coarse for shorter turns.
                let seconds = began.elapsed().as_secs_f64().max(1.0);
                self.note_other_programs(section, (other_programs_cpu_s() - before) / seconds);
                match samples {
                    Ok(samples) => self.results.add(section, side, name, samples),
                    Err(error) => {
                        self.problem(format!("{section}: {name} failed: {error:#}"));
                        self.results.discard(side, |at, _| at >= first_figure);
                        if side == Side::Ours || previous.is_some() || self.needs_peer {
                            self.has_failed = true;
                            return;
                        }
                        peer_rounds = 0;
                    }
                }
            }
        }
    }

    /// Describes the figures from `first` on that are worse than those of the previous release.
    fn slower_loads(&self, first: usize) -> Vec<String> {
        let figures = self.results.figures[first..].iter().filter(|it| it.peer.program == PREVIOUS);
        let slower = figures.filter_map(|it| {
            let (factor, name) = (regression::slowdown(it)?, &it.meaning.name);
            Some(format!("{}: {name}: {factor:.2} times worse than {PREVIOUS}", it.section))
        });
        slower.collect()
    }

    fn note_other_programs(&mut self, section: &str, used_cores: f64) {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        if used_cores > cores as f64 * OTHERS_SHARE_MAX {
            self.disturbed.push((section.to_owned(), used_cores));
        }
    }

    fn warn_of_other_programs(&mut self) {
        for turns in std::mem::take(&mut self.disturbed).chunk_by(|a, b| a.0 == b.0) {
            let most = turns.iter().map(|it| it.1).fold(0.0, f64::max);
            self.problem(format!(
                "{}: other programs used up to {most:.1} cores in {} of the turns, so rates and \
                 latencies are unreliable, as are CPU times",
                turns[0].0,
                turns.len()
            ));
        }
    }

    fn progress(&self, text: &str) {
        if !self.common.quiet {
            let seconds = self.began.elapsed().as_secs();
            eprintln!("[{}:{:02}] {text}", seconds / 60, seconds % 60);
        }
    }

    /// Warns, and keeps the text for the report.
    pub fn problem(&mut self, text: String) {
        if !self.results.problems.contains(&text) {
            eprintln!("warning: {text}");
            self.results.problems.push(text);
        }
    }

    /// Writes both files under new names, and prints `text` or the JSON.
    fn report(&self, text: &str) -> anyhow::Result<()> {
        let json = serde_json::to_string_pretty(&self.results)? + "\n";
        let name = self.results.date.replace(':', "");
        let mut stem = self.options.out.join(&name);
        if stem.with_extension("json").exists() {
            // Another run began in the same second.
            stem.set_file_name(format!("{name}-{}", std::process::id()));
        }
        for (extension, text) in [("json", &json), ("html", &html::report(&self.results)?)] {
            let path = stem.with_extension(extension);
            write_new(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
            self.progress(&path.display().to_string());
        }
        std::io::stdout().write_all(if self.common.json { &json } else { text }.as_bytes())?;
        let Some(path) = &self.options.markdown else { return Ok(()) };
        let tables = format!("{}{}", Summary::of(&self.results), self.results);
        let Results { date, command, machine, versions, .. } = &self.results;
        let versions = versions.values().map(String::as_str).collect::<Vec<_>>().join("; ");
        let page = format!(
            "# Kijabi benchmarks\n\n`{command}`, {date}, on {machine}. {versions}.\n\n{tables}"
        );
        std::fs::write(path, page).with_context(|| format!("cannot write {}", path.display()))
    }
}

fn write_new(path: &Path, text: &str) -> std::io::Result<()> {
    std::fs::File::create_new(path)?.write_all(text.as_bytes())
}
