//! Keeps a pod from filling the node's connection tracking table, which would stop all new connections.
//!
//! A pod that holds more than twice as many entries as remain free is refused new connections. One pod
//! can thus use two thirds of an otherwise empty table, and small clients are always served. The agent
//! counts, and only while the table is more than half full: nftables' `ct count` keeps a list per client
//! that it walks as connections are opened.
//!
// Differs from Kubernetes: there a pod can fill the table.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::IpAddr;
use std::time::Duration;

use kijabi_common::clock::{self, Instant};
use kijabi_common::ip::IpNet;
use kijabi_common::tasks;

use super::{conntrack, kernel};
use crate::nft::{TableId, nft};

/// How often the number of entries is read.
const POLL_EVERY: Duration = Duration::from_millis(250);
/// How often a crowded table is counted although it does not grow.
const COUNT_EVERY: Duration = Duration::from_secs(10);
/// A refusal that the agent does not renew ends by itself.
const REFUSAL_SECONDS: u32 = 60;

/// Maintains the set `flooding` of `table` for the clients in `pods`.
pub(super) async fn run(table: TableId, pods: IpNet) {
    let mut refused = Vec::new();
    // The time and the size of the last count.
    let mut counted: Option<(Instant, usize)> = None;
    loop {
        tokio::time::sleep(POLL_EVERY).await;
        let Some((used, max)) = kernel::conntrack_usage() else { continue };
        let mut wanted = Vec::new();
        if used > max / 2 {
            if counted
                .is_some_and(|(at, size)| at.elapsed() < COUNT_EVERY && used < size + max / 32)
            {
                continue;
            }
            counted = Some((clock::now(), used));
            match tasks::blocking(conntrack::count_by_client).await {
                Ok(Ok(clients)) => wanted = over_their_share(&clients, max, pods),
                Ok(Err(error)) => tracing::warn!(%error, "cannot count tracked connections"),
                Err(_) => return,
            }
        }
        if wanted.is_empty() && refused.is_empty() {
            continue;
        }
        let mut commands = format!("flush set {table} flooding\n");
        for pod in &wanted {
            let element = format!("{pod} timeout {REFUSAL_SECONDS}s");
            let _ = writeln!(commands, "add element {table} flooding {{ {element} }}");
            if !refused.contains(pod) {
                tracing::warn!(%pod, used, max, "a pod is filling the conntrack table; refusing its new connections");
            }
        }
        if let Err(error) = nft(&commands).await {
            tracing::warn!(%error, "cannot limit the connections of pods");
        }
        refused = wanted;
    }
}

fn over_their_share(clients: &BTreeMap<IpAddr, usize>, max: usize, pods: IpNet) -> Vec<IpAddr> {
    let free = max.saturating_sub(clients.values().sum());
    let share = (2 * free).max(max / 64);
    let over = clients.iter().filter(|(client, held)| **held > share && pods.contains(*client));
    over.map(|(client, _)| *client).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pods_that_crowd_out_others_are_refused() {
        // Clients 0 to 3 are pods.
        for (held, expected) in [
            (&[650, 10][..], &[][..]),
            (&[670, 10], &[0]),
            (&[410, 410, 10], &[0, 1]),
            (&[990, 10], &[0]),
            (&[10, 0, 0, 0, 990], &[]),
        ] {
            let clients = (0..).zip(held).map(|(n, held)| (IpAddr::from([10, 0, 0, n]), *held));
            let over = over_their_share(&clients.collect(), 1_000, "10.0.0.0/30".parse().unwrap());
            let over: Vec<u8> = over.iter().map(|it| kijabi_common::ip::octets(*it)[3]).collect();
            let expected: &[u8] = expected;
            assert_eq!(over, expected, "{held:?}");
        }
    }
}
