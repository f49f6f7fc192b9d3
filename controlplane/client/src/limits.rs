//! The limits and timeouts of API clients.

use std::time::Duration;

/// The page size of lists, as in client-go.
pub const LIST_PAGE_OBJECTS: u32 = 500;
/// Seconds after which the server is asked to end a watch, which is then opened again.
pub(crate) const WATCH_SECONDS: u32 = 290;
/// A watch that is silent for this much longer is considered dead.
pub(crate) const WATCH_SILENCE_MARGIN: Duration = Duration::from_secs(5);
/// First wait after a watch failed.
pub(crate) const WATCH_BACKOFF_MIN: Duration = Duration::from_millis(200);
/// Longest wait between two attempts to watch.
pub(crate) const WATCH_BACKOFF_MAX: Duration = Duration::from_secs(5);
/// First wait before a key that failed is tried again (client-go's 5 ms).
pub(crate) const RETRY_BACKOFF_MIN: Duration = Duration::from_millis(5);
/// Longest wait before a key that failed is tried again.
///
/// Differs from Kubernetes: a minute, not a thousand seconds, and no key is ever given up.
pub(crate) const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(60);
/// Events waiting to be sent; beyond that they are dropped and counted, never waited for. The
/// scheduler binds faster than it sends events, so a large rollout queues many.
pub const EVENT_QUEUE_MAX: usize = 16_384;
/// Event requests in flight at a time.
pub(crate) const EVENT_REQUESTS_MAX: usize = 4;
/// Distinct events remembered for aggregation (client-go's LRU).
pub(crate) const EVENT_MEMORY_MAX: usize = 4_096;
/// Events of one source about one object that may go out in a burst (client-go's 25).
pub(crate) const EVENT_BURST_MAX: u32 = 25;
/// After a burst, one more event per object is allowed at this interval (client-go's 1/300 qps).
pub(crate) const EVENT_REFILL: Duration = Duration::from_secs(300);
/// Similar events in [`EVENT_SIMILAR_WINDOW`] after which they are combined into one.
pub(crate) const EVENT_SIMILAR_MAX: usize = 10;
/// The window of [`EVENT_SIMILAR_MAX`].
pub(crate) const EVENT_SIMILAR_WINDOW: Duration = Duration::from_secs(600);
/// How long repeats of an events.k8s.io event join the first one's series.
pub(crate) const EVENT_SERIES_WINDOW: Duration = Duration::from_secs(360);
/// How many distinct container lists, and toleration lists, are interned for pod views.
pub(crate) const INTERNED_MAX: usize = 16;
