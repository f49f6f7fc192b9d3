//! The store that a scenario runs on, and the loops that measure it.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use futures::TryStreamExt as _;
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use kijabi_common::clock::{self, Instant};
use kijabi_common::tasks::{self, Shutdown};
use kijabi_proto::etcdserverpb as pb;
use kijabi_store_client::StoreFlags;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;

use super::channel::Channel;
use crate::load::Common;
use crate::load::dial::Dialer;
use crate::load::latency::Latencies;
use crate::load::report::GENERATOR_BUSY;
use crate::load::usage::{cpu_s, settle, status_kib, total_cpu_s};
use crate::load::wire::Method;

/// The time for preparing a scenario and for its last responses.
const GRACE: Duration = Duration::from_secs(120);

/// What the clients of a kube-apiserver do with ConfigMaps.
#[derive(Clone, Copy)]
pub enum Verb {
    /// Creates an object and deletes it.
    CreateAndDelete,
    /// Changes an object.
    Update,
    /// Reads an object.
    Get,
}

/// A running kube-apiserver, and the load for it. This crate has no Kubernetes client.
#[derive(Clone)]
pub struct ApiServer {
    /// Its administrator's kubeconfig.
    pub kubeconfig: PathBuf,
    /// Measures one verb with that kubeconfig.
    pub load: for<'a> fn(&'a Target, &'a Path, Verb) -> LocalBoxFuture<'a, Measured>,
}

pub(super) async fn config_maps(target: &Target, verb: Verb) -> Measured {
    let server = target.api_server.as_ref().context("no API server")?;
    (server.load)(target, &server.kubeconfig, verb).await
}

/// A running store that belongs to the benchmark.
#[derive(Clone)]
pub struct Target {
    /// Its endpoints, processes and CA, the seed, and the duration of a load.
    pub(crate) common: Common,
    /// The share of the nominal numbers of keys, leases, watches and clients.
    pub(crate) percent: u32,
    /// A kube-apiserver on this store.
    pub(crate) api_server: Option<ApiServer>,
    /// etcd's `benchmark`.
    pub(crate) generator: Option<PathBuf>,
    /// The cost of restoring a member, if the store came from a snapshot.
    pub(crate) restore: Option<Measurement>,
    /// Whether a quiet client is running, so that the members do not become idle.
    has_quiet_client: bool,
}

/// A scenario's results. Figures that do not apply to it are absent.
#[derive(Clone, Copy, Debug, Default)]
pub struct Measurement {
    pub(crate) per_second: Option<f64>,
    /// CPU time of all members for one operation, including the work that they deferred.
    pub(crate) cpu_us: Option<f64>,
    /// The same with the CPU time of a real client.
    pub(crate) total_cpu_us: Option<f64>,
    /// The time in which the leader applies an operation, by its own metric.
    pub(crate) apply_us: Option<f64>,
    pub(crate) quiet_p99_ms: Option<f64>,
    pub(crate) lost_leases: Option<usize>,
    /// Of the largest member, at the end.
    pub(crate) anonymous_mib: Option<f64>,
    pub(crate) is_generator_bound: bool,
}

/// A load's figures, or why there are none.
pub type Measured = anyhow::Result<Measurement>;

impl Measurement {
    /// Without the rate and cost of the clients that only disturb the quiet one.
    pub(super) fn latency_only(self) -> Self {
        Self { per_second: None, cpu_us: None, ..self }
    }

    /// Counts each measured step as this many operations.
    pub(super) fn times(self, operations: usize) -> Self {
        let per_second = self.per_second.map(|it| it * operations as f64);
        Self { per_second, cpu_us: self.cpu_us.map(|it| it / operations as f64), ..self }
    }
}

/// Runs `work` for each of `0..count` concurrently, until the first error.
pub(super) async fn concurrently(
    count: usize,
    work: impl AsyncFn(usize) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    (0..count).map(|at| work(at)).collect::<FuturesUnordered<_>>().try_collect().await
}

/// Like `concurrently`, with at most `in_flight` at a time, started in order.
pub(super) async fn pipelined(
    count: usize,
    in_flight: usize,
    work: impl AsyncFn(usize) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    futures::stream::iter((0..count).map(Ok))
        .try_for_each_concurrent(in_flight, |at| work(at))
        .await
}

pub(super) fn scaled(nominal: usize, percent: u32) -> usize {
    (nominal * percent as usize).div_ceil(100)
}

impl Target {
    pub(crate) fn new(common: Common, percent: u32) -> Self {
        Self {
            common,
            percent,
            api_server: None,
            generator: None,
            restore: None,
            has_quiet_client: false,
        }
    }

    pub(super) fn scaled(&self, nominal: usize) -> usize {
        scaled(nominal, self.percent)
    }

    pub(super) fn rng(&self, stream: usize) -> SmallRng {
        SmallRng::seed_from_u64(self.common.seed.wrapping_add((stream as u64) << 20))
    }

    pub(super) fn dialer(&self) -> anyhow::Result<Dialer> {
        Dialer::new(&self.common, &StoreFlags::default())
    }

    pub(super) async fn channel(&self, member: usize) -> anyhow::Result<Channel> {
        Channel::connect(&self.dialer()?, member, None).await
    }

    /// Connections spread over the members.
    pub(super) async fn pool(&self, count: usize) -> anyhow::Result<Pool> {
        Pool::connect(&self.dialer()?, self.leader().await?, count).await
    }

    pub(super) async fn leader(&self) -> anyhow::Result<usize> {
        for member in 0..self.common.endpoints.len() {
            let (channel, request) = (self.channel(member).await?, pb::StatusRequest::default());
            let status: pb::StatusResponse = channel.unary(Method::Status, &request).await?;
            if status.header.is_some_and(|it| it.member_id == status.leader) {
                return Ok(member);
            }
        }
        anyhow::bail!("no member is the leader")
    }

    /// Runs `work` on a thread and runtime of its own, for a bounded time. Dropping the future cancels it.
    pub(super) async fn on_thread<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(&Self) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let (target, (_alive, dropped)) = (self.clone(), tokio::sync::oneshot::channel::<()>());
        let thread = tasks::blocking(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            tokio::task::LocalSet::new().block_on(&runtime, async {
                tokio::select! {
                    result = work(&target) => result,
                    _ = dropped => anyhow::bail!("cancelled"),
                }
            })
        });
        let limit = GRACE + self.common.duration * 4;
        let ended = tokio::time::timeout(limit, thread).await;
        ended
            .with_context(|| format!("not done in {limit:?}"))?
            .context("the load's thread failed")?
    }

    /// Waits for the members' background work, which is not the next load's cost.
    pub(super) async fn settle(&self) {
        settle(&self.common.server_pid).await;
    }

    /// Measures `work`, which returns its number of operations.
    pub(super) async fn measure(
        &self,
        work: impl Future<Output = anyhow::Result<usize>>,
    ) -> Measured {
        let pids = &self.common.server_pid;
        let cpu = || (total_cpu_s(pids), cpu_s(std::process::id()));
        let (before, began) = (cpu(), clock::now());
        let operations = work.await? as f64;
        let (seconds, after) = (began.elapsed().as_secs_f64(), cpu());
        let kib = pids.iter().map(|pid| status_kib(*pid, |it| it.rssanon)).max();
        let deferred = if self.has_quiet_client { 0.0 } else { settle(pids).await };
        Ok(Measurement {
            per_second: Some(operations / seconds),
            cpu_us: Some((after.0 - before.0 + deferred) * 1e6 / operations),
            anonymous_mib: kib.map(|it| it as f64 / 1_024.0),
            is_generator_bound: after.1 - before.1 >= seconds * GENERATOR_BUSY,
            ..Measurement::default()
        })
    }

    /// A warm-up, then the measurement. In both, each client runs `operation` at least once, and
    /// operations in flight at the deadline are awaited and counted.
    pub async fn closed_loop(
        &self,
        clients: usize,
        operation: impl AsyncFn(usize, &mut SmallRng) -> anyhow::Result<()>,
    ) -> Measured {
        let phase = async |length: Duration, first_stream: usize| {
            let (deadline, done) = (clock::now() + length, Cell::new(0));
            let client = async |client| {
                let mut rng = self.rng(first_stream + client);
                loop {
                    operation(client, &mut rng).await?;
                    done.set(done.get() + 1);
                    if clock::now() >= deadline {
                        return Ok(());
                    }
                }
            };
            concurrently(clients, client).await.map(|()| done.get())
        };
        phase(self.common.duration / 8, clients).await?;
        self.measure(phase(self.common.duration, 0)).await
    }

    /// Adds to `noise` the p99 of a client that starts `operation` each `interval`. That has its
    /// own thread, and latency counts from when an operation was due.
    pub(super) async fn quiet_client(
        &self,
        (dialer, member): (Dialer, usize),
        interval: Duration,
        operation: impl AsyncFn(&Channel, usize) -> anyhow::Result<()> + Send + 'static,
        noise: impl AsyncFnOnce(&Self) -> Measured,
    ) -> Measured {
        let stop = Shutdown::new();
        let stopped = stop.clone();
        let quiet = self.on_thread(async move |_| {
            let channel = Channel::connect(&dialer, member, None).await?;
            let (latencies, began) = (Latencies::new(), clock::now());
            let schedule = futures::stream::unfold(0, async |turn: u32| {
                let due = began + interval * turn;
                tokio::time::sleep_until(due).await;
                (turn == 0 || !stopped.is_triggered()).then_some((Ok((turn, due)), turn + 1))
            });
            let timed = async |(turn, due): (u32, Instant)| {
                operation(&channel, turn as usize).await.context("the quiet client")?;
                latencies.record(0, due.elapsed());
                anyhow::Ok(())
            };
            schedule.try_for_each_concurrent(None, timed).await?;
            Ok(latencies.percentiles().p99 as f64 / 1e3)
        });
        let target = Self { has_quiet_client: true, ..self.clone() };
        let noise = async { noise(&target).await.inspect(|_| stop.trigger()) };
        let (p99, measurement) = tokio::try_join!(quiet, noise)?;
        Ok(Measurement { quiet_p99_ms: Some(p99), ..measurement })
    }
}

/// Connections that clients share.
pub(super) struct Pool(Vec<Channel>);

impl Pool {
    /// The first goes to the leader, so that a single client meets the same role in both stores.
    pub(super) async fn connect(
        dialer: &Dialer,
        leader: usize,
        count: usize,
    ) -> anyhow::Result<Self> {
        let channels = (0..count).map(|at| Channel::connect(dialer, leader + at, None));
        futures::future::try_join_all(channels).await.map(Self)
    }

    pub(super) fn of(&self, client: usize) -> &Channel {
        &self.0[client % self.0.len()]
    }
}
