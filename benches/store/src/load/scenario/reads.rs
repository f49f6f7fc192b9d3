//! Gets, lists and snapshots, and a quiet client beside costly readers.

use std::ops::Range;
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use futures::TryFutureExt as _;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kijabi_proto::etcdserverpb::request_op::Request;
use rand::RngExt as _;
use sha2::{Digest as _, Sha256};

use super::channel::Channel;
use super::data::{Keys, kvs_of, transaction};
use super::target::{Measured, Target, concurrently};
use crate::load::wire::Method;

pub(super) const QUIET_INTERVAL: Duration = Duration::from_millis(5);

/// What an operation reads.
#[derive(Clone, Copy)]
pub(super) enum Query {
    Get,
    SerializableGet,
    TwoGets,
    /// A range that holds this many keys.
    Span(usize),
    /// This many keys of a range that goes on to the last key, and the count of that range.
    Page(usize),
    Count,
    All,
    Stream,
    KeysOnly,
    /// Sorted by modification, with a limit of 1.
    Newest,
    /// Filtered by `min_mod_revision`.
    ChangedSince,
}

pub(super) async fn read(target: &Target, keys: Keys, query: Query, clients: usize) -> Measured {
    let keys = keys.filled(target).await?;
    let pool = target.pool(clients.min(6)).await?;
    let newest = keys.count / 2;
    let min_mod_revision = pool.of(0).put(&keys.put(newest)).await?;
    let measured = target.closed_loop(clients, async |client, rng| {
        let (channel, at) = (pool.of(client), keys.random(rng));
        let mut span = |length: usize| {
            let first = rng.random_range(0..=keys.count.saturating_sub(length));
            first..keys.count.min(first + length)
        };
        let (request, expected) = match query {
            Query::Get => (keys.get(at), at..at + 1),
            Query::SerializableGet => {
                (pb::RangeRequest { serializable: true, ..keys.get(at) }, at..at + 1)
            }
            Query::TwoGets => return two_gets(channel, keys, [at, span(1).start]).await,
            Query::Span(length) => return list(channel, keys, span(length)).await,
            Query::Page(length) => return page(channel, keys, span(length)).await,
            Query::Count => return page(channel, keys, 0..0).await,
            Query::All => (keys.all(), 0..keys.count),
            Query::Stream => return stream(channel, keys).await,
            Query::KeysOnly => (pb::RangeRequest { keys_only: true, ..keys.all() }, 0..keys.count),
            Query::Newest => (newest_of(keys), newest..newest + 1),
            Query::ChangedSince => {
                (pb::RangeRequest { min_mod_revision, ..keys.all() }, newest..newest + 1)
            }
        };
        let value_bytes = if request.keys_only { 0 } else { keys.value_bytes };
        Keys { value_bytes, ..keys }.check(&channel.range(&request).await?.kvs, expected)
    });
    measured.await
}

fn newest_of(keys: Keys) -> pb::RangeRequest {
    let (sort_order, sort_target) = (SortOrder::Descend.into(), SortTarget::Mod.into());
    pb::RangeRequest { sort_order, sort_target, limit: 1, ..keys.all() }
}

async fn list(channel: &Channel, keys: Keys, numbers: Range<usize>) -> anyhow::Result<()> {
    keys.check(&channel.range(&keys.range(numbers.clone())).await?.kvs, numbers)
}

/// An empty page asks only for the count.
async fn page(channel: &Channel, keys: Keys, numbers: Range<usize>) -> anyhow::Result<()> {
    let (limit, count_only, rest) =
        (numbers.len() as i64, numbers.is_empty(), numbers.start..keys.count);
    let page =
        channel.range(&pb::RangeRequest { limit, count_only, ..keys.range(rest.clone()) }).await?;
    ensure!(page.count == rest.len() as i64, "a count of {} instead of {}", page.count, rest.len());
    ensure!(count_only || page.more == (numbers.end < keys.count), "`more` is wrong");
    keys.check(&page.kvs, numbers)
}

async fn two_gets(channel: &Channel, keys: Keys, numbers: [usize; 2]) -> anyhow::Result<()> {
    let gets = numbers.map(|number| Request::RequestRange(keys.get(number)));
    let responses = transaction(channel, Vec::new(), gets).await?.responses;
    responses.iter().zip(numbers).try_for_each(|(it, at)| keys.check(kvs_of(it), at..at + 1))
}

async fn stream(channel: &Channel, keys: Keys) -> anyhow::Result<()> {
    let (call, mut received) = (channel.open(Method::RangeStream, &keys.all()), 0);
    while let Some(chunk) = call.next::<pb::RangeStreamResponse>().await? {
        let kvs = chunk.range_response.unwrap_or_default().kvs;
        keys.check(&kvs, received..received + kvs.len())?;
        received += kvs.len();
    }
    ensure!(received == keys.count, "the stream ended after {received} of {} keys", keys.count);
    Ok(())
}

/// A transaction that writes and then asks for one key of a sorted range, as locks do.
pub(super) async fn put_and_sort(target: &Target, keys: Keys) -> Measured {
    let (keys, pool) = (keys.filled(target).await?, target.pool(1).await?);
    let measured = target.closed_loop(1, async |_, rng| {
        let at = keys.random(rng);
        let requests = [Request::RequestPut(keys.put(at)), Request::RequestRange(newest_of(keys))];
        let response = transaction(pool.of(0), Vec::new(), requests).await?;
        keys.check(kvs_of(&response.responses[1]), at..at + 1)
    });
    measured.await
}

pub(super) async fn download(channel: &Channel, blobs: &mut Vec<Bytes>) -> anyhow::Result<()> {
    let call = channel.open(Method::Snapshot, &pb::SnapshotRequest::default());
    while let Some(chunk) = call.next::<pb::SnapshotResponse>().await? {
        blobs.push(chunk.blob);
    }
    Ok(())
}

pub(super) async fn snapshot(target: &Target, keys: Keys) -> Measured {
    let (keys, pool) = (keys.filled(target).await?, target.pool(1).await?);
    let mut blobs = Vec::new();
    let measurement = target.measure(download(pool.of(0), &mut blobs).map_ok(|()| 1)).await?;
    // Checked afterwards, because hashing could be slower than the server.
    let file = blobs.concat();
    let (database, checksum) = file.split_at(file.len().saturating_sub(Sha256::output_size()));
    ensure!(database.len() >= keys.count * keys.value_bytes, "the snapshot is too short");
    ensure!(Sha256::digest(database)[..] == *checksum, "the snapshot's checksum is wrong");
    Ok(measurement)
}

/// Small read-only transactions beside eight clients that run `query`.
pub(super) async fn beside(target: &Target, keys: Keys, query: Query) -> Measured {
    let filled = keys.filled(target).await?;
    let quiet = async move |channel: &Channel, turn: usize| {
        two_gets(channel, filled, [turn % filled.count, 0]).await
    };
    let member = (target.dialer()?, target.leader().await?);
    let noise = async |it: &Target| read(it, keys, query, 8).await;
    let measured = target.quiet_client(member, QUIET_INTERVAL, quiet, noise);
    Ok(measured.await?.latency_only())
}

/// Gets at the leader while it applies one deletion of `deleted` other keys.
pub(super) async fn beside_apply(target: &Target, deleted: usize, serializable: bool) -> Measured {
    let keys = Keys::new("/read/", 1_000, 256).filled(target).await?;
    let others = Keys::new("/applied/", deleted, 32).filled(target).await?;
    let (pool, member) = (target.pool(1).await?, (target.dialer()?, target.leader().await?));
    let quiet = async move |channel: &Channel, turn: usize| {
        let at = turn % keys.count;
        let request = pb::RangeRequest { serializable, ..keys.get(at) };
        keys.check(&channel.range(&request).await?.kvs, at..at + 1)
    };
    let deleting = async {
        let end = tokio::time::sleep(target.common.duration);
        tokio::time::sleep(target.common.duration / 4).await;
        others.delete(pool.of(0), 0..others.count).await?;
        end.await;
        anyhow::Ok(1)
    };
    let noise = async |it: &Target| it.measure(deleting).await;
    Ok(target.quiet_client(member, QUIET_INTERVAL, quiet, noise).await?.latency_only())
}

/// Lists of over 1 MiB, a twentieth of the keys, beside twelve clients on slow links that list two fifths.
pub(super) async fn beside_slow_readers(target: &Target, keys: Keys) -> Measured {
    const READERS: usize = 12;
    let (keys, dialer, leader) =
        (keys.filled(target).await?, target.dialer()?, target.leader().await?);
    let count = keys.count * 2 / 5;
    let rate = (count * keys.value_bytes) as f64 / target.common.duration.as_secs_f64() / 2.0;
    let readers = concurrently(READERS, async |_| {
        list(&Channel::connect(&dialer, leader, Some(rate)).await?, keys, 0..count).await
    });
    let noise = async |it: &Target| it.measure(readers.map_ok(|()| READERS)).await;
    let quiet = async move |channel: &Channel, _| list(channel, keys, 0..keys.count / 20).await;
    let measured = target.quiet_client((dialer.clone(), leader), QUIET_INTERVAL * 10, quiet, noise);
    Ok(measured.await?.latency_only())
}
