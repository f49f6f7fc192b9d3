//! The API's floating address (virtual IP). A Lease elects its holder among the machines whose API
//! server is ready.
//!
//! On a graceful stop the holder removes the address and then releases the Lease. If it cannot
//! renew, it lets the address expire, so that connections survive if it is elected again.
//!
//! A full store rejects renewals, just when the operator needs the API to free space. The store
//! leader's machine then holds the address until the Lease is written again.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use kijabi_client::election::{Election, Pace};
use kijabi_common::clock;
use kijabi_common::tasks::Shutdown;
use kijabi_lifecycle::cluster::access;
use kijabi_lifecycle::machine::address_state::AddressState;
use kijabi_network::floating::{hold_until, release};
use kijabi_store_client::Connection;
use kube::Api;

use super::probe::{Health, Probe, RESPONSE_TIMEOUT};

pub(crate) const LEASE: &str = "kijabi-floating-address";
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Probes in a row that fail before the address is given up: a busy server misses some.
const MISSES_MAX: u32 = 5;
const SUCCESSOR_POLL: Duration = Duration::from_millis(200);
/// How long a stand-in keeps the address without an answer from the quorum.
const CONFIRM_MAX: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(super) struct Options {
    pub(super) address: IpAddr,
    pub(super) client: kube::Client,
    pub(super) identity: String,
    /// This machine's API server, and its CA.
    pub(super) own: SocketAddr,
    pub(super) ca_pem: String,
    pub(super) data: PathBuf,
    pub(super) pace: Pace,
}

/// Takes part in the election until `stop`.
pub(super) async fn run(options: Options, stop: Shutdown) -> anyhow::Result<()> {
    let Options { address, client, identity, own, ca_pem, data, pace } = options;
    let store = access::own_member(&data).await?;
    let probe = Probe::new(&ca_pem)?;
    let election = Election { client, namespace: "kube-system", name: LEASE, identity };
    while !stop.is_triggered() {
        if !may_hold(&probe, own, &data).await {
            let _ = tokio::time::timeout(PROBE_INTERVAL, stop.wait()).await;
            continue;
        }
        let turn = stop.child();
        let lead = |term: Shutdown| {
            let (turn, expiry) = (&turn, pace.expiry());
            async move {
                tokio::select! {
                    () = term.wait() => {}
                    () = hold_until(address, expiry) => {}
                }
                if turn.is_triggered() {
                    release(address).await;
                }
            }
        };
        let elected = election.run(pace.clone(), &turn, lead);
        let watch = async {
            tokio::select! {
                () = turn.wait() => {}
                () = unready(&probe, own, &data) => turn.trigger(),
            }
        };
        tokio::join!(elected, watch, stand_in(address, &election, &store, &turn));
    }
    Ok(())
}

/// Holds the address whenever this machine leads a full store, until `turn` ends.
async fn stand_in(address: IpAddr, election: &Election, store: &Connection, turn: &Shutdown) {
    let leases: Api<Lease> = Api::namespaced(election.client.clone(), election.namespace);
    loop {
        let frozen = tokio::select! {
            () = turn.wait() => return,
            frozen = frozen_lease(&leases, store) => frozen,
        };
        tracing::warn!("the store is full: its leader takes the floating address");
        let (extend, expiry) = tokio::sync::watch::channel(clock::now() + PROBE_INTERVAL * 2);
        let next_holder = async {
            loop {
                tokio::time::sleep(SUCCESSOR_POLL).await;
                let asked = clock::now();
                let lease = read_as_leader(&leases, store, false).await?;
                if lease != frozen {
                    return lease.spec?.holder_identity;
                }
                extend.send_replace(asked + CONFIRM_MAX);
            }
        };
        let next = tokio::select! {
            () = turn.wait() => None,
            () = hold_until(address, expiry) => None,
            next = next_holder => next,
        };
        if next.as_ref() != Some(&election.identity) {
            release(address).await;
        }
    }
}

/// Resolves when this machine has led a full store for as long as a Lease lasts, and nobody has
/// written the Lease. By then its holder and any earlier stand-in have let go.
async fn frozen_lease(leases: &Api<Lease>, store: &Connection) -> Lease {
    let (mut seen, mut since) = (None, clock::now());
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        let lease = read_as_leader(leases, store, true).await;
        if lease != seen {
            (seen, since) = (lease, clock::now());
        } else if let Some(lease) =
            lease.filter(|it| since.elapsed() >= duration(it).max(CONFIRM_MAX))
        {
            return lease;
        }
    }
}

/// The Lease, if this machine's member leads. Reading it takes a quorum.
async fn read_as_leader(leases: &Api<Lease>, store: &Connection, if_full: bool) -> Option<Lease> {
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

fn duration(lease: &Lease) -> Duration {
    let seconds = lease.spec.as_ref().and_then(|spec| spec.lease_duration_seconds);
    Duration::from_secs(seconds.unwrap_or(0).unsigned_abs().into())
}

/// Each side of a split cluster has its own Lease, so the newer one leaves the address to the older.
async fn may_hold(probe: &Probe, own: SocketAddr, data: &Path) -> bool {
    let other_side = AddressState::load(data).store.map(|it| it.other_side).unwrap_or_default();
    other_side.iter().all(|it| it.is_newer || !it.has_quorum)
        && probe.check(own, RESPONSE_TIMEOUT).await == Health::Ready
}

async fn unready(probe: &Probe, own: SocketAddr, data: &Path) {
    let mut misses = 0;
    while misses < MISSES_MAX {
        tokio::time::sleep(PROBE_INTERVAL).await;
        misses = if may_hold(probe, own, data).await { 0 } else { misses + 1 };
    }
}
