//! The API's floating address: of the machines whose own API server is ready, the one with a Lease
//! has it.
//!
//! A machine that stops in order gives the Lease back first and answers on until the next one has the
//! address. Both API servers work meanwhile, so it does not matter which one a client reaches.
//!
//! A full store refuses to renew the Lease, just when the operator needs the API to make room. The
//! machine of the store's leader then stands in, until the Lease is written again.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use kijabi_client::election::{Election, LEASE_DURATION};
use kijabi_common::clock;
use kijabi_common::tasks::Shutdown;
use kijabi_network::floating::{give_up, hold};
use kube::Api;

use super::probe::{ANSWER_MAX, Health, Probe};
use crate::cluster::access::Access;
use crate::cluster::store::Client as StoreClient;

pub(crate) const LEASE: &str = "kijabi-floating-address";
const PROBE_EVERY: Duration = Duration::from_secs(1);
/// Probes in a row that fail before the address is given up: a busy server misses some.
const MISSES_MAX: u32 = 5;
/// How long a machine that stops waits for a successor; candidates look every two seconds.
const SUCCESSOR_WAIT: Duration = Duration::from_secs(4);
const SUCCESSOR_POLL: Duration = Duration::from_millis(200);
/// The successor's time to take the address and to announce it.
const OVERLAP: Duration = Duration::from_secs(1);
/// How long a stand-in keeps the address without an answer from the quorum.
const CONFIRM_MAX: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(super) struct Options {
    pub(super) address: Ipv4Addr,
    pub(super) client: kube::Client,
    pub(super) identity: String,
    /// This machine's API server, and its CA.
    pub(super) own: SocketAddr,
    pub(super) ca_pem: String,
    pub(super) store: Access,
}

/// Takes part in the election until `stop`.
pub(super) async fn run(options: Options, stop: Shutdown) -> anyhow::Result<()> {
    let Options { address, client, identity, own, ca_pem, store } = options;
    let store = StoreClient::connect(&store).await?;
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
        tokio::join!(election.run(&turn, lead), watch, stand_in(address, &election, &store, &turn));
    }
    if hands_over.load(Ordering::Relaxed) {
        if tokio::time::timeout(SUCCESSOR_WAIT, successor(&election)).await.is_ok() {
            tokio::time::sleep(OVERLAP).await;
        }
        give_up(address).await;
    }
    Ok(())
}

/// Holds the address whenever this machine leads a full store, until `turn` ends.
async fn stand_in(address: Ipv4Addr, election: &Election, store: &StoreClient, turn: &Shutdown) {
    let leases: Api<Lease> = Api::namespaced(election.client.clone(), election.namespace);
    loop {
        let frozen = tokio::select! {
            () = turn.wait() => return,
            frozen = frozen_lease(&leases, store) => frozen,
        };
        tracing::warn!("the store is full: its leader takes the floating address");
        let next_holder = async {
            loop {
                tokio::time::sleep(SUCCESSOR_POLL).await;
                let lease = read_as_leader(&leases, store, false).await?;
                if lease != frozen {
                    return lease.spec?.holder_identity;
                }
            }
        };
        let next = tokio::select! {
            () = hold(address, turn.clone()) => None,
            next = next_holder => next,
        };
        if next.as_ref() != Some(&election.identity) {
            give_up(address).await;
        }
    }
}

/// Resolves when this machine has led a full store for as long as a Lease lasts, and nobody has
/// written the Lease. By then its holder and any earlier stand-in have let go.
async fn frozen_lease(leases: &Api<Lease>, store: &StoreClient) -> Lease {
    let (mut seen, mut since) = (None, clock::now());
    loop {
        tokio::time::sleep(PROBE_EVERY).await;
        let lease = read_as_leader(leases, store, true).await;
        if lease != seen {
            (seen, since) = (lease, clock::now());
        } else if let Some(lease) = lease.filter(|_| since.elapsed() >= LEASE_DURATION) {
            return lease;
        }
    }
}

/// The Lease, if this machine's member leads. Reading it takes a quorum.
async fn read_as_leader(leases: &Api<Lease>, store: &StoreClient, if_full: bool) -> Option<Lease> {
    let read = async {
        let status = store.status().await.ok()?;
        let is_full = status.errors.iter().any(|error| error.contains("NOSPACE"));
        if status.leader != status.header?.member_id || (if_full && !is_full) {
            return None;
        }
        leases.get_opt(LEASE).await.ok().map(Option::unwrap_or_default)
    };
    tokio::time::timeout(CONFIRM_MAX, read).await.ok()?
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
