//! Gives a store the past of a year's use, and measures what depends on that past.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use futures::TryFutureExt as _;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::request_op::Request;
use rand::RngExt as _;

use super::data::{Keys, transaction};
use super::target::{Measured, Target, pipelined};
use super::{reads, watches};
use crate::load::wire::Method;

pub(super) const SMALL: Keys = Keys::new("/aged/small/", 100_000, 256);
pub(super) const LARGE: Keys = Keys::new("/aged/large/", 8_000, 16_384);

impl Target {
    /// Writes the aged store's keys, and saves a snapshot of them.
    pub(crate) async fn fill_and_save(&self, file: PathBuf) -> anyhow::Result<()> {
        let saving = self.on_thread(async move |target| {
            tokio::try_join!(SMALL.filled(target), LARGE.filled(target))?;
            let mut blobs = Vec::new();
            reads::download(target.pool(1).await?.of(0), &mut blobs).await?;
            std::fs::write(file, blobs.concat()).context("cannot save the snapshot")
        });
        saving.await
    }

    /// Checks that the keys are there, then churns them before and after a compaction.
    pub(crate) async fn age(&self) -> anyhow::Result<()> {
        let ageing = self.on_thread(async |target| {
            let pool = target.pool(1).await?;
            let channel = pool.of(0);
            tokio::try_join!(churn(target, SMALL), churn(target, LARGE))?;
            channel.compact(channel.revision().await?).await?;
            tokio::try_join!(churn(target, SMALL), churn(target, LARGE)).map(drop)
        });
        ageing.await
    }
}

/// Overwrites a few keys very often and most keys never, and leaves tombstones between them.
async fn churn(target: &Target, keys: Keys) -> anyhow::Result<()> {
    const BATCH: usize = 60;
    /// A prime, which spreads the hot keys over the key space.
    const STRIDE: usize = 7_919;
    let (keys, pool) = (Keys { count: target.scaled(keys.count), ..keys }, target.pool(1).await?);
    let found = pool.of(0).range(&pb::RangeRequest { count_only: true, ..keys.all() }).await?;
    ensure!(found.count == keys.count as i64, "{} of {} keys are left", found.count, keys.count);
    let batch = async |at: usize| {
        let mut rng = target.rng(at);
        let rank = |_| (rng.random::<f64>().powi(4) * keys.count as f64) as usize;
        let hot: BTreeSet<_> = (0..BATCH).map(rank).map(|it| it * STRIDE % keys.count).collect();
        let mut puts: Vec<_> = hot.into_iter().map(|it| keys.put(it)).collect();
        let mut deletions = Vec::new();
        for serial in 0..BATCH / 3 {
            let key = format!("{}{:08}/{at}/{serial}", keys.prefix, keys.random(&mut rng));
            puts.push(pb::PutRequest { key: key.clone().into(), ..SMALL.put(at) });
            let deletion = pb::DeleteRangeRequest { key: key.into(), ..Default::default() };
            deletions.push(Request::RequestDeleteRange(deletion));
        }
        transaction(pool.of(0), Vec::new(), puts.into_iter().map(Request::RequestPut)).await?;
        transaction(pool.of(0), Vec::new(), deletions).await.map(drop)
    };
    pipelined((keys.count / 5).div_ceil(BATCH), 8, batch).await
}

/// What was measured when the store was prepared.
pub(super) fn restore(target: &Target) -> impl Future<Output = Measured> {
    std::future::ready(Ok(target.restore.unwrap_or_default()))
}

/// Each member hashes its keys, as in a check for corruption.
pub(super) async fn hash(target: &Target) -> Measured {
    let members = target.common.endpoints.len();
    let (pool, mut hashes) = (target.pool(members).await?, BTreeSet::new());
    let hashing = async {
        for channel in (0..members).map(|at| pool.of(at)) {
            let request = pb::HashKvRequest { revision: channel.revision().await? };
            hashes
                .insert(channel.unary::<pb::HashKvResponse>(Method::HashKv, &request).await?.hash);
        }
        ensure!(hashes.len() == 1, "the members' hashes differ");
        Ok(members)
    };
    target.measure(hashing).await
}

/// Removes all history.
pub(super) async fn compact(target: &Target) -> Measured {
    let (pool, mark) = (target.pool(1).await?, Keys::new("/compacted/", 1, 1));
    let revision = pool.of(0).put(&mark.put(0)).await?;
    target.settle().await;
    let measurement = target.measure(pool.of(0).compact(revision).map_ok(|()| 1)).await?;
    let old = pool.of(0).range(&pb::RangeRequest { revision: revision - 1, ..mark.get(0) }).await;
    ensure!(
        old.is_err_and(|it| it.to_string().contains("compacted")),
        "the history is still there"
    );
    Ok(measurement)
}

pub(super) async fn compact_nothing(target: &Target) -> Measured {
    compact(target).await?;
    compact(target).await
}

pub(super) async fn compact_deleted(target: &Target, keys: Keys) -> Measured {
    let keys = keys.filled(target).await?;
    keys.delete(target.pool(1).await?.of(0), 0..keys.count).await?;
    compact(target).await
}

/// An operation is the removal of one revision.
pub(super) async fn compact_one_key(target: &Target, revisions: usize) -> Measured {
    let (keys, revisions) = (Keys::new("/counter/", 1, 32), target.scaled(revisions));
    watches::change(&target.pool(1).await?, keys, vec![0; revisions]).await?;
    Ok(compact(target).await?.times(revisions))
}

/// Reads the only key that is left of a queue.
pub(super) async fn queue_head(target: &Target, tombstones: usize) -> Measured {
    let keys = Keys::new("/queue/", tombstones + 1, 32).filled(target).await?;
    let (pool, head) = (target.pool(6).await?, keys.count - 1);
    keys.delete(pool.of(0), 0..head).await?;
    target.settle().await;
    let request = pb::RangeRequest { limit: 1, ..keys.all() };
    let measured = target.closed_loop(6, async |client, _| {
        keys.check(&pool.of(client).range(&request).await?.kvs, head..keys.count)
    });
    measured.await
}
