//! Entry points and types that are kept for callers of earlier releases.
//!
//! Their `Workload` also names `compare` and `cluster`, which the load generator's cannot.

use anyhow::Context as _;
use clap::{Args, Subcommand};
use kijabi_store_bench::compare::Compare;
use kijabi_store_bench::load::args::{BehindArgs, KubernetesArgs, MixedArgs, RangeArgs, WatchArgs};
use kijabi_store_bench::load::{self, Common, Report, unused_flags};
use kijabi_store_bench::{interrupt, suite};
use kijabi_store_client::StoreFlags;

use crate::cluster;

/// Make load on an etcd endpoint and measure it.
#[derive(Args, Clone, Debug)]
pub struct Bench {
    #[command(flatten)]
    /// What all loads share.
    pub common: Common,
    /// The load.
    #[command(subcommand)]
    pub workload: Workload,
}

/// The loads.
#[derive(Clone, Debug, Subcommand)]
pub enum Workload {
    /// Put random keys.
    Put,
    /// Read: one key, a page, the list in pages, all of the key space, or only its count.
    Range(RangeArgs),
    /// Compare-and-put as Kubernetes updates an object; each client has keys of its own.
    Txn,
    /// Reads and puts mixed.
    Mixed(MixedArgs),
    /// Put while watchers get each event.
    WatchFanout(WatchArgs),
    /// Measure the delay from a put to its watch event, at a low rate.
    WatchLatency(WatchArgs),
    /// Measure the memory of idle watches.
    WatchIdle(WatchArgs),
    /// Put while watchers catch up with a long history.
    WatchBehind(BehindArgs),
    /// Grant leases.
    LeaseGrant,
    /// Renew leases, one stream a client.
    LeaseKeepAlive,
    /// Imitate API servers: 90 % updates, 9 % reads and 1 % pages of 500, on watched objects of 4 to 20
    /// KB.
    Kubernetes(KubernetesArgs),
    /// Run the loads on an etcd and on our store in turns, and write a report.
    Compare(Box<Compare>),
    /// Roll out a Deployment on hollow nodes and report throughput and the cost of each role.
    Cluster(Box<cluster::Options>),
}

impl Workload {
    /// Its name on the command line.
    pub fn name(&self) -> &'static str {
        match self.single() {
            Some(single) => single.name(),
            None if matches!(self, Self::Compare(_)) => "compare",
            None => "cluster",
        }
    }

    fn single(&self) -> Option<load::Workload> {
        Some(match self.clone() {
            Self::Put => load::Workload::Put,
            Self::Range(args) => load::Workload::Range(args),
            Self::Txn => load::Workload::Txn,
            Self::Mixed(args) => load::Workload::Mixed(args),
            Self::WatchFanout(args) => load::Workload::WatchFanout(args),
            Self::WatchLatency(args) => load::Workload::WatchLatency(args),
            Self::WatchIdle(args) => load::Workload::WatchIdle(args),
            Self::WatchBehind(args) => load::Workload::WatchBehind(args),
            Self::LeaseGrant => load::Workload::LeaseGrant,
            Self::LeaseKeepAlive => load::Workload::LeaseKeepAlive,
            Self::Kubernetes(args) => load::Workload::Kubernetes(args),
            Self::Compare(_) | Self::Cluster(_) => return None,
        })
    }
}

impl Bench {
    fn single(&self) -> anyhow::Result<load::Bench> {
        let workload = self.workload.single().context("this is no single load")?;
        Ok(load::Bench { common: self.common.clone(), workload })
    }
}

/// Runs one load and returns what was measured.
///
/// # Errors
/// If the endpoint cannot be reached, or a request that prepares the load fails.
pub async fn measure(bench: &Bench) -> anyhow::Result<Report> {
    let single = bench.single()?;
    load::measure(&single).await
}

/// Runs one load and prints its report.
#[doc(hidden)]
pub async fn run_load(bench: Bench) -> anyhow::Result<()> {
    match &bench.workload {
        Workload::Compare(args) => {
            unused_flags::warn("compare", |_| false);
            interrupt::or_signal(suite::sweeps::compare(args)).await
        }
        Workload::Cluster(options) => {
            options.warn_of_unused_flags();
            cluster::run(options, &bench.common).await
        }
        _ => load::run_single(&bench.single()?, &StoreFlags::default()).await,
    }
}

/// Runs the whole comparison and writes `report.md` and its charts.
#[doc(hidden)]
pub async fn run_compare(args: Compare) -> anyhow::Result<()> {
    // Callers may spawn this future, but the suite's is not `Send`. Dropping `_alive` cancels it.
    let (_alive, dropped) = tokio::sync::oneshot::channel::<()>();
    let thread = kijabi_common::tasks::blocking(move || {
        tokio::runtime::Handle::current().block_on(async {
            tokio::select! {
                result = suite::sweeps::compare(&args) => result,
                _ = dropped => Ok(()),
            }
        })
    });
    thread.await?
}
