//! Kills the API server, starts it again, and observes how the nodes return.

use std::fmt;
use std::time::Duration;

use kijabi_common::clock;
use kube::Client;
use serde::Serialize;

use super::roles::Roles;
use super::{POLL, observe, report};

const SCRAPE_PERIOD: Duration = Duration::from_secs(1);

/// Times count from the kill.
#[derive(Serialize)]
pub(crate) struct Restart {
    ready_s: f64,
    /// Until 99% of the watches were open again.
    watches_s: f64,
    /// Nodes whose Ready condition changed before each had renewed its Lease after that.
    not_ready: usize,
    relists: Option<u64>,
    slowest_p99_s: Option<[f64; 2]>,
    peak_mib: u64,
}

pub(super) async fn run(client: &Client, roles: &Roles, nodes: usize) -> anyhow::Result<Restart> {
    let open = async || observe::open_watches(client).await.values().sum::<u64>();
    let (watches, before) = (open().await, observe::ready_since(client, nodes).await?);
    let killed = clock::now();
    roles.restart("apiserver")?;
    while observe::get(client, "/readyz").await.is_err() {
        tokio::time::sleep(POLL).await;
    }
    let ready_s = killed.elapsed().as_secs_f64();
    while open().await < watches * 99 / 100 {
        tokio::time::sleep(SCRAPE_PERIOD).await;
    }
    let watches_s = killed.elapsed().as_secs_f64();
    observe::leases_renewed(client, nodes).await?;
    let after = observe::ready_since(client, nodes).await?;
    let server = roles.sample().processes.into_iter().find(|it| it.name == "apiserver");
    Ok(Restart {
        ready_s,
        watches_s,
        not_ready: after.iter().filter(|(node, since)| before.get(*node) != Some(since)).count(),
        relists: report::relists(&observe::requests(client).await),
        slowest_p99_s: observe::slowest_p99(client).await,
        peak_mib: server.map_or(0, |it| it.peak_kib / 1_024),
    })
}

impl fmt::Display for Restart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { ready_s, watches_s, not_ready, peak_mib, .. } = self;
        writeln!(f, "restart: ready after {ready_s:.1} s, watches back after {watches_s:.1} s")?;
        writeln!(f, "nodes that turned NotReady: {not_ready}, API server's peak: {peak_mib} MiB")?;
        let Some((lists, [object, list])) = self.relists.zip(self.slowest_p99_s) else {
            return Ok(());
        };
        writeln!(f, "{lists} lists, p99 at most {object} s for an object, {list} s for a list")
    }
}
