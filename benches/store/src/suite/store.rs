//! The store's section: throughput of puts, gets and watches, then latency against offered load.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use kijabi_common::clock;
use kijabi_store_client::StoreFlags;

use super::Run;
use super::results::{BESIDE, Metric, REMOTE, Sample, Side};
use crate::child::isolated;
use crate::load::guest::Guest;
use crate::load::probe::Probe;
use crate::load::report::Extra;
use crate::load::usage::{ended_children_cpu_s, local_pids, settle, status_kib, total_cpu_s};
use crate::load::{self, Bench, Common, Report, Workload};
use crate::servers::{Cluster, Program, Settings};

/// The offered loads, in per cent of the peak.
const SHARES: [u32; 4] = [25, 50, 75, 100];
const SHARE_OF_GETS: u32 = 50;
/// Linearizable gets of the keys that an earlier load has written.
const MANY_GETS: &str = "range --filled --clients=1000 --conns=100";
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

/// The peaks that the offered loads are fractions of. The first turn sets them for all others.
#[derive(Clone, Copy)]
struct Peaks {
    puts: f64,
    gets: f64,
    /// The peer, if that reached them.
    whose: Option<&'static str>,
}

/// Whether the shared flag of this name has an effect on this section.
pub(super) fn uses_flag(flag: &str, is_remote: bool) -> bool {
    match flag {
        "json" | "quiet" | "val-size" | "threads" | "seed" => true,
        "endpoints" | "cacert" | "cert" | "key" | "server-pid" => is_remote,
        "user" | "password" | "password-file" | "insecure-skip-tls-verify" => is_remote,
        "dial-timeout" | "command-timeout" => is_remote,
        _ => false,
    }
}

impl Run<'_> {
    pub(super) async fn store(&mut self, etcd: Option<Program>) {
        self.store_under(None, etcd.as_ref()).await;
        if let Some(generator) = self.given("benchmark") {
            self.store_under(Some(&generator), etcd.as_ref()).await;
        }
    }

    async fn store_under(&mut self, generator: Option<&Path>, etcd: Option<&Program>) {
        let under = if generator.is_some() { ", under etcd's benchmark" } else { "" };
        for &members in &self.options.members {
            if self.needs_peer && self.has_failed {
                return;
            }
            let section = format!("store of {members}{under}");
            let peer = etcd.is_some().then_some(("etcd", self.options.rounds));
            let mut peaks = None;
            self.in_turns(&section, self.options.rounds, peer, async |run, side| {
                let program = run.store_of(side, etcd);
                let cluster =
                    Cluster::start(&program, run.data.path(), Settings::of(members.into())).await?;
                let mut common = cluster.access(run.common);
                // A single client then meets the same role in both stores.
                common.endpoints.rotate_left(cluster.leader().await?);
                let (each, store) = (run.options.each, StoreFlags::default());
                Target { common, store, each, guest: None, generator }
                    .measure((side == Side::Peer).then(|| run.peer_of_store()), &mut peaks)
                    .await
            })
            .await;
        }
    }

    /// Measures the store of `--endpoints`, in turns with the one at `beside` if there is one. Deletes
    /// the run's keys however that ends.
    pub(super) async fn remote_stores(
        &mut self,
        store: &StoreFlags,
        beside: &[String],
    ) -> anyhow::Result<()> {
        let mut stores = vec![(REMOTE, self.common.clone())];
        if !beside.is_empty() {
            let (endpoints, server_pid) = (beside.to_vec(), Vec::new());
            stores.push((BESIDE, Common { endpoints, server_pid, ..self.common.clone() }));
        }
        let mut guests = Vec::new();
        for (name, common) in &mut stores {
            if common.server_pid.is_empty() {
                common.server_pid = local_pids(&common.endpoints);
            }
            let version = api_version(common, store).await?;
            self.results.versions.insert((*name).into(), format!("etcd API {version}"));
            let guest = Guest::enter(common, store).await?;
            self.progress(&format!("writing keys under {}", guest.prefix));
            guests.push(guest);
        }
        let (rounds, each, mut peaks) = (self.options.rounds, self.options.each, None);
        let turn = async |_: &Self, side: Side| {
            let at = usize::from(side == Side::Peer);
            let (common, guest) = (stores[at].1.clone(), Some(&guests[at]));
            Target { common, store: store.clone(), each, guest, generator: None }
                .measure((side == Side::Peer).then_some(BESIDE), &mut peaks)
                .await
        };
        let peer = (!beside.is_empty()).then_some((BESIDE, rounds));
        let measuring = crate::interrupt::or_signal(async {
            self.in_turns("store at --endpoints", rounds, peer, turn).await;
            Ok(())
        });
        let measured = measuring.await;
        for (guest, (_, common)) in guests.into_iter().zip(&stores) {
            if let Err(error) = guest.leave(common, store, Ok(())).await {
                self.problem(format!("{error:#}"));
                self.has_failed = true;
            }
        }
        measured
    }
}

/// The version of the store's API. Fails unless every endpoint answers.
async fn api_version(common: &Common, store: &StoreFlags) -> anyhow::Result<String> {
    let (probe, mut version) = (Probe::of(common, store).await?, String::new());
    for (member, endpoint) in common.endpoints.iter().enumerate().rev() {
        let status = tokio::time::timeout(CALL_MAX, probe.status(member)).await;
        let status = status.unwrap_or_else(|late| Err(late.into()));
        version = status.with_context(|| format!("cannot reach {endpoint}"))?.version;
    }
    Ok(version)
}

impl Target<'_> {
    async fn measure(
        &self,
        peer: Option<&'static str>,
        peaks: &mut Option<Peaks>,
    ) -> anyhow::Result<Vec<Sample>> {
        let mut samples = Vec::new();
        let memory = |name: &str| {
            let kib =
                self.common.server_pid.iter().map(|pid| status_kib(*pid, |it| it.vmrss)).max();
            let mib = kib.filter(|kib| *kib > 0)? as f64 / 1_024.0;
            Some(Sample::cost(format!("memory of a member {name}, MiB"), mib))
        };
        samples.extend(memory("before"));
        let (one, many) = (self.puts(1, 1).await?, self.puts(1_000, 100).await?);
        let puts = many.per_second;
        let mut loads =
            vec![("1 client", "puts", "a put", one), ("1,000 clients", "puts", "a put", many)];
        if self.generator.is_some() {
            // Only then have both programs got the same number of keys.
            samples.extend(memory("after the puts"));
        }
        let (one, many) = self.gets().await?;
        let reached = Peaks { puts, gets: many.per_second, whose: peer };
        loads.push(("1 client", "gets", "a get", one));
        loads.push(("1,000 clients", "gets", "a get", many));
        loads.push(("1,000 watchers", "events", "an event", self.events().await?));
        for (load, what, each, throughput) in loads {
            let Throughput { per_second, cpu_us, is_generator_bound } = throughput;
            let name = format!("{load}: {what} a second");
            let client = if self.generator.is_some() { ", clientv3" } else { "" };
            let title = format!("store of {}: {what}, {load}{client}", self.common.endpoints.len());
            samples
                .push(Sample::rate(name, per_second, is_generator_bound).of(&title, Metric::Rate));
            if !self.common.server_pid.is_empty() && cpu_us > 0.0 {
                let cpu = Sample::cost(format!("{load}: CPU {each}, µs"), cpu_us);
                samples.push(cpu.of(&title, Metric::Cpu));
            }
        }
        samples.extend(self.latencies(*peaks.get_or_insert(reached)).await?);
        Ok(samples)
    }

    async fn latencies(&self, peaks: Peaks) -> anyhow::Result<Vec<Sample>> {
        let mut samples = Vec::new();
        let whose = peaks.whose.map_or_else(|| "its".to_owned(), |it| format!("{it}'s"));
        let rate_at = |share: u32, peak: f64| (peak * f64::from(share) / 100.0).max(1.0).round();
        let sample = |share: u32, title: &str, p99_us: u64, report: &Report| {
            let name = format!("at {share} % of {whose} peak: {title}");
            let is_generator_bound = report.is_generator_bound();
            Sample { is_generator_bound, ..Sample::cost(name, p99_us as f64 / 1e3) }
        };
        if self.generator.is_none() {
            let rate = rate_at(SHARE_OF_GETS, peaks.gets);
            let report = self.load(&format!("{MANY_GETS} --rate={rate}")).await?;
            let mut gets = sample(SHARE_OF_GETS, "p99 of a get, ms", report.latency.p99, &report);
            gets.meaning.offered_gets = Some(rate);
            samples.push(gets);
        }
        for share in SHARES {
            let rate = rate_at(share, peaks.puts);
            let line =
                format!("watch-latency --watchers=1 --clients=1000 --conns=100 --rate={rate}");
            let report = self.load(&line).await?;
            let events = report.extra.as_ref().context("no events were counted")?.latency;
            for (what, latency) in
                [("of a put", report.latency), ("from a put to its event", events)]
            {
                let title = format!("p99 {what}, ms");
                let mut point = sample(share, &title, latency.p99, &report);
                point.meaning.point = Some((title, rate));
                samples.push(point);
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
        self.throughput(&format!("put {flags}")).await
    }

    /// Linearizable gets of one client, and of a thousand.
    async fn gets(&self) -> anyhow::Result<(Throughput, Throughput)> {
        let Some(generator) = self.generator else {
            let one = self.throughput("range --clients=1 --conns=1").await?;
            return Ok((one, self.throughput(MANY_GETS).await?));
        };
        // Its gets are all of one key.
        let probe = Probe::of(&self.common, &self.store).await?;
        probe.write(0, "read-key".into(), vec![b'v'; self.common.val_size]).await?;
        let gets = async |flags: &str, per_second: f64| {
            let total = self.scaled(per_second);
            self.generate(generator, &format!("{flags} range read-key --total={total}"), total)
                .await
        };
        let one = gets("--clients=1 --conns=1", 4_000.0).await?;
        Ok((one, gets("--clients=1000 --conns=100", 50_000.0).await?))
    }

    async fn throughput(&self, line: &str) -> anyhow::Result<Throughput> {
        let report = self.load(line).await?;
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
        let has_few_keys = self.guest.is_some() || matches!(workload, Workload::Range(_));
        let common = Common {
            clients: parsed.clients,
            conns: parsed.conns,
            rate: parsed.rate,
            key_size: parsed.key_size,
            keys: if has_few_keys { parsed.keys } else { 100_000_000 },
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
        let output = tokio::process::Command::from(isolated(program))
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
