//! Puts, compare-and-swap, deletions and locks.

use std::cell::Cell;

use anyhow::{Context as _, ensure};
use kijabi_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use kijabi_proto::etcdserverpb::request_op::Request;
use kijabi_proto::{etcdserverpb as pb, v3lockpb};

use super::channel::Channel;
use super::data::{Keys, transaction};
use super::leases;
use super::target::{Measured, Pool, Target, pipelined};
use crate::load::wire::Method;

/// Puts of random keys; ten clients share a connection.
pub(super) async fn put(target: &Target, keys: Keys, clients: usize) -> Measured {
    let clients = target.scaled(clients);
    put_through(target, &target.pool(clients.div_ceil(10)).await?, keys, clients).await
}

pub(super) async fn overwrite(target: &Target, keys: Keys) -> Measured {
    put(target, keys.filled(target).await?, 64).await
}

/// Checks that each acknowledged put made one new revision, and reads the last one back.
pub(super) async fn put_through(
    target: &Target,
    pool: &Pool,
    keys: Keys,
    clients: usize,
) -> Measured {
    let first = pool.of(0).revision().await?;
    let (acknowledged, newest) = (Cell::new(0), Cell::new((first, 0)));
    let measured = target.closed_loop(clients, async |client, rng| {
        let (at, (before, _)) = (keys.random(rng), newest.get());
        let revision = pool.of(client).put(&keys.put(at)).await?;
        ensure!(revision > before, "a put got revision {revision} after {before}");
        newest.set(newest.get().max((revision, at)));
        acknowledged.set(acknowledged.get() + 1);
        Ok(())
    });
    let measurement = measured.await?;
    let (made, (_, at)) = (pool.of(0).revision().await? - first, newest.get());
    ensure!(made == acknowledged.get(), "{} puts made {made} revisions", acknowledged.get());
    keys.check(&pool.of(1).range(&keys.get(at)).await?.kvs, at..at + 1)?;
    Ok(measurement)
}

pub(super) async fn put_under_compaction(target: &Target, keys: Keys) -> Measured {
    let pool = target.pool(1).await?;
    let compacting = async {
        let mut compacted = 0;
        loop {
            tokio::time::sleep(target.common.duration / 4).await;
            let revision = pool.of(0).revision().await?;
            if std::mem::replace(&mut compacted, revision) < revision {
                pool.of(0).compact(revision).await?;
            }
        }
    };
    tokio::select! {
        failed = compacting => failed,
        measured = put(target, keys, 64) => measured,
    }
}

/// Each client updates its own key if that is unchanged, as Kubernetes does.
pub(super) async fn compare_and_swap(target: &Target) -> Measured {
    let (keys, pool) = (Keys::new("/swapped/", 64, 256), target.pool(6).await?);
    let revisions = vec![Cell::new(0); keys.count];
    let measured = target.closed_loop(keys.count, async |client, _| {
        swap(pool.of(client), keys.put(client), &revisions[client]).await
    });
    measured.await
}

/// Puts a key that must still have `revision`, and notes its new one there.
pub(super) async fn swap(
    channel: &Channel,
    put: pb::PutRequest,
    revision: &Cell<i64>,
) -> anyhow::Result<()> {
    let unchanged = pb::Compare {
        key: put.key.clone(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision.get())),
        ..Default::default()
    };
    let response = transaction(channel, vec![unchanged], [Request::RequestPut(put)]).await?;
    revision.set(response.header.context("no header")?.revision);
    Ok(())
}

pub(super) async fn delete_ranges(target: &Target) -> Measured {
    const RANGES: usize = 50;
    let keys = Keys::new("/deleted/", 50_000, 256).filled(target).await?;
    let (pool, each) = (target.pool(1).await?, keys.count / RANGES);
    let deleting =
        pipelined(RANGES, 1, async |at| keys.delete(pool.of(0), at * each..(at + 1) * each).await);
    let measurement = target.measure(async { deleting.await.map(|()| RANGES) }).await?;
    keys.check(&pool.of(0).range(&keys.all()).await?.kvs, 0..0)?;
    Ok(measurement)
}

/// Each holder makes a read under the lock, so that a second holder would be noticed.
pub(super) async fn contended_lock(target: &Target) -> Measured {
    const CLIENTS: usize = 16;
    let (pool, is_held) = (target.pool(CLIENTS).await?, Cell::new(false));
    let sessions = leases::grant_many(pool.of(0), CLIENTS).await?;
    let measured = target.closed_loop(CLIENTS, async |client, _| {
        let request = v3lockpb::LockRequest { name: "/lock".into(), lease: sessions[client] };
        let v3lockpb::LockResponse { key, .. } =
            pool.of(client).unary(Method::Lock, &request).await?;
        ensure!(!is_held.replace(true), "two clients hold the lock");
        pool.of(client).revision().await?;
        is_held.set(false);
        pool.of(client).unary(Method::Unlock, &v3lockpb::UnlockRequest { key }).await
    });
    measured.await
}
