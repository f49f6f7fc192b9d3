//! Compares the ingress with nginx, and the DNS server with CoreDNS. Each runs in its own process,
//! under a closed loop of clients on one thread.

mod dns;
mod http;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use futures::future::{LocalBoxFuture, try_join_all};
use kijabi_common::{clock, tasks};
use kijabi_store_bench::load::latency::{Latencies, Percentiles};
use kijabi_store_bench::load::report::GENERATOR_BUSY;
use kijabi_store_bench::load::usage::{cpu_s, group_cpu_s};

use super::roles::Roles;
use super::{POLL, connect};

const CLIENTS: usize = 64;
/// How long a server may take to start, and then to answer.
const START_MAX: Duration = Duration::from_secs(60);
const ANSWER_MAX: Duration = Duration::from_secs(10);

/// A control plane whose objects the servers follow.
pub(crate) struct Edge {
    roles: Roles,
    kubeconfig: PathBuf,
    client: kube::Client,
}

pub(crate) struct Rate {
    pub(crate) per_second: f64,
    pub(crate) cpu_us: f64,
    pub(crate) latency: Percentiles,
    pub(crate) is_generator_bound: bool,
}

/// A client's socket.
trait Asker: Sized {
    async fn connect(server: SocketAddr, number: usize) -> anyhow::Result<Self>;

    /// One request, and a check of its answer.
    async fn ask(&mut self) -> anyhow::Result<()>;
}

/// Creates a task that runs on the clients' thread during the load.
type Companion = Box<dyn FnOnce() -> LocalBoxFuture<'static, anyhow::Error> + Send>;

impl Edge {
    /// Starts it with its data in `data`, a new directory.
    pub(crate) async fn start(program: &Path, data: PathBuf) -> anyhow::Result<Self> {
        let _ = kijabi_net::tls::provider().install_default();
        let roles = Roles::new(Some(program), Some(data), &[])?;
        let kubeconfig = tokio::select! {
            started = tokio::time::timeout(START_MAX, roles.start_together()) => started??,
            error = roles.first_exit() => return Err(error),
        };
        let client = connect(&kubeconfig).await?;
        let edge = Self { roles, kubeconfig, client };
        dns::create_services(&edge.client).await?;
        Ok(edge)
    }

    /// Loads the server that has been started as `role`, and stops it.
    async fn measure<A: Asker + 'static>(
        &self,
        role: &str,
        port: impl Future<Output = u16>,
        length: Duration,
        companion: Companion,
    ) -> anyhow::Result<Rate> {
        let measuring = async {
            let group = self.roles.group(role).context("it has not been started")?;
            let port = tokio::time::timeout(START_MAX, port).await.context("it does not start")?;
            let server = SocketAddr::new(IpAddr::from([127, 0, 0, 1]), port);
            // Dropped with this future, which ends the thread.
            let (_wanted, unwanted) = tokio::sync::oneshot::channel::<()>();
            let thread = tasks::blocking(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                runtime.block_on(async {
                    tokio::select! {
                        rate = drive::<A>(server, group, length) => rate,
                        error = companion() => Err(error),
                        _ = unwanted => anyhow::bail!("cancelled"),
                    }
                })
            });
            thread.await?
        };
        let rate = tokio::select! {
            rate = measuring => rate,
            error = self.roles.first_exit() => Err(error),
        };
        self.roles.stop(role);
        rate
    }
}

async fn drive<A: Asker>(server: SocketAddr, group: u32, length: Duration) -> anyhow::Result<Rate> {
    let started = clock::now();
    loop {
        let first = async { A::connect(server, 0).await?.ask().await };
        match tokio::time::timeout(POLL * 10, first).await.unwrap_or_else(|late| Err(late.into())) {
            Ok(()) => break,
            Err(error) if started.elapsed() > START_MAX => return Err(error),
            Err(_) => tokio::time::sleep(POLL).await,
        }
    }
    let mut clients = try_join_all((0..CLIENTS).map(|number| A::connect(server, number))).await?;
    closed_loop(&mut clients, length / 4).await?;
    let used = || (group_cpu_s(group), cpu_s(std::process::id()));
    let (before, began) = (used(), clock::now());
    let (count, latency) = closed_loop(&mut clients, length).await?;
    let (seconds, after) = (began.elapsed().as_secs_f64(), used());
    Ok(Rate {
        per_second: count / seconds,
        cpu_us: (after.0 - before.0) * 1e6 / count,
        latency,
        is_generator_bound: (after.1 - before.1) / seconds >= GENERATOR_BUSY,
    })
}

/// Returns the number of answers and their latencies.
async fn closed_loop(
    clients: &mut [impl Asker],
    length: Duration,
) -> anyhow::Result<(f64, Percentiles)> {
    let (latencies, until) = (Latencies::new(), clock::now() + length);
    let asking = clients.iter_mut().map(async |client| {
        let (mut count, mut began) = (0.0, clock::now());
        loop {
            client.ask().await?;
            let now = clock::now();
            latencies.record(0, now - began);
            (count, began) = (count + 1.0, now);
            if now >= until {
                return anyhow::Ok(count);
            }
        }
    });
    let counts = tokio::time::timeout(length + ANSWER_MAX, try_join_all(asking)).await;
    Ok((counts.context("a request got no answer")??.iter().sum(), latencies.percentiles()))
}
