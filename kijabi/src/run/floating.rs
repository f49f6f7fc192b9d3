//! The API's floating address: of the machines whose own API server is ready, the one with a Lease
//! has it.
//!
//! A machine that stops in order gives the Lease back first and answers on until the next one has the
//! address. Both API servers work meanwhile, so it does not matter which one a client reaches.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use kijabi_client::election::Election;
use kijabi_common::tasks::Shutdown;
use kijabi_network::floating::{give_up, hold};
use kube::Api;

use super::probe::{ANSWER_MAX, Health, Probe};

const LEASE: &str = "kijabi-floating-address";
const PROBE_EVERY: Duration = Duration::from_secs(1);
/// Probes in a row that fail before the address is given up: a busy server misses some.
const MISSES_MAX: u32 = 5;
/// How long a machine that stops waits for a successor; candidates look every two seconds.
const SUCCESSOR_WAIT: Duration = Duration::from_secs(4);
const SUCCESSOR_POLL: Duration = Duration::from_millis(200);
/// The successor's time to take the address and to announce it.
const OVERLAP: Duration = Duration::from_secs(1);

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
    let hands_over = AtomicBool::new(false);
    let lead = |term| {
        let (stop, hands_over) = (&stop, &hands_over);
        async move {
            hold(address, term).await;
            if stop.is_triggered() {
                hands_over.store(true, Ordering::Relaxed);
            } else {
                give_up(address).await;
            }
        }
    };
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
        tokio::join!(election.run(&turn, lead), watch);
    }
    if hands_over.load(Ordering::Relaxed) {
        if tokio::time::timeout(SUCCESSOR_WAIT, successor(&election)).await.is_ok() {
            tokio::time::sleep(OVERLAP).await;
        }
        give_up(address).await;
    }
    Ok(())
}

/// Resolves when another machine has the Lease.
async fn successor(election: &Election) {
    let leases: Api<Lease> = Api::namespaced(election.client.clone(), election.namespace);
    loop {
        let holder = leases.get(LEASE).await.ok().and_then(|lease| lease.spec?.holder_identity);
        if holder.is_some_and(|holder| !holder.is_empty() && holder != election.identity) {
            return;
        }
        tokio::time::sleep(SUCCESSOR_POLL).await;
    }
}

async fn unready(probe: &Probe, own: SocketAddr) {
    let mut misses = 0;
    while misses < MISSES_MAX {
        tokio::time::sleep(PROBE_EVERY).await;
        misses = if probe.look(own, ANSWER_MAX).await == Health::Ready { 0 } else { misses + 1 };
    }
}
