//! Puts while lagging watchers catch up with a long history, which must not slow the writers.
//!
//! The history is made of single puts, because a transaction is only one revision.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kijabi_common::clock::{self, Instant};
use kijabi_proto::etcdserverpb as pb;
use parking_lot::Mutex;
use rand::rngs::SmallRng;

use super::watch::create;
use super::write::Putter;
use super::{Client, Keys, Load, Step, events};
use crate::load::args::BehindArgs;
use crate::load::latency::Latencies;
use crate::load::report::Extra;
use crate::load::session::Session;
use crate::load::usage::Usage;
use crate::load::wire::{Messages, Method};
use crate::load::worker::Role;

/// Clients that make the history.
const WRITERS: u64 = 256;
/// How long the watchers may take to catch up once the time is over; then they count as if they
/// had caught up at this moment.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct Behind {
    keys: Keys,
    args: BehindArgs,
    first: AtomicI64,
    stats: Arc<WatchStats>,
}

/// The watchers' counters.
#[derive(Default)]
struct WatchStats {
    events: AtomicU64,
    began: Mutex<Option<Instant>>,
    /// How long each took from its start to the end of the history.
    caught_up: Latencies,
    late: AtomicU64,
}

impl Behind {
    pub(super) fn new(keys: Keys, args: BehindArgs) -> Self {
        let stats =
            WatchStats { late: AtomicU64::new(args.watchers as u64), ..WatchStats::default() };
        Self { keys, args, first: AtomicI64::new(0), stats: Arc::new(stats) }
    }
}

impl Load for Behind {
    fn prepare<'a>(&'a self, session: &'a Session) -> BoxFuture<'a, anyhow::Result<()>> {
        async move {
            let read = pb::RangeRequest { key: b"0"[..].into(), ..Default::default() };
            let response: pb::RangeResponse = session.call(0, Method::Range, &read).await?;
            let revision = response.header.map_or(0, |header| header.revision);
            self.first.store(revision + 1, Ordering::Relaxed);
            let each = self.args.revisions.div_ceil(WRITERS);
            let writer = |_| -> Box<dyn Client> {
                Box::new(HistoryWriter { putter: Putter(self.keys.clone()), left: each })
            };
            session.finish((0..WRITERS).map(writer).collect()).await
        }
        .boxed()
    }

    fn watchers(&self) -> Vec<(Role, Box<dyn Client>)> {
        let watcher = |number: usize| -> (Role, Box<dyn Client>) {
            let late = LaggingWatcher {
                number,
                range: self.keys.all(),
                from: self.first.load(Ordering::Relaxed),
                left: self.args.revisions,
                prev_kv: self.args.prev_kv,
                opened: false,
                stats: self.stats.clone(),
            };
            (Role::LateWatcher, Box::new(late))
        };
        (0..self.args.watchers).map(watcher).collect()
    }

    fn client(&self, _number: usize) -> Option<Box<dyn Client>> {
        Some(Box::new(Putter(self.keys.clone())))
    }

    fn on_measurement_start(&self) {
        *self.stats.began.lock() = Some(clock::now());
    }

    fn drain(&self) -> BoxFuture<'_, ()> {
        async {
            let until = clock::now() + CATCH_UP_TIMEOUT;
            while self.stats.late.load(Ordering::Relaxed) > 0 && clock::now() < until {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            // Watchers that have not caught up took at least as long as this.
            let began = *self.stats.began.lock();
            for number in 0..self.stats.late.swap(0, Ordering::Relaxed) {
                let elapsed = began.map_or(Duration::ZERO, |began| began.elapsed());
                self.stats.caught_up.record(number as usize, elapsed);
            }
        }
        .boxed()
    }

    fn extra(&self, _before: &Usage, _after: &Usage) -> Option<Extra> {
        let count = self.stats.events.load(Ordering::Relaxed);
        let latency = self.stats.caught_up.percentiles();
        let seconds = latency.max as f64 / 1e6;
        Some(Extra {
            name: "events of the past".into(),
            count,
            per_second: count as f64 / seconds.max(1e-6),
            latency,
            bytes_each: None,
        })
    }
}

/// Makes a fixed number of puts.
struct HistoryWriter {
    putter: Putter,
    left: u64,
}

impl Client for HistoryWriter {
    fn request(&mut self, rng: &mut SmallRng, messages: &mut Messages<'_>) -> Option<Method> {
        self.left = self.left.checked_sub(1)?;
        self.putter.request(rng, messages)
    }
}

/// A watcher that begins with the first revision of the history.
struct LaggingWatcher {
    range: (bytes::Bytes, bytes::Bytes),
    number: usize,
    from: i64,
    left: u64,
    prev_kv: bool,
    opened: bool,
    stats: Arc<WatchStats>,
}

impl Client for LaggingWatcher {
    fn request(&mut self, _rng: &mut SmallRng, messages: &mut Messages<'_>) -> Option<Method> {
        if std::mem::replace(&mut self.opened, true) {
            return None;
        }
        let (key, range_end) = self.range.clone();
        messages.push(&create(key, range_end, self.prev_kv, self.from));
        Some(Method::Watch)
    }

    fn message(&mut self, bytes: &[u8], now: Instant) -> anyhow::Result<Step> {
        let events = events::read(bytes, |_| ())?.events;
        if self.left > 0 {
            self.stats.events.fetch_add(events.min(self.left), Ordering::Relaxed);
            self.left = self.left.saturating_sub(events);
            if self.left == 0 {
                if let Some(began) = *self.stats.began.lock() {
                    self.stats.caught_up.record(self.number, now.duration_since(began));
                }
                let one_less = |late: u64| late.checked_sub(1);
                let _ = self.stats.late.try_update(Ordering::Relaxed, Ordering::Relaxed, one_less);
            }
        }
        Ok(Step::More)
    }
}
