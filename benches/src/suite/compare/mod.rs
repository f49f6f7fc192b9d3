//! The preset behind `kijabi bench compare`: sweeps of the single loads over clients, sizes, members
//! and storage. The suite runs the rounds and keeps the figures; the layout of the files is its own.

mod charts;
mod figure;
mod growth;
mod loads;
mod report;

use std::path::Path;

use anyhow::Context as _;

use self::figure::{Figure, Value};
use self::loads::{Group, Load, Measure, PEAK};
use self::report::{Measurements, Record, Setup};
use super::results::{Sample, Side};
use super::{Options, Run};
use crate::compare::{Compare, Storage};
use crate::load::Bench;
use crate::servers::{Cluster, Program, Settings, version_of};

/// The fraction of etcd's peak that `{rate}` stands for.
const SHARE_OF_PEAK: f64 = 0.7;

pub(crate) async fn run(args: &Compare) -> anyhow::Result<()> {
    // A bare name is looked up in PATH.
    let program = args.kijabi.as_ref().map(|path| {
        let is_bare = path.components().count() == 1;
        super::peers::installed(path).filter(|_| is_bare).unwrap_or_else(|| path.clone())
    });
    let options = Options { program, out: args.out.clone(), ..Options::defaults()? };
    let common = Bench::parse(["put"])?.common;
    let (mut run, mut measurements) = (Run::new(&options, &common)?, Measurements::default());
    run.results.versions.insert("etcd".into(), version_of(&args.etcd, "--version").await);
    for &storage in &args.storage {
        for &members in &args.members {
            for group in loads::plan(storage, members, args) {
                run.sweep(args, (storage, members), &group, &mut measurements).await;
                anyhow::ensure!(run.results.problems.is_empty(), run.results.problems.join("; "));
                // After each group, so that a later failure leaves a report.
                report::write(args, &run.results, &measurements)?;
            }
        }
    }
    run.warn_of_other_programs();
    eprintln!("{}", args.out.join("report.md").display());
    Ok(())
}

impl Run<'_> {
    async fn sweep(
        &mut self,
        args: &Compare,
        setup: Setup,
        group: &Group,
        measurements: &mut Measurements,
    ) {
        let ((storage, members), mut peak) = (setup, None);
        let rounds = if group.once { 1 } else { args.rounds.max(1) as u32 };
        measurements.loads.extend(group.loads.iter().map(|load| (setup, load.clone())));
        self.in_turns(
            &report::section(setup),
            rounds,
            Some(("etcd", rounds)),
            async |run, side| {
                let program = match side {
                    Side::Peer => Program::etcd(args.etcd.clone()),
                    Side::Ours => Program::kijabi(run.program.clone()),
                };
                let parent =
                    if storage == Storage::Tmpfs { Path::new("/dev/shm") } else { run.data.path() };
                let settings = Settings { store_gib: args.store_gib, ..Settings::of(members) };
                let mut cluster = Cluster::start(&program, parent, settings).await?;
                let (program, mut samples) = (program.name, Vec::new());
                for load in &group.loads {
                    let value =
                        measure(&mut cluster, load, args, peak).await.context(load.id.clone())?;
                    eprintln!("  {}: {}", load.id, value.shown());
                    if side == Side::Peer && load.id == PEAK {
                        peak = peak.or(Figure::PerSecond.of(&value));
                    }
                    samples.extend(load.rows.iter().filter_map(|row| {
                        Some(Sample::cost(report::label(load, *row), row.figure.of(&value)?))
                    }));
                    let round = measurements.values(setup, &load.id, program).count();
                    measurements.records.push(Record {
                        storage,
                        members,
                        load: load.id.clone(),
                        program,
                        round,
                        value,
                    });
                }
                Ok(samples)
            },
        )
        .await;
    }
}

async fn measure(
    cluster: &mut Cluster,
    load: &Load,
    args: &Compare,
    peak: Option<f64>,
) -> anyhow::Result<Value> {
    let mut line = match &load.measure {
        Measure::Load(line) => line.clone(),
        Measure::Recovery => return Ok(Value::Seconds(cluster.kill_and_recover().await?)),
        Measure::LeaderLoss => return Ok(Value::Seconds(cluster.lose_leader().await?)),
    };
    if line.contains("{rate}") {
        let peak = peak.context("etcd's peak is not known")?;
        line = line.replace("{rate}", &format!("{:.0}", peak * SHARE_OF_PEAK));
    }
    let bench = loads::parse(&line, args, &cluster.endpoints(), &cluster.pids())?;
    let report = crate::load::measure_as(&bench, &Default::default(), None).await?;
    if let Some(first) = &report.first_error {
        eprintln!("  {}: {} errors, the first: {first}", load.id, report.errors);
    }
    Ok(Value::Report(Box::new(report)))
}
