//! Watches that share streams. Each must get exactly its events, in the order of their revisions.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

use anyhow::{Context as _, ensure};
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::watch_request::RequestUnion;

use super::channel::{Call, Channel};
use super::data::Keys;
use super::target::{Measured, Pool, Target, concurrently, pipelined};
use super::writes;
use crate::load::wire::Method;

/// The revision of a put, and the number of its key.
type Change = (i64, usize);

/// One stream with its watches, whose ids count from 0.
pub(super) struct WatchStream {
    call: Call,
    keys: Keys,
    prev_kv: bool,
}

/// A watch of these keys; of one key, without a range.
pub(super) fn watch(keys: Keys, numbers: Range<usize>) -> pb::WatchCreateRequest {
    let range_end = if numbers.len() > 1 { keys.key(numbers.end) } else { Default::default() };
    pb::WatchCreateRequest { key: keys.key(numbers.start), range_end, ..Default::default() }
}

impl WatchStream {
    pub(super) async fn open(
        channel: &Channel,
        keys: Keys,
        count: usize,
        watch: impl Fn(usize) -> pb::WatchCreateRequest,
    ) -> anyhow::Result<Self> {
        let create =
            |id| pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch(id))) };
        let stream =
            Self { call: channel.open(Method::Watch, &create(0)), keys, prev_kv: watch(0).prev_kv };
        (1..count).for_each(|id| stream.call.send(&create(id)));
        for id in 0..count {
            let response = stream.receive().await?;
            ensure!(
                response.created && response.watch_id == id as i64,
                "watch {id} was not created"
            );
        }
        Ok(stream)
    }

    pub(super) async fn receive(&self) -> anyhow::Result<pb::WatchResponse> {
        let response: pb::WatchResponse = self.call.receive().await?;
        ensure!(!response.canceled, "a watch was cancelled: {}", response.cancel_reason);
        Ok(response)
    }

    /// Reads until each of these watches has got its changes. Any other event is an error.
    async fn expect(
        &self,
        watches: impl IntoIterator<Item = (usize, &[Change])>,
    ) -> anyhow::Result<()> {
        let mut missing: BTreeMap<_, _> = watches.into_iter().collect();
        while !missing.is_empty() {
            let response = self.receive().await?;
            let id = response.watch_id as usize;
            let mut changes = missing.remove(&id).unwrap_or_default();
            for event in &response.events {
                let (revision, number) =
                    *changes.split_off_first().context("an unexpected event")?;
                let kv = event.kv.as_ref().context("an event without a key")?;
                ensure!(
                    kv.mod_revision == revision,
                    "revision {} instead of {revision}",
                    kv.mod_revision
                );
                self.keys.check_one(kv, number)?;
                let previous = usize::from(self.prev_kv && kv.version > 1);
                self.keys.check(event.prev_kv.as_slice(), number..number + previous)?;
            }
            if !changes.is_empty() {
                missing.insert(id, changes);
            }
        }
        Ok(())
    }
}

/// Puts these keys concurrently, each in a revision of its own.
pub(super) async fn change(
    pool: &Pool,
    keys: Keys,
    numbers: impl IntoIterator<Item = usize>,
) -> anyhow::Result<Vec<Change>> {
    let (numbers, changes) = (Vec::from_iter(numbers), RefCell::new(Vec::new()));
    pipelined(numbers.len(), 500, async |at| {
        let revision = pool.of(0).put(&keys.put(numbers[at])).await?;
        changes.borrow_mut().push((revision, numbers[at]));
        Ok(())
    })
    .await?;
    changes.borrow_mut().sort_unstable();
    Ok(changes.take())
}

/// All watches get every put. An operation is a delivered event.
pub(super) async fn fan_out(
    target: &Target,
    streams: usize,
    watches: usize,
    prev_kv: bool,
) -> Measured {
    const PUTS: usize = 10;
    let keys = Keys::new("/fan-out/", 1_000, 256).filled(target).await?;
    let watches = target.scaled(watches);
    let count = streams.min(watches);
    let per_stream = |at: usize| (watches + at) / count;
    let (pool, writer) = (target.pool(count.min(90)).await?, target.pool(1).await?);
    let create = |_| pb::WatchCreateRequest { prev_kv, ..watch(keys, 0..keys.count) };
    let mut streams = Vec::new();
    for at in 0..count {
        streams.push(WatchStream::open(pool.of(at), keys, per_stream(at), create).await?);
    }
    let measured = target.closed_loop(1, async |_, rng| {
        let changes = change(&writer, keys, (0..PUTS).map(|_| keys.random(rng))).await?;
        let expected = |at: usize| (0..per_stream(at)).map(|id| (id, &changes[..]));
        concurrently(count, async |at| streams[at].expect(expected(at)).await).await
    });
    Ok(measured.await?.times(PUTS * watches))
}

/// Watches of `width` keys each on one stream. An operation is a put with its one event.
pub(super) async fn disjoint(target: &Target, watches: usize, width: usize) -> Measured {
    let watches = target.scaled(watches);
    let (keys, puts) = (Keys::new("/disjoint/", watches * width, 256), watches.min(32));
    let pool = target.pool(1).await?;
    let create = |id| watch(keys, id * width..(id + 1) * width);
    let stream = WatchStream::open(pool.of(0), keys, watches, create).await?;
    let measured = target.closed_loop(1, async |_, rng| {
        let ids = rand::seq::index::sample(rng, watches, puts);
        let changes = change(&pool, keys, ids.iter().map(|id| id * width)).await?;
        stream.expect(changes.chunks(1).map(|it| (it[0].1 / width, it))).await
    });
    Ok(measured.await?.times(puts))
}

/// Streams resume from before 9,000 changes of other keys, as after a member's restart. Each
/// watches `width` keys, of which one has changed since.
pub(super) async fn resume(target: &Target, streams: usize, width: usize) -> Measured {
    let keys = Keys::new("/resumed/", streams * width, 256).filled(target).await?;
    let (streams, pool) = (keys.count.div_ceil(width), target.pool(30).await?);
    let start_revision = pool.of(0).revision().await? + 1;
    let (others, mut rng) = (Keys::new("/others/", 1_000, 256), target.rng(0));
    change(&pool, others, (0..target.scaled(9_000)).map(|_| others.random(&mut rng))).await?;
    let changes = change(&pool, keys, (0..streams).map(|at| at * width)).await?;
    let resume = async |at: usize| {
        let first = changes[at].1;
        let create =
            |_| pb::WatchCreateRequest { start_revision, ..watch(keys, first..first + width) };
        WatchStream::open(pool.of(at), keys, 1, create)
            .await?
            .expect([(0, &changes[at..=at])])
            .await
    };
    let measured = target.closed_loop(1, async |_, _| concurrently(streams, &resume).await);
    Ok(measured.await?.times(streams))
}

/// Watches read 5,000 changes of `count` keys from the history. An operation is an event.
pub(super) async fn replay(
    target: &Target,
    count: usize,
    streams: usize,
    prev_kv: bool,
) -> Measured {
    let (keys, mut rng) = (Keys::new("/replayed/", count, 256), target.rng(0));
    let pool = target.pool(streams).await?;
    let changes =
        change(&pool, keys, (0..target.scaled(5_000)).map(|_| keys.random(&mut rng))).await?;
    let start_revision = changes[0].0;
    let create = |_| pb::WatchCreateRequest { start_revision, prev_kv, ..watch(keys, 0..count) };
    let measured = target.closed_loop(streams, async |at, _| {
        WatchStream::open(pool.of(at), keys, 1, create).await?.expect([(0, &changes[..])]).await
    });
    Ok(measured.await?.times(changes.len()))
}

/// Puts while their watchers fall behind on slow links. What arrives meanwhile must have no gap.
pub(super) async fn slow_watchers(target: &Target) -> Measured {
    let (keys, dialer) = (Keys::new("/slow/", 1_000, 4_096), target.dialer()?);
    let mut streams = Vec::new();
    for member in 0..12 {
        let channel = Channel::connect(&dialer, member, Some(500e3)).await?;
        streams.push(WatchStream::open(&channel, keys, 1, |_| watch(keys, 0..keys.count)).await?);
    }
    let first = target.channel(0).await?.revision().await?;
    let reading = concurrently(streams.len(), async |at| {
        let mut revision = first;
        loop {
            for event in streams[at].receive().await?.events {
                revision += 1;
                let is_next = event.kv.is_some_and(|kv| kv.mod_revision == revision);
                ensure!(is_next, "a slow watcher missed revision {revision}");
            }
        }
    });
    tokio::select! {
        Err(error) = reading => Err(error),
        measured = writes::put(target, keys, 64) => measured,
    }
}
