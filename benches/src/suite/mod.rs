//! `kijabi bench suite`: store, cluster, ingress and DNS, each in turns with its peer.
//!
//! ```text
//! store.rs, cluster.rs   the sections
//! peers.rs               the programs that are found, and their versions
//! results.rs             the figures, as JSON and as a table
//! html.rs, diff.rs       the report; the comparison of two results
//! ```

mod cluster;
mod diff;
mod html;
mod peers;
mod results;
mod store;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use kijabi_common::clock::{self, Instant};
use kijabi_store_flags::StoreFlags;
use tempfile::TempDir;

pub(crate) use self::diff::Diff;
use self::results::{Results, Sample, Side};
use crate::compare::servers::version_of;
use crate::load::args::duration;
use crate::load::{Common, unused};

/// Flags of `kijabi bench suite`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "With --endpoints, only that store is measured: under a key prefix of the \
run's own, which is deleted afterwards.")]
pub(crate) struct Options {
    /// Directory with peers, searched before PATH: etcd, benchmark (etcd's load generator),
    /// kube-apiserver, kube-scheduler, kube-controller-manager, nginx, coredns.
    #[arg(long, value_name = "DIR")]
    peers: Option<PathBuf>,
    /// The sections to run.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "store,cluster,ingress,dns")]
    sections: Vec<Section>,
    /// Turns of each program. `bench diff` needs three.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Turns of Kubernetes, each of which takes minutes; at most --rounds.
    #[arg(long, default_value_t = 1)]
    kubernetes_rounds: u32,
    /// How long each load of store, ingress and DNS is measured.
    #[arg(long, default_value = "2s", value_parser = length)]
    each: Duration,
    /// Sizes of the store.
    #[arg(long, value_delimiter = ',', default_value = "1,3", value_parser = clap::value_parser!(u8).range(1..=9))]
    members: Vec<u8>,
    /// Hollow nodes of the cluster.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..))]
    nodes: u32,
    /// Applications in the cluster, each with 5 pods.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    applications: u32,
    /// The kijabi program to measure; this one if not given.
    #[arg(long)]
    program: Option<PathBuf>,
    /// Directory for the results. The servers have their data there meanwhile: its disk is measured.
    #[arg(long, value_name = "DIR", default_value = "kijabi-bench")]
    out: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Section {
    /// Puts, watches, and latency against offered load, beside etcd.
    Store,
    /// Applications on hollow nodes, beside Kubernetes.
    Cluster,
    /// The installation of ten times the applications, without a peer.
    Growth,
    /// The ingress beside nginx.
    Ingress,
    /// The DNS server beside CoreDNS.
    Dns,
}

fn length(text: &str) -> Result<Duration, String> {
    let length = duration(text)?;
    let is_usable = (Duration::from_millis(100)..=Duration::from_secs(3_600)).contains(&length);
    is_usable.then_some(length).ok_or_else(|| "it must be between 100ms and 1h".to_owned())
}

/// A run of the suite.
struct Run<'a> {
    options: &'a Options,
    common: &'a Common,
    program: PathBuf,
    /// For the servers' data.
    data: TempDir,
    began: Instant,
    results: Results,
    /// Whether Kijabi itself, or the store of `--endpoints`, failed in a section.
    has_failed: bool,
}

pub(crate) async fn run(
    options: &Options,
    common: &Common,
    store: &StoreFlags,
) -> anyhow::Result<()> {
    let is_remote = unused::is_given("endpoints");
    warn_of_unused_flags(options, is_remote);
    if let Some(peers) = &options.peers {
        anyhow::ensure!(peers.is_dir(), "--peers: {} is not a directory", peers.display());
    }
    let program =
        options.program.as_ref().map_or_else(std::env::current_exe, std::fs::canonicalize);
    let program = program.context("cannot find the kijabi program")?;
    let data = std::fs::create_dir_all(&options.out)
        .and_then(|()| TempDir::with_prefix_in("data-", options.out.canonicalize()?))
        .with_context(|| format!("cannot write to {}", options.out.display()))?;
    let (began, results) = (clock::now(), Results::new());
    let mut run = Run { options, common, program, data, began, results, has_failed: false };
    if is_remote {
        run.remote_store(store).await?;
    } else {
        crate::interrupt::or_signal(run.sections()).await?;
    }
    run.report()?;
    anyhow::ensure!(!run.has_failed, "a measurement failed; see the problems in the report");
    Ok(())
}

fn warn_of_unused_flags(options: &Options, is_remote: bool) {
    let has = |section| !is_remote && options.sections.contains(&section);
    let has_store = is_remote || has(Section::Store);
    let has_cluster = has(Section::Cluster) || has(Section::Growth);
    unused::warn("suite", |flag| match flag {
        "json" | "quiet" => true,
        "val-size" | "seed" | "threads" => has_store,
        "endpoints" | "cacert" | "cert" | "key" | "server-pid" => is_remote,
        "user" | "password" | "insecure-skip-tls-verify" => is_remote,
        "dial-timeout" | "command-timeout" => is_remote,
        _ => false,
    });
    for (flag, applies) in [
        ("peers", !is_remote),
        ("sections", !is_remote),
        ("program", !is_remote),
        ("members", has(Section::Store)),
        ("nodes", has_cluster),
        ("applications", has_cluster),
        ("kubernetes-rounds", has(Section::Cluster)),
        ("each", has_store || has(Section::Ingress) || has(Section::Dns)),
    ] {
        if !applies && unused::is_given(flag) {
            eprintln!("warning: --{flag} has no effect on this run of `bench suite`");
        }
    }
}

impl Run<'_> {
    async fn sections(&mut self) -> anyhow::Result<()> {
        let version = version_of(&self.program, "--version").await;
        self.results.versions.insert("Kijabi".into(), version);
        if cfg!(debug_assertions) {
            self.problem("this is not a release build, so the figures say little".into());
        }
        for section in &self.options.sections {
            match section {
                Section::Store => self.store().await,
                Section::Cluster => self.cluster().await,
                Section::Growth => self.growth().await,
                Section::Ingress | Section::Dns => self.edge(*section).await,
            }
        }
        Ok(())
    }

    /// Lets Kijabi and `peer`, a name and its number of rounds, take turns; in every second round
    /// Kijabi is first. A side that fails is named and gets no more turns, and its values are dropped.
    async fn in_turns(
        &mut self,
        section: &str,
        peer: Option<(&str, u32)>,
        mut turn: impl AsyncFnMut(&Self, Side) -> anyhow::Result<Vec<Sample>>,
    ) {
        let (peer, mut peer_rounds) = peer.unwrap_or_default();
        let rounds = self.options.rounds;
        for round in 0..rounds {
            let mut sides = [(Side::Peer, peer), (Side::Ours, self.results.subject())];
            sides.rotate_left(round as usize % 2);
            for (side, name) in sides {
                if side == Side::Peer && round >= peer_rounds {
                    continue;
                }
                self.progress(&format!("{section}: {name}, round {} of {rounds}", round + 1));
                match turn(self, side).await {
                    Ok(samples) => self.results.add(section, side, name, samples),
                    Err(error) => {
                        self.problem(format!("{section}: {name} failed: {error:#}"));
                        self.results.discard(section, side);
                        if side == Side::Ours {
                            self.has_failed = true;
                            return;
                        }
                        peer_rounds = 0;
                    }
                }
            }
        }
    }

    fn progress(&self, text: &str) {
        if !self.common.quiet {
            let seconds = self.began.elapsed().as_secs();
            eprintln!("[{}:{:02}] {text}", seconds / 60, seconds % 60);
        }
    }

    fn problem(&mut self, text: String) {
        eprintln!("warning: {text}");
        self.results.problems.push(text);
    }

    /// Writes both files under new names, and prints the figures.
    fn report(&self) -> anyhow::Result<()> {
        let json = serde_json::to_string_pretty(&self.results)? + "\n";
        let stem = self.options.out.join(self.results.date.replace(':', ""));
        for (extension, text) in [("json", &json), ("html", &html::report(&self.results)?)] {
            let path = stem.with_extension(extension);
            write_new(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
            self.progress(&path.display().to_string());
        }
        let text = if self.common.json { json } else { self.results.to_string() };
        Ok(std::io::stdout().write_all(text.as_bytes())?)
    }
}

fn write_new(path: &Path, text: &str) -> std::io::Result<()> {
    std::fs::File::create_new(path)?.write_all(text.as_bytes())
}
