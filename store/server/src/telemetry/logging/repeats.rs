//! Rate-limits a log line that repeats while a problem lasts.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use kijabi_common::clock::{self, Instant};
use parking_lot::Mutex;

/// Burst size for each kind of line.
const BURST: u32 = 30;
/// After a burst, one line of a kind is written in this time.
const INTERVAL: Duration = Duration::from_secs(60);

/// A rate limit for each kind of line. There must be a bounded number of kinds.
#[derive(Debug)]
pub struct Repeats<K>(Mutex<HashMap<K, Bucket>>);

#[derive(Debug)]
struct Bucket {
    /// When a whole burst is allowed again.
    refilled_at: Instant,
    omitted: u64,
}

impl<K> Default for Repeats<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash> Repeats<K> {
    /// `None` if the line must be omitted; otherwise the number omitted since the last one.
    pub fn admit(&self, kind: K) -> Option<u64> {
        let (mut kinds, now) = (self.0.lock(), clock::now());
        let kind = kinds.entry(kind).or_insert(Bucket { refilled_at: now, omitted: 0 });
        let refilled_at = kind.refilled_at.max(now) + INTERVAL;
        if refilled_at > now + INTERVAL * BURST {
            kind.omitted += 1;
            return None;
        }
        kind.refilled_at = refilled_at;
        Some(std::mem::take(&mut kind.omitted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn after_a_burst_one_line_a_minute_tells_how_many_were_omitted() {
        let repeats = Repeats::default();
        assert_eq!((0..1_000).filter_map(|_| repeats.admit("a")).count(), 30);
        assert_eq!(repeats.admit("b"), Some(0));
        tokio::time::sleep(INTERVAL).await;
        assert_eq!([repeats.admit("a"), repeats.admit("a")], [Some(970), None]);
        tokio::time::sleep(INTERVAL * 100).await;
        assert_eq!((0..1_000).filter_map(|_| repeats.admit("a")).count(), 30);
    }
}
