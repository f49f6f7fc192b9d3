//! Who uses a member, for `kijabi kv top`.
//!
//! Calls are counted only while an operator has a sample open; otherwise a call costs one load.
//! [`Grouping`] and [`Busiest`] are public for the commands, and no stable interface.

mod busiest;
mod grouping;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use kijabi_proto::usage::{ClientTraffic, Counts, GroupTraffic, TrafficResponse};
use parking_lot::Mutex;

pub use self::busiest::{Busiest, Sum};
pub use self::grouping::Grouping;

const SAMPLES_MAX: usize = 8;
/// Of the clients in a sample, and of its groups.
const ROWS_MAX: usize = 4_096;

/// An address without its port, and a user.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Client {
    pub(crate) address: Option<IpAddr>,
    pub(crate) user: Option<Arc<str>>,
}

/// A watch stream.
pub(crate) trait Watchers: Send + Sync {
    /// Visits the first key of each of its watchers.
    fn visit_keys(&self, visit: &mut dyn FnMut(&[u8]));
}

type Stream = (Client, Weak<dyn Watchers>);

/// A member's open samples and watch streams.
#[derive(Default)]
pub(crate) struct Usage {
    is_sampled: AtomicBool,
    last_id: AtomicU64,
    samples: Mutex<Vec<(u64, Tables)>>,
    streams: Mutex<HashMap<u64, Stream>>,
}

/// Counts until it is dropped.
pub(crate) struct Sample<'a>(&'a Usage, u64);

/// Keeps a watch stream listed until it is dropped.
pub(crate) struct Listed(Arc<Usage>, u64);

struct Tables {
    grouping: Grouping,
    clients: Busiest<Client, ClientRow>,
    groups: Busiest<Vec<u8>, Counts>,
    total: Counts,
}

#[derive(Default)]
struct ClientRow {
    counts: Counts,
    last_group: Vec<u8>,
}

impl Usage {
    pub(crate) fn is_sampled(&self) -> bool {
        self.is_sampled.load(Ordering::Relaxed)
    }

    /// Adds to the open samples. `key` is the first key of a call that has any.
    pub(crate) fn count(&self, client: &Client, key: Option<&[u8]>, counts: &Counts) {
        for (_, tables) in &mut *self.samples.lock() {
            tables.count(client, key, counts);
        }
    }

    /// `None` if too many are open.
    pub(crate) fn sample(&self, grouping: Grouping) -> Option<Sample<'_>> {
        let (id, mut samples) = (self.last_id.fetch_add(1, Ordering::Relaxed), self.samples.lock());
        if samples.len() == SAMPLES_MAX {
            return None;
        }
        let (clients, groups) = (Busiest::new(ROWS_MAX), Busiest::new(ROWS_MAX));
        samples.push((id, Tables { grouping, clients, groups, total: Counts::default() }));
        self.is_sampled.store(true, Ordering::Relaxed);
        Some(Sample(self, id))
    }

    fn close(&self, id: u64) -> Option<Tables> {
        let mut samples = self.samples.lock();
        let at = samples.iter().position(|it| it.0 == id)?;
        self.is_sampled.store(samples.len() > 1, Ordering::Relaxed);
        Some(samples.swap_remove(at).1)
    }

    pub(crate) fn list(self: &Arc<Self>, client: Client, stream: Weak<dyn Watchers>) -> Listed {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed);
        self.streams.lock().insert(id, (client, stream));
        Listed(Arc::clone(self), id)
    }
}

impl Sample<'_> {
    /// Ends it, and adds the watchers that are open now.
    pub(crate) async fn finish(self) -> TrafficResponse {
        let mut tables = self.0.close(self.1).expect("only this sample closes itself");
        let streams: Vec<_> = self.0.streams.lock().values().cloned().collect();
        let one = Counts { watches: 1, ..Counts::default() };
        for (client, stream) in streams {
            if let Some(stream) = stream.upgrade() {
                stream.visit_keys(&mut |key| tables.count(&client, Some(key), &one));
            }
            tokio::task::coop::consume_budget().await;
        }
        let client = |(client, row): (Client, ClientRow)| ClientTraffic {
            address: client.address.map(|it| it.to_canonical().to_string()).unwrap_or_default(),
            user: client.user.as_deref().unwrap_or_default().to_owned(),
            counts: Some(row.counts),
            last_group: row.last_group.into(),
        };
        let group = |(group, counts): (Vec<u8>, _)| GroupTraffic {
            group: group.into(),
            counts: Some(counts),
        };
        TrafficResponse {
            duration_ms: 0,
            clients: tables.clients.sorted().into_iter().map(client).collect(),
            groups: tables.groups.sorted().into_iter().map(group).collect(),
            total: Some(tables.total),
        }
    }
}

impl Drop for Sample<'_> {
    fn drop(&mut self) {
        self.0.close(self.1);
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        self.0.streams.lock().remove(&self.1);
    }
}

impl Tables {
    fn count(&mut self, client: &Client, key: Option<&[u8]>, counts: &Counts) {
        let group = key.and_then(|key| self.grouping.group(key));
        if group.is_none() && !self.grouping.prefix().is_empty() {
            return;
        }
        self.total.add(counts);
        self.clients.update(client, |row| {
            row.counts.add(counts);
            if let Some(group) = group.filter(|_| counts.calls > 0 || row.last_group.is_empty()) {
                group.clone_into(&mut row.last_group);
            }
        });
        if let Some(group) = group {
            self.groups.update(group, |row| row.add(counts));
        }
    }
}

impl Sum for ClientRow {
    fn add(&mut self, more: &Self) {
        self.counts.add(&more.counts);
    }

    fn weight(&self) -> u64 {
        self.counts.weight()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn samples_are_bounded_and_count_only_their_own_time_and_prefix() {
        let (usage, call) = (Usage::default(), Counts { calls: 1, ..Counts::default() });
        let below = |prefix: &str| Grouping::new(prefix.to_owned().into(), 1, b'/');
        let all = usage.sample(below("")).unwrap();
        usage.count(&Client::default(), Some(b"/a/1"), &call);
        let part = usage.sample(below("/a/")).unwrap();
        for key in [Some(&b"/a/1"[..]), Some(b"/b/1"), None] {
            usage.count(&Client::default(), key, &call);
        }
        let more: Vec<_> = std::iter::from_fn(|| usage.sample(below(""))).collect();
        assert_eq!(more.len() + 2, SAMPLES_MAX);
        drop(more);
        assert_eq!(all.finish().await.total.unwrap().calls, 4);
        assert!(usage.is_sampled());
        assert_eq!(part.finish().await.total.unwrap().calls, 1);
        assert!(!usage.is_sampled());
    }
}
