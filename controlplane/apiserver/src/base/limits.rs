//! The API server's limits on queues, buffers, batches and time.
//!
//! The request size limit is [`crate::base::body::REQUEST_BYTES_MAX`].

use std::time::Duration;

/// Most objects read from the store in one page.
pub(crate) const STORE_PAGE_OBJECTS_MAX: i64 = 2_000;
/// Objects in the first page of a range, when nothing is known of their size.
pub(crate) const STORE_PAGE_OBJECTS_FIRST: i64 = 100;
/// Target size of a page. Its object count is estimated from the previous page.
pub(crate) const STORE_PAGE_BYTES: usize = 4 << 20;
/// Largest response accepted from the store. A larger page is read again in smaller parts.
pub(crate) const STORE_RESPONSE_BYTES_MAX: usize = 32 << 20;
/// How long one request to the store may take.
pub(crate) const STORE_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Attempts for a read, or for a write that provably was not sent.
pub(crate) const STORE_TRIES_MAX: u32 = 5;
/// How long connecting to the store may take.
pub(crate) const STORE_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Requests waiting to be sent on one watch stream to the store.
pub(crate) const WATCH_REQUEST_QUEUE_MAX: usize = 16;
/// Events that a cache keeps for watches that start in the past.
pub(crate) const CACHE_WINDOW_EVENTS_MAX: usize = 8_192;
/// Bytes of objects that those events may hold beside the current ones.
pub(crate) const CACHE_WINDOW_BYTES_MAX: usize = 32 << 20;
/// Bytes of them that stay as they are; older states are compressed.
pub(crate) const CACHE_UNPACKED_BYTES_MAX: usize = 1 << 20;

/// States that are compressed with the same object as their dictionary.
pub(crate) const CACHE_DICTIONARY_USES: usize = 64;

/// Newest events whose serialized frames are cached for other watchers.
pub(crate) const CACHE_FRAMED_EVENTS_MAX: usize = 256;
/// How long they are kept.
pub(crate) const CACHE_FRAMED_AGE_MAX: Duration = Duration::from_secs(1);
/// Bytes that the objects of the events with kept frames may have.
pub(crate) const CACHE_FRAMED_BYTES_MAX: usize = 1 << 20;
/// Maximum age of a cached event. A client that was away longer relists, as it would after a
/// compaction.
pub(crate) const CACHE_WINDOW_AGE_MAX: Duration = COMPACTION_PERIOD;
/// Revisions replayed when a cache is filled, so that clients can resume their watches on a server
/// that has just started.
pub(crate) const CACHE_PAST_REVISIONS_MAX: i64 = 2_000;
/// The same for the resources that every node lists whole. The heartbeats of 5,000 nodes take 30,000
/// revisions between two bookmarks.
pub(crate) const CACHE_PAST_REVISIONS_OF_NODES_MAX: i64 = 60_000;
/// Initial interval between progress requests during that replay.
pub(crate) const CACHE_FILL_PROGRESS_PERIOD: Duration = Duration::from_millis(20);
/// That period doubles with each request, up to this.
pub(crate) const CACHE_FILL_PROGRESS_PERIOD_MAX: Duration = Duration::from_secs(4);
/// How long a read waits until the cache has the version it needs.
pub(crate) const CACHE_FRESH_WAIT: Duration = Duration::from_secs(3);
/// How often the store is asked for progress while reads wait.
pub(crate) const CACHE_PROGRESS_PERIOD: Duration = Duration::from_millis(100);
/// How often the store is asked for progress though nobody waits, so that an idle cache is never
/// behind the store's compaction.
pub(crate) const CACHE_IDLE_PROGRESS_PERIOD: Duration = Duration::from_secs(60);
/// How long a cache that is filled on demand stays so without a read or a watch.
pub(crate) const CACHE_UNUSED_MAX: Duration = Duration::from_secs(300);
/// How often its objects are counted in the store while it is not filled.
pub(crate) const CACHE_COUNT_PERIOD: Duration = Duration::from_secs(60);
/// Events one watch sends before it lets others run.
pub(crate) const WATCH_BATCH_EVENTS_MAX: usize = 128;
/// How often a watch that asked for bookmarks gets one.
pub(crate) const BOOKMARK_PERIOD: Duration = Duration::from_secs(60);
/// The least time between two progress requests for the bookmarks of one resource.
pub(crate) const BOOKMARK_PROGRESS_PAUSE: Duration = Duration::from_secs(1);
/// How long before its end a watch gets its last bookmark.
pub(crate) const BOOKMARK_BEFORE_END: Duration = Duration::from_secs(2);
/// Minimum timeout of a watch without `timeoutSeconds`. The maximum is twice that.
pub(crate) const WATCH_SECONDS_MIN: u64 = 1_800;
/// How long an update is retried on conflicts.
pub(crate) const UPDATE_TIME_MAX: Duration = Duration::from_secs(60);
/// How often an eviction or an apply starts over because its object has changed or appeared.
pub(crate) const UPDATE_TRIES_MAX: usize = 64;
/// Names drawn for one `generateName` before giving up.
pub(crate) const GENERATE_NAME_TRIES: usize = 8;
/// How long events live.
pub(crate) const EVENT_TTL_SECONDS: i64 = 3_600;
/// How long one lease is shared by new events.
pub(crate) const LEASE_REUSE_SECONDS: i64 = 60;
/// How many objects share one lease.
pub(crate) const LEASE_OBJECTS_MAX: usize = 1_000;
/// How often the store's history is compacted; what is older than this is dropped.
pub(crate) const COMPACTION_PERIOD: Duration = Duration::from_secs(300);
/// How often the store's size is compared with its quota, and the least history that is kept.
pub(crate) const SPACE_CHECK_PERIOD: Duration = Duration::from_secs(10);
/// Longest pause before a broken watch on the store is opened again.
pub(crate) const FEED_RETRY_MAX: Duration = Duration::from_secs(2);
/// Deletions of one deletecollection that run at the same time.
pub(crate) const DELETE_COLLECTION_WORKERS: usize = 4;
/// Largest response accepted from a webhook.
pub(crate) const OUTBOUND_ANSWER_BYTES_MAX: usize = 3 << 20;
/// Bytes of objects in one ConversionReview, unless a single object is larger.
pub(crate) const CONVERSION_BYTES_MAX: usize = 1 << 20;
/// Bytes of a collection that are decoded together for a conversion webhook.
pub(crate) const CONVERSION_BATCH_BYTES: usize = 256 << 10;
/// Size of the cache of converted objects.
pub(crate) const CONVERTED_BYTES_MAX: usize = 32 << 20;
/// Idle connections kept per webhook.
pub(crate) const OUTBOUND_IDLE_MAX: usize = 32;
/// Individual permissions that a role may expand to in the escalation check.
pub(crate) const ESCALATION_RIGHTS_MAX: usize = 20_000;
/// The server's own objects that are written at the same time, or in one transaction.
pub(crate) const BOOTSTRAP_WRITES: usize = 64;
/// Attempts to update a namespace's quota usage on conflicts.
pub(crate) const QUOTA_TRIES_MAX: usize = 64;
/// Concurrent streaming sessions such as `kubectl exec`, each with a connection to the client and
/// one to a node. One namespace gets at most half.
pub(crate) const STREAMS_MAX: usize = 8_192;
/// Watches at one time, of which a user gets at most half. `system:masters` is not counted.
pub(crate) const WATCHES_MAX: usize = 262_144;
/// Largest WebSocket message that a client may send in such a session.
pub(crate) const WEBSOCKET_MESSAGE_BYTES_MAX: usize = 4 << 20;
/// Longest HTML tag whose links the proxy rewrites.
pub(crate) const HTML_TAG_BYTES_MAX: usize = 8 * 1024;
/// Nodes that are scraped for resource usage concurrently.
pub(crate) const NODES_ASKED_MAX: usize = 64;
/// Largest stats summary accepted from a node.
pub(crate) const SUMMARY_BYTES_MAX: usize = 16 << 20;
/// Service account tokens whose verified claims are cached.
pub(crate) const VERIFIED_TOKENS_MAX: usize = 1_024;
/// Custom kinds in one OpenAPI document.
pub(crate) const OPENAPI_CUSTOM_KINDS_MAX: usize = 2_000;
/// Watch caches that are filled ahead of their first use. Each holds a watch on the store.
pub(crate) const EAGER_CACHES_MAX: usize = 500;
/// Writes of one watch that go out at once after a quiet time.
pub(crate) const WATCH_WRITES_BURST: u32 = 16;
/// Time between further writes, and so the most that an event is held back.
pub(crate) const WATCH_WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// Initial capacity of the buffer that an object is encoded into.
pub(crate) const TYPICAL_OBJECT_BYTES: usize = 8 * 1024;
/// Own writes of one resource that are remembered until the store's watch delivers them.
pub(crate) const PENDING_WRITES_MAX: usize = 256;
/// The largest object among them.
pub(crate) const PENDING_WRITE_BYTES_MAX: usize = 64 * 1024;
/// A list, and a watch's initial events, are sent in pieces of about this size.
pub(crate) const LIST_PIECE_BYTES: usize = 56 * 1024;
/// Bytes of objects that a list keeps which the cache does not hold anyway.
pub(crate) const LIST_OWN_BYTES_MAX: usize = 1 << 20;
/// Bytes that a list reads at a time from the store or the history.
pub(crate) const LIST_READ_BYTES: usize = 512 << 10;
/// A response up to this size is neither streamed nor compressed.
pub(crate) const RESPONSE_SMALL_BYTES_MAX: usize = 128 * 1024;
/// How long work on a collection runs before it yields, apart from the object that it has begun.
pub(crate) const TURN_TIME_MAX: Duration = Duration::from_millis(1);
/// Longest grace period that counts toward a deletionTimestamp: 292 years, the longest duration in Go.
pub(crate) const GRACE_SECONDS_MAX: i64 = i64::MAX / 1_000_000_000;
/// Longest life of a watch, whatever its client asks for: a year.
pub(crate) const WATCH_SECONDS_MAX: u64 = 365 * 24 * 3_600;
/// Redirects that one request to a webhook or an OIDC issuer follows.
pub(crate) const REDIRECTS_MAX: usize = 10;
/// Concurrency limit if the flags set none, or a higher one.
pub(crate) const SEATS_MAX: usize = 1_000_000;
/// Cached decisions of the authorization webhook.
pub(crate) const AUTHORIZATIONS_KEPT_MAX: usize = 8_192;
/// Largest SubjectAccessReview whose decision is cached.
pub(crate) const AUTHORIZATION_KEPT_BYTES_MAX: usize = 10_000;

/// How long the store collects changes for the recorder, and the recorder for one write of the history.
pub(crate) const HISTORY_LINGER: Duration = Duration::from_millis(100);
/// Bytes of objects after which it writes at once.
pub(crate) const HISTORY_BATCH_BYTES: usize = 384 << 10;
/// Watch events whose previous states are prefetched together. Every second event is an author
/// note.
pub(crate) const HISTORY_READ_AHEAD_MAX: usize = 64;
/// How long the writes of a burst may stay in memory alone.
pub(crate) const HISTORY_SETTLE_PERIOD: Duration = Duration::from_secs(3);
/// How often it drops old changes and notes how far it is, in milliseconds.
pub(crate) const HISTORY_UPKEEP_MS: u64 = 60_000;
/// How long it waits after a failure.
pub(crate) const HISTORY_RETRY_PERIOD: Duration = Duration::from_secs(1);
/// It stops when less is free on its disk, or less than a quarter of a smaller disk.
pub(crate) const HISTORY_FREE_BYTES_MIN: u64 = 1 << 30;
/// How far another clock may be ahead, in milliseconds.
pub(crate) const HISTORY_CLOCK_SKEW_MS: u64 = 5_000;
/// How long a read waits for the recorder.
pub(crate) const HISTORY_WAIT_MAX: Duration = Duration::from_secs(10);
/// How long a peer may be silent while its history is copied.
pub(crate) const HISTORY_PEER_SILENCE_MAX: Duration = Duration::from_secs(15);
/// Objects whose erasure one request writes to the store concurrently.
pub(crate) const HISTORY_ERASURES_AT_ONCE: usize = 64;
/// Bytes of a client program's name that are kept.
pub(crate) const HISTORY_CLIENT_BYTES_MAX: usize = 64;
/// The default page size of a list of changes.
pub(crate) const HISTORY_CHANGES_DEFAULT: usize = 200;
/// The largest page size.
pub(crate) const HISTORY_CHANGES_MAX: usize = 1_000;
/// How long an administrator's read waits for the store before it takes the local history as it is.
pub(crate) const HISTORY_QUORUM_WAIT: Duration = Duration::from_secs(5);
/// The wait after the previous one has timed out.
pub(crate) const HISTORY_QUORUM_WAIT_AGAIN: Duration = Duration::from_secs(1);
/// How long one request searches the history for a text.
pub(crate) const HISTORY_SEARCH_TIME: Duration = Duration::from_secs(15);
/// Bytes of that text. A shorter one would match nearly everything.
pub(crate) const HISTORY_TEXT_BYTES: std::ops::RangeInclusive<usize> = 6..=16_384;
/// Clients whose current action is remembered.
pub(crate) const ACTIONS_MAX: usize = 4_096;
/// The pause that ends an action of a program other than kubectl and Helm.
pub(crate) const ACTION_PAUSE: Duration = Duration::from_secs(2);
/// The longest action.
pub(crate) const ACTION_TIME_MAX: Duration = Duration::from_secs(3_600);

/// How long a new cluster's trash keeps things.
pub(crate) const TRASH_SECONDS_DEFAULT: u64 = 86_400;
/// The longest that can be set.
pub(crate) const TRASH_SECONDS_MAX: u64 = 30 * 86_400;
/// Bytes of the store that kept Secrets may take, unless a budget is set.
pub(crate) const TRASH_BYTES_DEFAULT: u64 = 32 << 20;
/// The smallest budget; the largest Secret fits.
pub(crate) const TRASH_BYTES_MIN: u64 = 4 << 20;
/// The largest budget. Listing the trash reads all of it into memory.
pub(crate) const TRASH_BYTES_MAX: u64 = 256 << 20;
/// How often the budget is checked, and whenever `TRASH_BYTES_MIN` were added.
pub(crate) const TRASH_SWEEP_PERIOD: Duration = Duration::from_secs(300);

/// Terms of a request's label and field selectors together. A set of values is one term.
pub(crate) const SELECTOR_TERMS_MAX: usize = 256;
