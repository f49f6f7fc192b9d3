//! The section `sweeps`: single loads over clients, sizes, members and storage. `kijabi bench compare`
//! runs it alone, and writes files of its own layout.

mod charts;
mod figure;
mod growth;
mod loads;
mod report;

use std::io::Write as _;
use std::path::Path;

use anyhow::Context as _;

use self::figure::{Figure, Value};
use self::loads::{LEADER_LOSS, Load, PEAK, RECOVERY};
use self::report::{Measurements, Record, Setup};
use super::{Options, Run, defaults};
use crate::compare::{Compare, Storage};
use crate::load::Bench;
use crate::servers::{Cluster, Program, Settings};

/// The fraction of the peak that `{rate}` stands for.
const SHARE_OF_PEAK: f64 = 0.7;

/// Runs `bench compare`, and writes its report.
pub async fn compare(args: &Compare) -> anyhow::Result<()> {
    let version = super::peers::required_etcd(&args.etcd).await?;
    // A bare name is looked up in PATH.
    let program = args.kijabi.as_ref().map(|path| {
        let is_bare = path.components().count() == 1;
        super::peers::installed(path).filter(|_| is_bare).unwrap_or_else(|| path.clone())
    });
    let options = Options { program, out: args.out.clone(), ..defaults()? };
    let common = Bench::parse(["put"])?.common;
    let (mut run, mut measurements) = (Run::new(&options, &common)?, Measurements::default());
    run.results.versions.insert("etcd".into(), version);
    run.needs_peer = true;
    let etcd = Program::etcd(args.etcd.clone());
    for group in groups(args) {
        run.sweep(args, Some(&etcd), group, &mut measurements).await;
        anyhow::ensure!(run.results.problems.is_empty(), run.results.problems.join("; "));
        // After each group, so that a later failure leaves a report.
        report::write(args, &run.results, &measurements)?;
    }
    run.warn_of_other_programs();
    eprintln!("{}", args.out.join("report.md").display());
    let tables = format!("{}\n\n{:#}", run.results.versions["etcd"], run.results);
    Ok(std::io::stdout().write_all(tables.as_bytes())?)
}

/// A setup, a number of rounds, and loads that share a store.
type Group = (Setup, (u32, Vec<Load>));

fn groups(args: &Compare) -> Vec<Group> {
    let setups =
        args.storage.iter().flat_map(|it| args.members.iter().map(move |size| (*it, *size)));
    setups.flat_map(|it| std::iter::repeat(it).zip(loads::plan(it.0, it.1, args))).collect()
}

impl Run<'_> {
    pub(super) async fn sweeps(&mut self) -> anyhow::Result<()> {
        let (options, full) = (self.options, defaults::<Compare>()?);
        let args = Compare {
            rounds: options.rounds as usize,
            members: options.members.iter().copied().map(usize::from).collect(),
            each: options.each / 2,
            keys_max: full.keys_max * u64::from(options.load_size) / 100,
            store_gib: full.store_gib * u64::from(options.load_size) / 100,
            ..full
        };
        let etcd = self.peer("etcd").await.map(Program::etcd);
        for group in groups(&args) {
            self.sweep(&args, etcd.as_ref(), group, &mut Measurements::default()).await;
        }
        Ok(())
    }

    async fn sweep(
        &mut self,
        args: &Compare,
        etcd: Option<&Program>,
        (setup, (rounds, loads)): Group,
        all: &mut Measurements,
    ) {
        let ((storage, members), mut peak) = (setup, None);
        all.loads.entry(setup).or_default().extend_from_slice(&loads);
        let peer = etcd.map(|_| ("etcd", rounds));
        self.in_turns(&report::section(setup), rounds, peer, async |run, side| {
            let program = run.store_of(side, etcd);
            let parent =
                if storage == Storage::Tmpfs { Path::new("/dev/shm") } else { run.data.path() };
            let settings = Settings { store_gib: args.store_gib, ..Settings::of(members) };
            let mut cluster = Cluster::start(&program, parent, settings).await?;
            let (program, mut samples) = (program.name, Vec::new());
            for load in &loads {
                let value =
                    measure(&mut cluster, load, args, peak).await.context(load.id.clone())?;
                if !run.common.quiet {
                    eprintln!("  {}: {}", load.id, value.shown());
                }
                // The peer has the first turn.
                peak = peak.or(Figure::PerSecond.of(&value).filter(|_| load.id == PEAK));
                samples.extend(load.figures.iter().filter_map(|it| it.sample(&load.id, &value)));
                let (round, load) = (all.values(setup, &load.id, program).count(), load.id.clone());
                all.records.push(Record { storage, members, load, program, round, value });
            }
            Ok(samples)
        })
        .await;
    }
}

async fn measure(
    cluster: &mut Cluster,
    load: &Load,
    args: &Compare,
    peak: Option<f64>,
) -> anyhow::Result<Value> {
    let line = match load.line.as_str() {
        RECOVERY => return Ok(Value::Seconds(cluster.kill_and_recover().await?)),
        LEADER_LOSS => return Ok(Value::Seconds(cluster.lose_leader().await?)),
        line => line
            .replace("{rate}", &format!("{:.0}", (peak.unwrap_or(0.0) * SHARE_OF_PEAK).max(1.0))),
    };
    let mut bench = loads::parse(&line, args)?;
    bench.common = cluster.access(&bench.common);
    let report = crate::load::measure_as(&bench, &Default::default(), None).await?;
    if let Some(first) = &report.first_error {
        eprintln!("  {}: {} errors, the first: {first}", load.id, report.errors);
    }
    Ok(Value::Report(Box::new(report)))
}
