//! The section `loads`: every scenario on the largest store, beside etcd.

use std::any::Any;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use tempfile::TempDir;

use super::results::{Metric, Sample, Side};
use super::{Run, peers};
use crate::load::Common;
use crate::load::scenario::{GROUPS, Group, Measurement, Needs, Scenario, Target};
use crate::servers::{Cluster, Program, Settings, version_of};

fn is_named(text: &str, group: &Group, scenario: &Scenario) -> bool {
    group.name == text || scenario.name(100).contains(text)
}

/// Parses a value of `--loads`.
pub(super) fn filter(text: &str) -> Result<String, String> {
    if GROUPS.iter().any(|group| group.scenarios.iter().any(|it| is_named(text, group, it))) {
        return Ok(text.to_owned());
    }
    let mut lines = vec!["no load has this in its name. The groups and their loads:".to_owned()];
    for group in GROUPS {
        lines.push(group.name.to_owned());
        lines.extend(group.scenarios.iter().map(|it| format!("  {}", it.name(100))));
    }
    Err(lines.join("\n"))
}

impl Run<'_> {
    pub(super) async fn loads(&mut self) {
        let etcd = self.peer("etcd").await.map(Program::etcd);
        let members = self.options.members.iter().copied().max().unwrap_or(1).into();
        let section = match self.options.load_size {
            100 => format!("loads on a store of {members}"),
            percent => format!("loads at {percent} % of their size on a store of {members}"),
        };
        for group in GROUPS {
            self.group(&section, group, members, etcd.as_ref()).await;
        }
    }

    /// A scenario that fails loses its values on that side; the others go on.
    async fn group(
        &mut self,
        section: &str,
        group: &Group,
        members: usize,
        etcd: Option<&Program>,
    ) {
        let (scenarios, rounds) = (self.scenarios_of(group), self.options.load_rounds);
        if scenarios.is_empty() {
            return;
        }
        let Ok(tool) = self.tool_of(group).await else { return };
        self.progress(group.name);
        let restores = group.needs == Needs::Ageing && self.can_restore(etcd);
        let mut failures = BTreeMap::new();
        self.in_turns(section, rounds, etcd.map(|_| ("etcd", rounds)), async |run, side| {
            let program = run.store_of(side, etcd);
            let (target, _servers) =
                run.start(&program, members, group.needs, tool.as_deref(), restores).await?;
            let (mut all, mut costs) = (Vec::new(), BTreeMap::new());
            for scenario in &scenarios {
                let name = scenario.name(target.percent);
                if failures.contains_key(&(name.clone(), side)) {
                    continue;
                }
                match scenario.measure(&target).await {
                    Ok(measurement) => {
                        let tenth = scenario.tenth.and_then(|name| *costs.get(name)?);
                        all.extend(samples(&name, &measurement, tenth));
                        costs.insert(scenario.pattern, measurement.cpu_us);
                    }
                    Err(error) => drop(failures.insert((name, side), error)),
                }
            }
            Ok(all)
        })
        .await;
        for ((load, side), error) in failures {
            let name = if side == Side::Peer { self.peer_of_store() } else { "Kijabi" };
            self.problem(format!("{load}: {name} failed: {error:#}"));
            self.results.discard(side, |_, it| it.section == section && it.load() == Some(&*load));
            self.has_failed |= side == Side::Ours;
        }
    }

    pub(super) async fn name_missing_tools(&mut self) {
        let etcd = self.peer("etcd").await.map(Program::etcd);
        for group in GROUPS {
            if self.scenarios_of(group).is_empty() {
                continue;
            }
            let _ = self.tool_of(group).await;
            if group.needs == Needs::Ageing && !self.can_restore(etcd.as_ref()) {
                self.problem(
                    "aged: neither store is restored: etcdutl must be next to etcd".into(),
                );
            }
        }
    }

    /// Those that `--loads` selects.
    fn scenarios_of(&self, group: &Group) -> Vec<&'static Scenario> {
        let filters = &self.options.loads;
        let is_wanted = |it: &&Scenario| {
            filters.is_empty() || filters.iter().any(|text| is_named(text, group, it))
        };
        group.scenarios.iter().filter(is_wanted).collect()
    }

    fn can_restore(&self, etcd: Option<&Program>) -> bool {
        [Side::Ours, Side::Peer].iter().all(|it| self.store_of(*it, etcd).restorer().is_some())
    }

    /// The other program that a group needs. A missing one is listed as a problem in the report.
    async fn tool_of(&mut self, group: &Group) -> Result<Option<PathBuf>, &'static str> {
        let tool = self.tool(group.needs).await;
        tool.inspect_err(|missing| self.problem(format!("{}: not measured: {missing}", group.name)))
    }

    async fn tool(&mut self, needs: Needs) -> Result<Option<PathBuf>, &'static str> {
        match needs {
            Needs::Nothing | Needs::Ageing | Needs::Tls => Ok(None),
            Needs::SlowSyncs => {
                let strace = peers::installed("strace").ok_or("strace is not in PATH")?;
                let works = crate::servers::can_delay_syncs(&strace).await;
                works.then_some(Some(strace)).ok_or("strace cannot delay system calls here")
            }
            Needs::Generator => {
                self.given("benchmark").map(Some).ok_or("etcd's `benchmark` is not in --peers")
            }
            Needs::ApiServer => {
                self.kubernetes.ok_or("only the program `kijabi` has these loads")?;
                let program = self.given("kube-apiserver").ok_or("it is not in --peers")?;
                let version = version_of(&program, "--version").await;
                let works = version.starts_with("Kubernetes");
                self.results.versions.insert("kube-apiserver".into(), version);
                works.then_some(Some(program)).ok_or("it reports no version")
            }
        }
    }

    /// Starts a group's servers, which run until the second value is dropped.
    async fn start(
        &self,
        program: &Program,
        members: usize,
        needs: Needs,
        tool: Option<&Path>,
        restores: bool,
    ) -> anyhow::Result<(Target, (Option<Box<dyn Any>>, Cluster, TempDir))> {
        let strace = tool.filter(|_| needs == Needs::SlowSyncs);
        let settings = Settings { strace, tls: needs == Needs::Tls, ..Settings::of(members) };
        let data = TempDir::new_in(&self.data)?;
        let mut cluster = Cluster::start(program, data.path(), settings).await?;
        let common = Common { duration: self.options.each / 2, ..cluster.access(self.common) };
        let (client, apiserver) = match (needs, tool, self.kubernetes) {
            (Needs::ApiServer, Some(tool), Some(kubernetes)) => {
                let data = data.path().join("api");
                Some(kubernetes.start_api_server(tool, data, &common.endpoints).await?).unzip()
            }
            _ => (None, None),
        };
        let mut target = Target::new(common, self.options.load_size);
        target.api_server = client;
        target.generator = tool.filter(|_| needs == Needs::Generator).map(Path::to_owned);
        if needs == Needs::Ageing {
            let snapshot = data.path().join("snapshot");
            target.fill_and_save(snapshot.clone()).await.context("filling the store")?;
            if restores {
                target.restore =
                    Some(cluster.restore(program, &snapshot).await.context("restore")?);
                target.common.server_pid = cluster.pids();
            }
            target.age().await.context("ageing the store")?;
        }
        Ok((target, (apiserver, cluster, data)))
    }
}

fn samples(load: &str, measured: &Measurement, cpu_us_of_tenth: Option<f64>) -> Vec<Sample> {
    let growth = measured.cpu_us.zip(cpu_us_of_tenth).map(|(large, small)| large / small);
    let figures = [
        (Metric::Rate, "operations a second", measured.per_second),
        (Metric::Cpu, "CPU an operation, µs", measured.cpu_us),
        (Metric::Total, "CPU of the client and the members, µs", measured.total_cpu_us),
        (Metric::Apply, "the leader's time to apply one, µs", measured.apply_us),
        (Metric::Growth, "CPU as a factor of that with a tenth", growth),
        (Metric::Latency, "p99 of the quiet client, ms", measured.quiet_p99_ms),
        (Metric::Lost, "leases lost", measured.lost_leases.map(|it| it as f64)),
        (Metric::Memory, "anonymous memory, MiB", measured.anonymous_mib),
    ];
    let sample = |(metric, what, value): (_, _, Option<f64>)| {
        let name = format!("{load}: {what}");
        let sample = match metric {
            Metric::Rate => Sample::rate(name, value?, measured.is_generator_bound),
            _ => Sample::cost(name, value?),
        };
        Some(sample.of(load, metric))
    };
    figures.into_iter().filter_map(sample).collect()
}
