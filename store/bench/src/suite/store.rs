//! The store's section: throughput of puts and watches, then latency against offered load.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use kijabi_common::clock;
use kijabi_store_flags::StoreFlags;

use super::Run;
use super::results::{Metric, REMOTE, Sample, Side};
use crate::load::guest::Guest;
use crate::load::probe::Probe;
use crate::load::report::Extra;
use crate::load::usage::{ended_children_cpu_s, settle, status_kib, total_cpu_s};
use crate::load::{self, Bench, Common, Report};
use crate::servers::{Cluster, Program, Settings};

/// The offered loads, in per cent of the peak.
const SHARES: [u32; 4] = [25, 50, 75, 100];
/// How long a store on other machines may take to answer a single call.
const CALL_MAX: Duration = Duration::from_secs(5);
/// How long etcd's load generator may take, in lengths of a load.
const GENERATOR_LENGTHS_MAX: u32 = 300;

/// A running store and how it is loaded.
struct Target<'a> {
    common: Common,
    store: StoreFlags,
    each: Duration,
    /// In a store that is not the run's own.
    guest: Option<&'a Guest>,
    /// etcd's `benchmark`, which then measures the throughput.
    generator: Option<&'a Path>,
}

struct Throughput {
    per_second: f64,
    cpu_us: f64,
    is_generator_bound: bool,
}

/// The peak put rate that the offered loads are fractions of, and the peer if that reached it.
type Peak = Option<(f64, Option<&'static str>)>;

impl Run<'_> {
    pub(super) async fn store(&mut self) {
        let etcd = self.peer("etcd").await.map(Program::etcd);
        let generator = self.given("benchmark");
        let under = if generator.is_some() { ", under etcd's benchmark" } else { "" };
        for &members in &self.options.members {
            let section = format!("store of {members}{under}");
            let peer = etcd.is_some().then_some(("etcd", self.options.rounds));
            let mut peak = None;
            self.in_turns(&section, self.options.rounds, peer, async |run, side| {
                let program = run.store_of(side, etcd.as_ref());
                let cluster =
                    Cluster::start(&program, run.data.path(), Settings::of(members.into())).await?;
                let common = cluster.access(run.common);
                let (each, generator) = (run.options.each, generator.as_deref());
                let store = StoreFlags::default();
                Target { common, store, each, guest: None, generator }
                    .measure((side == Side::Peer).then(|| run.peer_of_store()), &mut peak)
                    .await
            })
            .await;
        }
    }

    /// Measures the store of `--endpoints`, and deletes the run's keys however that ends.
    pub(super) async fn remote_store(&mut self, store: &StoreFlags) -> anyhow::Result<()> {
        let probe = Probe::of(self.common, store).await?;
        let status = tokio::time::timeout(CALL_MAX, probe.status(0)).await;
        let status = status.unwrap_or_else(|late| Err(late.into()));
        let status =
            status.with_context(|| format!("cannot reach {}", self.common.endpoints[0]))?;
        self.results.versions.insert(REMOTE.into(), format!("etcd API {}", status.version));
        let guest = Guest::enter(self.common, store).await?;
        self.progress(&format!("writing keys under {}", guest.prefix));
        let (common, each) = (self.common.clone(), self.options.each);
        let target =
            Target { common, store: store.clone(), each, guest: Some(&guest), generator: None };
        let mut peak = None;
        let measured = crate::interrupt::or_signal(async {
            let turn = async |_: &Self, _| target.measure(None, &mut peak).await;
            self.in_turns("store at --endpoints", self.options.rounds, None, turn).await;
            Ok(())
        });
        let measured = measured.await;
        guest.leave(self.common, store, measured).await
    }
}

impl Target<'_> {
    async fn measure(
        &self,
        peer: Option<&'static str>,
        peak: &mut Peak,
    ) -> anyhow::Result<Vec<Sample>> {
        let mut samples = Vec::new();
        let is_local = !self.common.server_pid.is_empty();
        let memory = |name: &str| {
            let kib = self.common.server_pid.iter().map(|pid| status_kib(*pid, "VmRSS:")).max()?;
            Some(Sample::cost(format!("memory of a member {name}, MiB"), kib as f64 / 1_024.0))
        };
        samples.extend(memory("before"));
        let (one, many) = (self.puts(1, 1).await?, self.puts(1_000, 100).await?);
        if self.generator.is_some() {
            // Only then have both programs got the same number of keys.
            samples.extend(memory("after the puts"));
        }
        let (peak, whose) = *peak.get_or_insert((many.per_second, peer));
        let whose = whose.map_or_else(|| "its".to_owned(), |it| format!("{it}'s"));
        for (load, what, each, throughput) in [
            ("1 client", "puts", "a put", one),
            ("1,000 clients", "puts", "a put", many),
            ("1,000 watchers", "events", "an event", self.events().await?),
        ] {
            let Throughput { per_second, cpu_us, is_generator_bound } = throughput;
            let name = format!("{load}: {what} a second");
            let title = format!("store of {}: {what}, {load}", self.common.endpoints.len());
            samples
                .push(Sample::rate(name, per_second, is_generator_bound).of(&title, Metric::Rate));
            let cpu = Sample::cost(format!("{load}: CPU {each}, µs"), cpu_us);
            samples.extend(is_local.then(|| cpu.of(&title, Metric::Cpu)));
        }
        for share in SHARES {
            let rate = (peak * f64::from(share) / 100.0).max(1.0).round();
            let line =
                format!("watch-latency --watchers=1 --clients=1000 --conns=100 --rate={rate}");
            let report = self.load(&line).await?;
            let events = report.extra.as_ref().context("no events were counted")?.latency;
            for (what, latency) in
                [("of a put", report.latency), ("from a put to its event", events)]
            {
                let title = format!("p99 {what}, ms");
                let name = format!("at {share} % of {whose} peak: {title}");
                let mut sample = Sample::cost(name, latency.p99 as f64 / 1e3);
                sample.meaning.point = Some((title, rate));
                sample.is_generator_bound = report.is_generator_bound();
                samples.push(sample);
            }
        }
        Ok(samples)
    }

    async fn puts(&self, clients: usize, conns: usize) -> anyhow::Result<Throughput> {
        let flags = format!("--clients={clients} --conns={conns}");
        if let Some(generator) = self.generator {
            let total = self.scaled(if clients == 1 { 1_000.0 } else { 25_000.0 });
            let line = format!(
                "{flags} put --total={total} --key-size=8 --val-size={} --key-space-size=2000000000",
                self.common.val_size
            );
            return self.generate(generator, &line, total).await;
        }
        let report = self.load(&format!("put {flags}")).await?;
        let deferred_us = settle(&self.common.server_pid).await * 1e6 / report.operations as f64;
        let (per_second, cpu_us) = (report.per_second, report.server_cpu_us + deferred_us);
        Ok(Throughput { per_second, cpu_us, is_generator_bound: report.is_generator_bound() })
    }

    async fn events(&self) -> anyhow::Result<Throughput> {
        if let Some(generator) = self.generator {
            let total = self.scaled(300.0);
            let line = format!(
                "--conns=100 --clients=100 watch --streams=100 --watch-per-stream=10 --put-total={total}"
            );
            return self.generate(generator, &line, total * 1_000.0).await;
        }
        let report = self.load("watch-fanout --watchers=1000 --per-stream=10 --clients=1").await?;
        let events = report.extra.as_ref().context("no events were counted")?;
        Ok(Throughput {
            per_second: events.per_second,
            cpu_us: report.usage.server_cpu_s * 1e6 / events.count as f64,
            is_generator_bound: report.is_generator_bound(),
        })
    }

    /// A number of operations for each second of a load.
    fn scaled(&self, per_second: f64) -> f64 {
        (per_second * self.each.as_secs_f64()).ceil()
    }

    /// One load of this program's own generator. It is repeated for longer if nothing finished in time.
    async fn load(&self, line: &str) -> anyhow::Result<Report> {
        let Bench { common: parsed, workload } = Bench::parse(line.split(' '))?;
        let common = Common {
            clients: parsed.clients,
            conns: parsed.conns,
            rate: parsed.rate,
            key_size: parsed.key_size,
            keys: if self.guest.is_some() { parsed.keys } else { 100_000_000 },
            warm_up: self.each / 4,
            maintenance: false,
            quiet: true,
            ..self.common.clone()
        };
        let mut bench = Bench { common, workload };
        for factor in [1, 2, 4] {
            bench.common.duration = self.each * factor;
            let report = load::measure_as(&bench, &self.store, self.guest).await?;
            if let Some(first) = &report.first_error {
                anyhow::bail!("{} errors in `{line}`, the first: {first}", report.errors);
            }
            // At a fixed rate, late events count for the latency.
            let has_events =
                |it: &Extra| it.count > 0 || parsed.rate.is_some() && it.latency.max > 0;
            if report.operations > 0 && report.extra.as_ref().is_none_or(has_events) {
                return Ok(report);
            }
        }
        anyhow::bail!("nothing of `{line}` finished within {:?}", bench.common.duration)
    }

    /// One load of etcd's generator, which makes `operations`.
    async fn generate(
        &self,
        program: &Path,
        line: &str,
        operations: f64,
    ) -> anyhow::Result<Throughput> {
        let used = || (total_cpu_s(&self.common.server_pid), ended_children_cpu_s());
        let (before, began) = (used(), clock::now());
        let output = tokio::process::Command::new(program)
            .arg(format!("--endpoints={}", self.common.endpoints.join(",")))
            .args(line.split(' '))
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output();
        let output = tokio::time::timeout(self.each * GENERATOR_LENGTHS_MAX, output).await;
        let output = output.context("etcd's benchmark does not end")??;
        let (after, seconds) = (used(), began.elapsed().as_secs_f64());
        let deferred = settle(&self.common.server_pid).await;
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let per_second = last_rate(&String::from_utf8_lossy(&output.stdout));
        Ok(Throughput {
            per_second: per_second
                .with_context(|| format!("etcd's benchmark ({})", output.status))?,
            cpu_us: (after.0 - before.0 + deferred) * 1e6 / operations,
            // It runs on all cores, and then has left the servers less than it took.
            is_generator_bound: after.1 - before.1 >= seconds * cores as f64 / 2.0,
        })
    }
}

/// The rate of the last phase in a report of etcd's `benchmark`.
fn last_rate(report: &str) -> anyhow::Result<f64> {
    if let Some((_, errors)) = report.split_once("Error distribution:") {
        anyhow::bail!("errors: {}", errors.trim().lines().next().unwrap_or_default());
    }
    let rate = report.rsplit_once("Requests/sec:").and_then(|it| it.1.split_whitespace().next());
    rate.and_then(|it| it.parse().ok()).context("no rate in its report")
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_report_of_etcds_generator_with_errors_has_no_rate() {
        let report = "Summary:\n  Requests/sec:\t10.5\n\nSummary:\n  Requests/sec:\t99.25\n";
        assert_eq!(super::last_rate(report).unwrap().to_string(), "99.25");
        let failed =
            format!("{report}\nError distribution:\n  [3]\tetcdserver: too many requests\n");
        assert!(super::last_rate(&failed).unwrap_err().to_string().contains("too many requests"));
        assert!(super::last_rate("").is_err());
    }
}
