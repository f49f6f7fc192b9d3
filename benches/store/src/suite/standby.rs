//! The section `standby`: how a standby of one etcd keeps up, what it costs that etcd, and the pause
//! of a move.

use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use kijabi_common::clock;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Command;

use super::Run;
use super::results::{Sample, Side};
use super::single::{MANY_PUTS, fill, in_time};
use crate::child::isolated;
use crate::load::latency::Latencies;
use crate::load::probe::Probe;
use crate::load::usage::status_kib;
use crate::servers::{Cluster, Program, Settings};

/// The revisions to catch up, and the larger store, at full size.
const BACKLOG: usize = 20_000;
const LARGE_MB: usize = 1_000;
const SMALL_MB: usize = 10;
const SMALL_VALUE_BYTES: usize = 256;
const VALUE_BYTES: usize = 100_000;
const POLL_INTERVAL: Duration = Duration::from_millis(2);

impl Run<'_> {
    pub(super) async fn standby(&mut self) {
        let Some(etcd) = self.peer("etcd").await.map(Program::etcd) else {
            return self
                .problem("the section standby needs etcd, and cannot use --previous".into());
        };
        let (etcd, etcdctl, rounds) = (&etcd, self.peer("etcdctl").await, self.options.rounds);
        let mirror = etcdctl.as_ref().map(|_| ("make-mirror", rounds));
        self.in_turns("standby: catching up", rounds, mirror, async |run, side| {
            in_time(run.catch_up(etcd, etcdctl.as_deref().filter(|_| side == Side::Peer))).await
        })
        .await;
        let (section, mut rate) = ("standby: at half of etcd's peak of puts", None);
        self.in_turns(section, rounds, Some(("one watcher", rounds)), async |run, side| {
            in_time(run.follow(etcd, side, &mut rate)).await
        })
        .await;
        for megabytes in [SMALL_MB, self.scaled(LARGE_MB).max(2 * SMALL_MB)] {
            let section = format!("standby: a store of {megabytes} MB");
            self.in_turns(
                &section,
                rounds,
                Some(("an ordinary member", rounds)),
                async |run, side| in_time(run.seed_and_move(etcd, side, megabytes)).await,
            )
            .await;
        }
    }

    /// Returns once it has a copy.
    async fn standby_of(&self, source: &Cluster) -> anyhow::Result<Cluster> {
        let flag = format!("--standby-of={}", source.endpoints().join(","));
        let settings = Settings { flags: &[&flag], is_standby: true, ..Settings::of(1) };
        Cluster::start(&Program::kijabi(self.program.clone()), self.data.path(), settings).await
    }

    /// Suspends the follower while the source is written, and measures it when it goes on.
    async fn catch_up(
        &self,
        etcd: &Program,
        etcdctl: Option<&Path>,
    ) -> anyhow::Result<Vec<Sample>> {
        let source = self.single(etcd).await?;
        let (copy, mirror) = match etcdctl {
            None => (self.standby_of(&source).await?, None),
            Some(etcdctl) => {
                let (copy, mut mirror) =
                    (self.single(etcd).await?, Command::from(isolated(etcdctl)));
                mirror
                    .args(["make-mirror", "--endpoints"])
                    .args(source.endpoints())
                    .args(copy.endpoints());
                (copy, Some(mirror.stdout(Stdio::null()).kill_on_drop(true).spawn()?))
            }
        };
        let pid = mirror.as_ref().map_or(copy.pids().first().copied(), |it| it.id());
        let pid =
            pid.and_then(|it| Pid::from_raw(it.cast_signed())).context("the follower has ended")?;
        let (from, to, revisions) =
            (Probe::new(source.endpoints())?, Probe::new(copy.endpoints())?, self.scaled(BACKLOG));
        lag(&from, &to, 0).await?;
        kill_process(pid, Signal::STOP)?;
        fill(&from, revisions, SMALL_VALUE_BYTES).await?;
        kill_process(pid, Signal::CONT)?;
        let per_second = revisions as f64 / lag(&from, &to, 1).await?.as_secs_f64();
        Ok(vec![Sample::rate("revisions a second", per_second, false)])
    }

    /// The first turn finds the `rate` for all.
    async fn follow(
        &self,
        etcd: &Program,
        side: Side,
        rate: &mut Option<f64>,
    ) -> anyhow::Result<Vec<Sample>> {
        let rate = match *rate {
            Some(rate) => rate,
            None => *rate.insert(
                (self.offer(&self.single(etcd).await?, MANY_PUTS).await?.per_second / 2.0).ceil(),
            ),
        };
        let source = self.single(etcd).await?;
        let (report, p99_us) = if side == Side::Peer {
            let line =
                format!("watch-latency --watchers=1 --clients=1000 --conns=100 --rate={rate}");
            let report = self.offer(&source, &line).await?;
            let p99_us = report.extra.as_ref().context("no events were counted")?.latency.p99;
            (report, p99_us)
        } else {
            let (copy, line) =
                (self.standby_of(&source).await?, format!("{MANY_PUTS} --rate={rate}"));
            // Apart, because the samples of the lag cost the source time too.
            let report = self.offer(&source, &line).await?;
            let (from, to) = (Probe::new(source.endpoints())?, Probe::new(copy.endpoints())?);
            let lags = sample_during(self.offer(&source, &line), |it| lag(&from, &to, it)).await?;
            (report, lags.percentiles().p99)
        };
        Ok(vec![
            Sample::cost("p99 of the lag, ms", p99_us as f64 / 1e3),
            Sample::cost("the source's CPU for a put, µs", report.server_cpu_us),
        ])
    }

    async fn seed_and_move(
        &self,
        etcd: &Program,
        side: Side,
        megabytes: usize,
    ) -> anyhow::Result<Vec<Sample>> {
        let kijabi = Program::kijabi(self.program.clone());
        let source = self.single(if side == Side::Peer { &kijabi } else { etcd }).await?;
        let from = Probe::new(source.endpoints())?;
        fill(&from, megabytes * 1_000_000 / VALUE_BYTES, VALUE_BYTES).await?;
        let memory = |store: &Cluster| {
            let kib =
                store.pids().iter().map(|pid| status_kib(*pid, |it| it.vmhwm)).max().unwrap_or(0);
            Sample::cost("peak memory while it gets the data, MiB", kib as f64 / 1_024.0)
        };
        if side == Side::Peer {
            return Ok(vec![memory(&source)]);
        }
        let copy = self.standby_of(&source).await?;
        let (memory, to) = (memory(&copy), Probe::new(copy.endpoints())?);
        let standby = |verb: &str| {
            let mut command = Command::from(isolated(&self.program));
            command
                .args(["standby", verb, "--endpoints"])
                .args(copy.endpoints())
                .kill_on_drop(true);
            command
        };
        while !standby("status").output().await?.status.success() {
            tokio::time::sleep(100 * POLL_INTERVAL).await;
        }
        let mut promote = standby("promote");
        promote.arg(format!(
            "--stop-command=kill -s KILL {}",
            source.pids().first().context("etcd has ended")?
        ));
        let promoting = async {
            let output = promote.output().await?;
            ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
            Ok(())
        };
        let ((), pause) = tokio::try_join!(promoting, async { Ok(pause(&from, &to).await) })?;
        Ok(vec![
            memory,
            Sample::cost("pause of writes in a planned move, ms", pause.as_secs_f64() * 1e3),
        ])
    }
}

/// Takes one numbered sample after another while `load` runs. The last one is awaited, because it may be
/// the longest, or the only one.
async fn sample_during<T, F: Future<Output = anyhow::Result<Duration>>>(
    load: impl Future<Output = anyhow::Result<T>>,
    sample: impl Fn(u64) -> F,
) -> anyhow::Result<Latencies> {
    let (samples, has_ended) = (Latencies::new(), AtomicBool::new(false));
    let sampling = async {
        for number in 0.. {
            samples.record(0, sample(number).await?);
            if has_ended.load(Ordering::Relaxed) {
                break;
            }
        }
        Ok(())
    };
    let loading = async { load.await.map(|_| has_ended.store(true, Ordering::Relaxed)) };
    tokio::try_join!(sampling, loading)?;
    Ok(samples)
}

/// The time from a write's acknowledgement until the copy serves it.
async fn lag(source: &Probe, copy: &Probe, number: u64) -> anyhow::Result<Duration> {
    let value = number.to_be_bytes();
    source.write(0, "mark".into(), value.into()).await?;
    let written = clock::now();
    while copy.read_locally(0, "mark").await?.is_none_or(|it| it != value[..]) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(written.elapsed())
}

/// The time from the source's last acknowledgement to its successor's first.
async fn pause(source: &Probe, successor: &Probe) -> Duration {
    let mut last = clock::now();
    while source.put(0).await.is_ok() {
        last = clock::now();
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    while successor.put(0).await.is_err() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    last.elapsed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_sample_that_outlasts_the_load_counts() {
        let taking = async |seconds| {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            Ok(Duration::from_secs(seconds))
        };
        for seconds in [[5, 9], [1, 5]] {
            let samples = sample_during(taking(2), |it| taking(seconds[usize::from(it > 0)])).await;
            assert_eq!(samples.unwrap().percentiles().max / 1_000_000, 5, "{seconds:?}");
        }
    }
}
