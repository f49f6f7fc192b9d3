//! The API's floating address: of the machines whose own API server is ready, the one with a Lease
//! has it.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use kijabi_client::election::Election;
use kijabi_common::tasks::Shutdown;
use kijabi_network::floating::hold;

use super::probe::{ANSWER_MAX, Health, Probe};

const LEASE: &str = "kijabi-floating-address";
const PROBE_EVERY: Duration = Duration::from_secs(1);
/// Probes in a row that fail before the address is given up: a busy server misses some.
const MISSES_MAX: u32 = 5;

#[derive(Clone)]
pub(super) struct Options {
    pub(super) address: Ipv4Addr,
    pub(super) client: kube::Client,
    pub(super) identity: String,
    /// This machine's API server, and its CA.
    pub(super) own: SocketAddr,
    pub(super) ca_pem: String,
}

/// Takes part in the election until `stop`.
pub(super) async fn run(options: Options, stop: Shutdown) -> anyhow::Result<()> {
    let Options { address, client, identity, own, ca_pem } = options;
    let probe = Probe::new(&ca_pem)?;
    let election = Election { client, namespace: "kube-system", name: LEASE, identity };
    while !stop.is_triggered() {
        if probe.look(own, ANSWER_MAX).await != Health::Ready {
            let _ = tokio::time::timeout(PROBE_EVERY, stop.wait()).await;
            continue;
        }
        let turn = stop.child();
        let watch = async {
            tokio::select! {
                () = turn.wait() => {}
                () = unready(&probe, own) => turn.trigger(),
            }
        };
        tokio::join!(election.run(&turn, |term| hold(address, term)), watch);
    }
    Ok(())
}

async fn unready(probe: &Probe, own: SocketAddr) {
    let mut misses = 0;
    while misses < MISSES_MAX {
        tokio::time::sleep(PROBE_EVERY).await;
        misses = if probe.look(own, ANSWER_MAX).await == Health::Ready { 0 } else { misses + 1 };
    }
}
