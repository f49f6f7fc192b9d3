//! Watch fan-out: every watcher gets every put.
//!
//! A value begins with its send time, so event latency needs only this process's clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use kijabi_common::clock::{self, Instant};
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::watch_request::RequestUnion;
use rand::rngs::SmallRng;

use super::{Client, Keys, Load, Step, events};
use crate::load::args::WatchArgs;
use crate::load::latency::Latencies;
use crate::load::report::Extra;
use crate::load::usage::Usage;
use crate::load::wire::{Messages, Method};
use crate::load::worker::Role;

/// Bytes of the time in front of a value.
const TIME_BYTES: usize = 8;
/// How long the last events may take to arrive.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Fanout {
    keys: Keys,
    args: WatchArgs,
    stats: Arc<WatchStats>,
}

/// The watchers' counters.
struct WatchStats {
    origin: Instant,
    range: (Bytes, Bytes),
    /// Puts that were sent while it was measured.
    sent: AtomicU64,
    created: AtomicUsize,
    measured_from: AtomicU64,
    /// The events of those puts that have come.
    events: AtomicU64,
    until: AtomicU64,
    /// Events that came while it was measured, also those of earlier puts.
    events_in_time: AtomicU64,
    latencies: Latencies,
}

impl Fanout {
    pub(super) fn new(keys: Keys, args: WatchArgs) -> Self {
        let stats = WatchStats {
            origin: clock::now(),
            range: keys.all(),
            sent: AtomicU64::new(0),
            created: AtomicUsize::new(0),
            measured_from: AtomicU64::new(u64::MAX),
            events: AtomicU64::new(0),
            until: AtomicU64::new(u64::MAX),
            events_in_time: AtomicU64::new(0),
            latencies: Latencies::new(),
        };
        Self { keys, args, stats: Arc::new(stats) }
    }
}

/// A request for a watch of all keys.
pub(super) fn create(key: Bytes, range_end: Bytes, prev_kv: bool, from: i64) -> pb::WatchRequest {
    let create = pb::WatchCreateRequest {
        key,
        range_end,
        prev_kv,
        start_revision: from,
        ..Default::default()
    };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

struct Watcher {
    stream: usize,
    watches: usize,
    prev_kv: bool,
    opened: bool,
    stats: Arc<WatchStats>,
}

impl Client for Watcher {
    fn request(&mut self, _rng: &mut SmallRng, messages: &mut Messages<'_>) -> Option<Method> {
        if std::mem::replace(&mut self.opened, true) {
            return None;
        }
        let (key, range_end) = &self.stats.range;
        for _ in 0..self.watches {
            messages.push(&create(key.clone(), range_end.clone(), self.prev_kv, 0));
        }
        Some(Method::Watch)
    }

    fn message(&mut self, bytes: &[u8], now: Instant) -> anyhow::Result<Step> {
        let stats = &self.stats;
        let now = now.duration_since(stats.origin).as_nanos() as u64;
        let from = stats.measured_from.load(Ordering::Relaxed);
        let (mut arrived, mut counted) = (0, 0);
        let response = events::read(bytes, |value| {
            let Some(time) = value.first_chunk::<TIME_BYTES>() else { return };
            let sent = u64::from_be_bytes(*time);
            arrived += 1;
            if sent >= from {
                counted += 1;
                let late = Duration::from_nanos(now.saturating_sub(sent));
                stats.latencies.record(self.stream, late);
            }
        })?;
        if response.created {
            stats.created.fetch_add(1, Ordering::Relaxed);
        }
        if counted > 0 {
            stats.events.fetch_add(counted, Ordering::Relaxed);
        }
        if (from..=stats.until.load(Ordering::Relaxed)).contains(&now) {
            stats.events_in_time.fetch_add(arrived, Ordering::Relaxed);
        }
        Ok(Step::More)
    }
}

impl Load for Fanout {
    fn watchers(&self) -> Vec<(Role, Box<dyn Client>)> {
        let per_stream = self.args.per_stream.max(1);
        let streams = self.args.watchers.div_ceil(per_stream);
        let watcher = |stream: usize| -> (Role, Box<dyn Client>) {
            let watches = per_stream.min(self.args.watchers - stream * per_stream);
            let (prev_kv, stats) = (self.args.prev_kv, self.stats.clone());
            let watcher = Watcher { stream, watches, prev_kv, opened: false, stats };
            (Role::Watcher, Box::new(watcher))
        };
        (0..streams).map(watcher).collect()
    }

    fn ready(&self) -> bool {
        self.stats.created.load(Ordering::Relaxed) >= self.args.watchers
    }

    fn client(&self, _number: usize) -> Option<Box<dyn Client>> {
        Some(Box::new(Writer { keys: self.keys.clone(), stats: self.stats.clone() }))
    }

    fn on_measurement_start(&self) {
        let now = self.stats.origin.elapsed().as_nanos() as u64;
        self.stats.measured_from.store(now, Ordering::Relaxed);
    }

    fn on_deadline(&self) {
        let now = self.stats.origin.elapsed().as_nanos() as u64;
        self.stats.until.store(now, Ordering::Relaxed);
    }

    fn drain(&self) -> BoxFuture<'_, ()> {
        let all = self.stats.sent.load(Ordering::Relaxed) * self.args.watchers as u64;
        let arriving = async move {
            while self.stats.events.load(Ordering::Relaxed) < all {
                tokio::time::sleep(DRAIN_TIMEOUT / 100).await;
            }
        };
        tokio::time::timeout(DRAIN_TIMEOUT, arriving).map(drop).boxed()
    }

    fn extra(&self, _before: &Usage, _after: &Usage) -> Option<Extra> {
        let from = self.stats.measured_from.load(Ordering::Relaxed);
        let until = self.stats.until.load(Ordering::Relaxed);
        let seconds = Duration::from_nanos(until.saturating_sub(from)).as_secs_f64();
        let events = self.stats.events_in_time.load(Ordering::Relaxed);
        Some(Extra {
            name: "events delivered".into(),
            count: events,
            per_second: events as f64 / seconds.max(f64::MIN_POSITIVE),
            latency: self.stats.latencies.percentiles(),
            bytes_each: None,
        })
    }
}

struct Writer {
    keys: Keys,
    stats: Arc<WatchStats>,
}

impl Client for Writer {
    fn request(&mut self, rng: &mut SmallRng, messages: &mut Messages<'_>) -> Option<Method> {
        let mut value = self.keys.value(rng).to_vec();
        if value.len() < TIME_BYTES {
            value.resize(TIME_BYTES, 0);
        }
        let sent = self.stats.origin.elapsed().as_nanos() as u64;
        if sent >= self.stats.measured_from.load(Ordering::Relaxed) {
            self.stats.sent.fetch_add(1, Ordering::Relaxed);
        }
        value[..TIME_BYTES].copy_from_slice(&sent.to_be_bytes());
        let key = self.keys.random(rng);
        messages.push(&pb::PutRequest { key, value: value.into(), ..Default::default() });
        Some(Method::Put)
    }
}
