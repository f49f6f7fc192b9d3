//! Clients that hold leases and contend for one lock.
//!
//! Each lease has its own key. Its put and deletion are recorded as indeterminate requests, so that
//! the model can explain their revisions without modelling leases.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::v3electionpb::CampaignRequest;
use kijabi_proto::v3electionpb::election_client::ElectionClient;
use kijabi_proto::v3lockpb::LockRequest;
use kijabi_proto::v3lockpb::lock_client::LockClient;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::timeout;

use crate::client::{Client, answer};
use crate::generator;
use crate::linear::{Entry, Key, Op, Range, Request};
use crate::oracle::Lease;
use crate::traffic::Shared;

/// Among the watched keys, and after those that other clients write. Both begin with `kl`.
const LOCK: &str = "klock";
const LEASED: &str = "kleased";
/// The beginning of a history is checked without short cuts, up to the first lease.
const HEAD_START: Duration = Duration::from_secs(2);
const RENEWAL_PERIOD: Duration = Duration::from_millis(600);
const CALL_LIMIT: Duration = Duration::from_secs(4);
/// The holders' number as a client.
const CLIENT: u32 = 3_000_000;

/// Takes one lease after another until the run stops; some are revoked, some left to expire.
pub(crate) async fn holder(shared: Shared, number: u32) {
    let mut random = generator(shared.load.seed, 3000 + u64::from(number));
    shared.wait(HEAD_START).await;
    while shared.wait(shared.load.pace.max(RENEWAL_PERIOD / 4)).await {
        let Some(client) = shared.connect_any(&mut random).await else { continue };
        let (ttl, locks) = (random.random_range(2..=5), random.random_ratio(2, 3));
        let Some((id, mut lease)) = grant(&shared, &client, ttl, locks).await else { continue };
        let key = lease.key.clone();
        let (attached, ()) = tokio::join!(
            attach(&shared, &client, id, key, locks),
            renew(&shared, &mut random, id, &mut lease)
        );
        lease.attached = attached;
        let request = pb::LeaseTimeToLiveRequest { id, keys: false };
        let left = answer(RENEWAL_PERIOD, client.lease().lease_time_to_live(request)).await;
        if left.is_some_and(|it| it.granted_ttl == 0) {
            lease.missed.get_or_insert(shared.recorder.now());
        }
        if shared.stop.is_triggered() || random.random() {
            lease.revoked = Some(shared.recorder.now());
            answer(CALL_LIMIT, client.lease().lease_revoke(pb::LeaseRevokeRequest { id })).await;
        }
        shared.leases.lock().push(lease);
    }
}

/// Grants a lease with a key, and leaves it to expire.
pub(crate) async fn abandon(shared: &Shared, client: &Client, ttl: i64) -> Option<()> {
    let (id, lease) = grant(shared, client, ttl, false).await?;
    let attached = attach(shared, client, id, lease.key.clone(), false).await;
    shared.leases.lock().push(Lease { attached, ..lease });
    attached.map(drop)
}

/// Whether the keys of all leases are gone.
pub(crate) async fn have_ended(shared: &Shared) -> bool {
    let Some(client) = shared.connect(0).await else { return false };
    let read = pb::RangeRequest { key: "kl".into(), range_end: "km".into(), ..Default::default() };
    answer(CALL_LIMIT, client.kv().range(read)).await.is_some_and(|found| found.kvs.is_empty())
}

async fn grant(shared: &Shared, client: &Client, ttl: i64, locks: bool) -> Option<(i64, Lease)> {
    static NEXT: AtomicI64 = AtomicI64::new(1);
    let (id, renewed) = (NEXT.fetch_add(1, Ordering::Relaxed), shared.recorder.now());
    let request = pb::LeaseGrantRequest { ttl, id };
    let ttl = answer(CALL_LIMIT, client.lease().lease_grant(request)).await?.ttl;
    let key = format!("{}/{id:x}", if locks { LOCK } else { LEASED }).into();
    Some((id, Lease { key, ttl, renewed, locks, ..Lease::default() }))
}

/// Writes the lease's key, or takes the lock with it; returns when that was acknowledged.
async fn attach(
    shared: &Shared,
    client: &Client,
    lease: i64,
    key: Key,
    locks: bool,
) -> Option<u64> {
    let called = shared.recorder.now();
    for op in [Op::Put(key.clone(), "".into()), Op::Delete(Range::one(&key))] {
        let request = Request::Txn(vec![], vec![op], vec![]);
        shared.recorder.add(Entry { client: CLIENT, session: 0, called, request, returned: None });
    }
    if locks && lease % 2 == 0 {
        // An election shares the queue of the lock with its name.
        let request = CampaignRequest { name: LOCK.into(), lease, value: "".into() };
        answer(CALL_LIMIT, ElectionClient::new(client.channel()).campaign(request)).await?;
    } else if locks {
        let request = LockRequest { name: LOCK.into(), lease };
        answer(CALL_LIMIT, LockClient::new(client.channel()).lock(request)).await?;
    } else {
        let request = pb::PutRequest { key: key.to_string().into(), lease, ..Default::default() };
        answer(CALL_LIMIT, client.kv().put(request)).await?;
    }
    Some(shared.recorder.now())
}

/// Renews a few times, each time through any member.
async fn renew(shared: &Shared, random: &mut StdRng, id: i64, lease: &mut Lease) {
    for _ in 0..random.random_range(0..8) {
        if lease.missed.is_some() || !shared.wait(RENEWAL_PERIOD.max(shared.load.pace / 2)).await {
            return;
        }
        let Some(client) = shared.connect_any(random).await else { continue };
        let called = shared.recorder.now();
        match timeout(CALL_LIMIT, client.keep_alive(id)).await {
            Ok(Ok(renewal)) if renewal.ttl > 0 => lease.renewed = called,
            Ok(Ok(_)) => lease.missed = Some(shared.recorder.now()),
            _ => {}
        }
    }
}
