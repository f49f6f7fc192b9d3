//! Grants, renewals and expiry. As in clientv3, all leases of a client share one stream.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use kijabi_common::clock::{self, Instant};
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::mvccpb::event::EventType;
use rand::seq::IndexedRandom as _;

use super::channel::{Call, Channel};
use super::data::Keys;
use super::target::{Measured, Measurement, Target, pipelined};
use super::watches::{WatchStream, watch};
use crate::load::wire::Method;

/// Outlasts any run.
const LONG_TTL: Duration = Duration::from_secs(1_000_000);
const HELD_TTL: Duration = Duration::from_secs(10);
/// How often clientv3 sends the renewals that are due.
const SEND_INTERVAL: Duration = Duration::from_millis(500);
const IN_FLIGHT: usize = 500;

async fn grant(channel: &Channel, ttl: Duration) -> anyhow::Result<i64> {
    let request = pb::LeaseGrantRequest { ttl: ttl.as_secs() as i64, id: 0 };
    let lease: pb::LeaseGrantResponse = channel.unary(Method::LeaseGrant, &request).await?;
    ensure!(lease.id != 0 && lease.ttl == request.ttl, "a wrong grant: {lease:?}");
    Ok(lease.id)
}

pub(super) async fn grant_many(channel: &Channel, count: usize) -> anyhow::Result<Vec<i64>> {
    let ids = RefCell::new(Vec::new());
    pipelined(count, IN_FLIGHT, async |_| {
        grant(channel, LONG_TTL).await.map(|id| ids.borrow_mut().push(id))
    })
    .await?;
    Ok(ids.take())
}

pub(super) async fn grants(target: &Target) -> Measured {
    let (pool, ids) = (target.pool(6).await?, RefCell::new(BTreeSet::new()));
    let measured = target.closed_loop(64, async |client, _| {
        let id = grant(pool.of(client), LONG_TTL).await?;
        ensure!(ids.borrow_mut().insert(id), "lease {id:x} was granted twice");
        Ok(())
    });
    measured.await
}

/// Opens a stream with a first renewal.
async fn open_stream(channel: &Channel, id: i64) -> anyhow::Result<Call> {
    let call = channel.open(Method::LeaseKeepAlive, &pb::LeaseKeepAliveRequest { id });
    call.receive::<()>().await?;
    Ok(call)
}

/// Sends all renewals before it reads the first response.
async fn renew(call: &Call, ids: &[i64]) -> anyhow::Result<()> {
    for &id in ids {
        call.send(&pb::LeaseKeepAliveRequest { id });
    }
    for &id in ids {
        let lease: pb::LeaseKeepAliveResponse = call.receive().await?;
        ensure!(lease.id == id && lease.ttl > 0, "lease {id:x} was not renewed: {lease:?}");
    }
    Ok(())
}

/// Bursts of renewals on one stream.
pub(super) async fn one_stream(target: &Target, leases: usize, at_follower: bool) -> Measured {
    let channel = target.channel(target.leader().await? + usize::from(at_follower)).await?;
    let ids = grant_many(&channel, target.scaled(leases)).await?;
    let (call, burst) = (open_stream(&channel, ids[0]).await?, ids.len().min(IN_FLIGHT));
    let measured = target.closed_loop(1, async |_, rng| {
        renew(&call, &ids.sample(rng, burst).copied().collect::<Vec<_>>()).await
    });
    Ok(measured.await?.times(burst))
}

/// Clients with one lease each.
pub(super) async fn many_streams(target: &Target, streams: usize) -> Measured {
    let pool = target.pool(30).await?;
    let ids = grant_many(pool.of(0), target.scaled(streams)).await?;
    let calls = ids.iter().enumerate().map(|(at, id)| open_stream(pool.of(at), *id));
    let calls = futures::future::try_join_all(calls).await?;
    target.closed_loop(ids.len(), async |at, _| renew(&calls[at], &ids[at..=at]).await).await
}

/// Leases are granted, get a key and expire, none early. The TTL sets the rate, so there is none.
pub(super) async fn expiry(target: &Target, leases: usize) -> Measured {
    const TTL: Duration = Duration::from_secs(3);
    let (keys, pool) = (Keys::new("/expiring/", target.scaled(leases), 256), target.pool(1).await?);
    let stream = WatchStream::open(pool.of(0), keys, 1, |_| watch(keys, 0..keys.count)).await?;
    let granted = RefCell::new(BTreeMap::new());
    let measured = target.measure(async {
        pipelined(keys.count, IN_FLIGHT, async |at| {
            granted.borrow_mut().insert(keys.key(at), clock::now());
            let lease = grant(pool.of(0), TTL).await?;
            pool.of(0).put(&pb::PutRequest { lease, ..keys.put(at) }).await.map(drop)
        })
        .await?;
        let mut granted = granted.take();
        while !granted.is_empty() {
            let events = stream.receive().await?.events.into_iter();
            for kv in events.filter(|it| it.r#type() == EventType::Delete).filter_map(|it| it.kv) {
                let age = granted.remove(&kv.key).context("a key was deleted twice")?.elapsed();
                ensure!(age >= TTL, "a lease of {TTL:?} expired after {age:?}");
            }
        }
        Ok(keys.count)
    });
    Ok(Measurement { per_second: None, ..measured.await? })
}

/// A client's leases. As clientv3 does, it renews each a third of the TTL after the last response,
/// and gives up one that has had no response for the whole TTL.
#[derive(Default)]
struct Holder {
    confirmed: RefCell<BTreeMap<i64, Instant>>,
    due: RefCell<VecDeque<(Instant, i64)>>,
    renewals: Cell<usize>,
}

impl Holder {
    fn confirm(&self, id: i64) {
        let now = clock::now();
        self.confirmed.borrow_mut().insert(id, now);
        self.due.borrow_mut().push_back((now + HELD_TTL / 3, id));
    }

    fn holds(&self, id: i64) -> bool {
        self.confirmed.borrow().get(&id).is_some_and(|at| at.elapsed() < HELD_TTL)
    }

    /// Returns only if the stream fails.
    async fn keep_alive(&self, call: Call) -> anyhow::Result<()> {
        let mut ticks = clock::every(SEND_INTERVAL);
        loop {
            tokio::select! {
                now = ticks.tick() => {
                    let mut due = self.due.borrow_mut();
                    let count = due.partition_point(|it| it.0 <= now);
                    for (_, id) in due.drain(..count) {
                        call.send(&pb::LeaseKeepAliveRequest { id });
                    }
                }
                lease = call.receive::<pb::LeaseKeepAliveResponse>() => {
                    let lease = lease?;
                    self.renewals.set(self.renewals.get() + 1);
                    if lease.ttl > 0 && self.holds(lease.id) {
                        self.confirm(lease.id);
                    }
                }
            }
        }
    }
}

/// One client keeps its leases for longer than their TTL after its member has given up the
/// leadership. An operation is a grant or a renewal.
pub(super) async fn hold(target: &Target, leases: usize) -> Measured {
    let (leases, leader) = (target.scaled(leases), target.leader().await?);
    let (channel, holder) = (target.channel(leader).await?, Holder::default());
    let call = open_stream(&channel, grant(&channel, LONG_TTL).await?).await?;
    let mut kept = 0;
    let holding = async {
        let grant = async |_| grant(&channel, HELD_TTL).await.map(|id| holder.confirm(id));
        pipelined(leases, IN_FLIGHT, grant).await?;
        let next = target.channel(leader + 1).await?;
        let status: pb::StatusResponse = next.unary(Method::Status, &()).await?;
        let target_id = status.header.context("no header")?.member_id;
        channel.unary::<()>(Method::MoveLeader, &pb::MoveLeaderRequest { target_id }).await?;
        tokio::time::sleep(HELD_TTL + HELD_TTL / 4).await;
        let listed: pb::LeaseLeasesResponse = next.unary(Method::LeaseLeases, &()).await?;
        kept = listed.leases.iter().filter(|it| holder.holds(it.id)).count();
        anyhow::Ok(leases + holder.renewals.get())
    };
    let measured = target.measure(async {
        tokio::select! {
            Err(error) = holder.keep_alive(call) => Err(error),
            operations = holding => operations,
        }
    });
    let measurement = measured.await?;
    Ok(Measurement {
        per_second: None,
        lost_leases: Some(leases.saturating_sub(kept)),
        ..measurement
    })
}
