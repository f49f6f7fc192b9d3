//! `kijabi bench store`: the store's section by itself, with a report for the terminal.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use kijabi_store_client::StoreFlags;

use super::results::{BESIDE, Figure, GENERATOR_NOTE, REMOTE, Results, peer_of};
use super::{Options, Run, defaults, length, peers, store};
use crate::interrupt;
use crate::load::{Common, unused_flags};
use crate::servers::Program;
use crate::table::Table;

/// How etcd's `--version` begins.
const ETCD_VERSION: &str = "etcd Version: ";

/// Flags of `kijabi bench store`.
#[derive(Clone, Debug, clap::Args)]
#[command(args = unused_flags::hide_others(|flag| store::uses_flag(flag, true)))]
#[command(
    after_help = "Both stores are started afresh for each turn. With --endpoints or --beside, \
running stores are measured instead: under a key prefix of the run's own, which is deleted afterwards."
)]
pub struct StoreAlone {
    /// The etcd to compare with.
    #[arg(long, value_name = "PROGRAM", default_value = "etcd")]
    etcd: PathBuf,
    /// Compare the store of --endpoints with the running one at these. Both get the same
    /// certificates and login.
    #[arg(long, value_name = "ENDPOINTS", value_delimiter = ',')]
    beside: Vec<String>,
    /// Sizes of the store.
    #[arg(long, value_delimiter = ',', default_value = "1,3", value_parser = clap::value_parser!(u8).range(1..=9))]
    members: Vec<u8>,
    /// Turns of each store.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// How long each load is measured.
    #[arg(long, default_value = "1s", value_parser = length)]
    each: Duration,
    /// The kijabi program to measure; this one if not given.
    #[arg(long)]
    program: Option<PathBuf>,
    /// Directory for the results. The servers have their data there meanwhile: its disk is measured.
    #[arg(long, value_name = "DIR", default_value = "kijabi-bench")]
    out: PathBuf,
}

impl StoreAlone {
    pub(crate) async fn run(self, common: &Common, flags: &StoreFlags) -> anyhow::Result<()> {
        let Self { etcd, beside, members, rounds, each, program, out } = self;
        let is_remote = unused_flags::is_given("endpoints") || !beside.is_empty();
        unused_flags::warn("store", |flag| store::uses_flag(flag, is_remote));
        for flag in ["etcd", "members", "program"] {
            if is_remote && unused_flags::is_given(flag) {
                eprintln!("warning: --{flag} has no effect on running stores");
            }
        }
        let version = if is_remote { None } else { Some(peers::required_etcd(&etcd).await?) };
        let options = Options { rounds, each, members, program, out, ..defaults()? };
        let mut run = Run { needs_peer: true, ..Run::new(&options, common)? };
        if let Some(version) = version {
            interrupt::or_signal(run.beside_etcd(etcd, version)).await?;
        } else {
            for (name, endpoints) in [(REMOTE, &common.endpoints), (BESIDE, &beside)] {
                if !endpoints.is_empty() {
                    run.results.conditions.insert(format!("{name} is at"), endpoints.join(","));
                }
            }
            run.remote_stores(flags, &beside).await?;
        }
        run.report(&text(&run.results))?;
        anyhow::ensure!(!run.has_failed, "a measurement failed; see the problems in the report");
        Ok(())
    }
}

impl Run<'_> {
    async fn beside_etcd(&mut self, etcd: PathBuf, version: String) -> anyhow::Result<()> {
        self.note_conditions().await?;
        if version.strip_prefix(ETCD_VERSION).is_some_and(|it| it.starts_with("3.4.")) {
            self.problem(
                "etcd 3.4 is much slower than current versions; give one with --etcd".into(),
            );
        }
        self.results.versions.insert("etcd".into(), version);
        self.store(Some(Program::etcd(etcd))).await;
        self.warn_of_other_programs();
        Ok(())
    }
}

/// Throughput comes last, so that it stays on the screen.
fn text(results: &Results) -> String {
    let mut text = String::new();
    for (name, value) in results.versions.iter().chain(&results.conditions) {
        let _ = writeln!(text, "{name}: {value}");
    }
    let _ = writeln!(text, "this machine: {}", results.machine);
    if !results.figures.is_empty() {
        let costs = table(results, "Cost and latency (lower is better)", false);
        let rates = table(results, "Throughput (higher is better)", true);
        let _ = writeln!(text, "\n{costs:#}\n{rates:#}");
    }
    if let Some(peer) = peer_of(&results.figures) {
        let subject = results.subject();
        let _ = writeln!(text, "Values are medians of the rounds.");
        if !results.hides_ratios {
            let _ = writeln!(text, "The ratio is {subject} ÷ {peer} within a round.");
        }
        let _ = writeln!(text, "Both were offered the same rates: shares of {peer}'s peak.");
    }
    if results.figures.iter().any(Figure::is_generator_bound) {
        let _ = writeln!(text, "* {GENERATOR_NOTE}");
    }
    for problem in &results.problems {
        let _ = writeln!(text, "problem: {problem}");
    }
    text
}

fn table(results: &Results, title: &str, higher_is_better: bool) -> Table {
    let peer = peer_of(&results.figures).map(|name| {
        let version = results.versions.get(name).and_then(|it| it.strip_prefix(ETCD_VERSION));
        version.map_or_else(|| name.to_owned(), |version| format!("{name} {version}"))
    });
    let ratios = results.figures[0].ratio_headings();
    let comparison = peer.iter().flat_map(|peer| [&[peer.as_str()][..], ratios].concat());
    let mut table = Table::new([title, results.subject()].into_iter().chain(comparison));
    for figures in results.sections() {
        table.row(&figures[0].section, []);
        for figure in figures.iter().filter(|it| it.meaning.higher_is_better == higher_is_better) {
            let name = match (figure.offered(), figure.meaning.name.split_once(": ")) {
                (Some(rate), Some((_, what))) => format!("  at {rate} a second: {what}"),
                _ => format!("  {}", figure.meaning.name),
            };
            table.row(name, figure.cells());
        }
    }
    table
}
