//! A store of one member, and loads on it, for the sections that measure what runs beside one.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::TryStreamExt as _;
use rand::{Rng as _, SeedableRng as _};

use super::Run;
use crate::load::probe::Probe;
use crate::load::{self, Bench, Common, Report};
use crate::servers::{Cluster, Program, Settings};

pub(super) const MANY_PUTS: &str = "put --clients=1000 --conns=100";
const WRITES_IN_FLIGHT_MAX: usize = 64;
/// For one turn.
const TIMEOUT: Duration = Duration::from_secs(900);

impl Run<'_> {
    pub(super) fn scaled(&self, size: usize) -> usize {
        size * self.options.load_size as usize / 100
    }

    pub(super) async fn single(&self, program: &Program) -> anyhow::Result<Cluster> {
        Cluster::start(program, self.data.path(), Settings::of(1)).await
    }

    pub(super) async fn offer(&self, store: &Cluster, line: &str) -> anyhow::Result<Report> {
        let (Bench { common, workload }, duration) =
            (Bench::parse(line.split(' '))?, self.options.each);
        let (endpoints, server_pid) = (store.endpoints(), store.pids());
        let common = Common {
            endpoints,
            server_pid,
            duration,
            warm_up: duration / 4,
            quiet: true,
            ..common
        };
        let report =
            load::measure_as(&Bench { common, workload }, &Default::default(), None).await?;
        ensure!(
            report.errors == 0 && report.operations > 0,
            "`{line}` has failed: {:?}",
            report.first_error
        );
        Ok(report)
    }
}

pub(super) async fn in_time<T>(turn: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::time::timeout(TIMEOUT, turn).await.with_context(|| format!("not done in {TIMEOUT:?}"))?
}

/// Puts so many keys, with values that do not compress.
pub(super) async fn fill(store: &Probe, keys: usize, value_bytes: usize) -> anyhow::Result<()> {
    let put = |number: usize| {
        let mut value = vec![0; value_bytes];
        rand::rngs::SmallRng::seed_from_u64(number as u64).fill_bytes(&mut value);
        store.write(0, format!("fill/{number}"), value)
    };
    futures::stream::iter((0..keys).map(Ok))
        .try_for_each_concurrent(WRITES_IN_FLIGHT_MAX, put)
        .await
}
