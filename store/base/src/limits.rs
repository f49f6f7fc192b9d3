//! The store's size and concurrency limits. Every queue, buffer and batch has one.

/// Largest client request in bytes (`--max-request-bytes`, etcd's default).
pub const REQUEST_BYTES_MAX: usize = 1_572_864;
/// Allowance on top of [`REQUEST_BYTES_MAX`] before gRPC rejects the message itself.
pub const GRPC_OVERHEAD_BYTES: usize = 512 * 1024;
/// Maximum operations in one branch of a transaction (`--max-txn-ops`).
pub const TXN_OPS_MAX: usize = 128;
/// Maximum nesting of transactions. It is below the protobuf decoder's recursion limit, so that an
/// accepted request can be decoded from the log.
pub const TXN_DEPTH_MAX: usize = 40;
/// Capacity of the proposal queue. A full queue applies backpressure.
pub const PROPOSAL_QUEUE_MAX: usize = 16_384;
/// Maximum commands in one Raft entry.
pub const BATCH_COMMANDS_MAX: usize = 4_096;
/// Maximum bytes in one Raft entry. A larger command gets an entry of its own.
pub const BATCH_BYTES_MAX: usize = 1 << 20;
/// Responses queued per watch stream. A full queue pauses the stream until its client reads; the
/// stream then catches up from history.
pub const WATCH_STREAM_QUEUE_MAX: usize = 128;
/// Bytes of responses queued for one watch stream.
pub const WATCH_STREAM_BYTES_MAX: usize = 512 << 10;
/// Revisions whose events are kept in memory for watchers that are nearly up to date.
pub const EVENT_RING_REVISIONS_MAX: usize = 65_536;
/// Bytes of events in the ring buffer, decoded and encoded. Exceeds one entry's events with their
/// previous values. Watchers that lag further read the backend.
pub const EVENT_RING_BYTES_MAX: usize = 12 << 20;
/// Bytes of already delivered events that are retained for watches with a past start revision.
pub const EVENT_RING_DELIVERED_BYTES: usize = 1 << 20;
/// Watch streams that the apply loop notifies inline. A separate task notifies larger sets, in
/// batches of this size.
pub const WATCH_FAN_OUT_INLINE_MAX: usize = 16;
/// Revisions read from disk in one catch-up round of an unsynced watcher.
pub const WATCH_CATCH_UP_REVISIONS_MAX: usize = 1_000;
/// Bytes of events after which a catch-up round starts no further revision.
pub const WATCH_CATCH_UP_BYTES_MAX: usize = 1 << 20;
/// Bytes of values in the response to one replicated command, summed over its reads.
pub const ANSWER_BYTES_MAX: usize = 64 << 20;
/// Responses with at most this many rows skip the check of [`ANSWER_BYTES_MAX`].
pub const ANSWER_ROWS_UNMEASURED: usize = 32;
/// Bytes of previous values kept with the events of one Raft entry; watchers read those beyond it
/// from history.
pub const EVENT_PREVIOUS_BYTES_MAX: usize = 4 << 20;
/// Bytes of previous values buffered by one catch-up round. The rest is read while sending.
pub const WATCH_PREVIOUS_BYTES_MAX: usize = 64 << 20;
/// Concurrent history reads of unsynced watchers; others wait.
pub const WATCH_HISTORY_READS_MAX: usize = 8;
/// Concurrent chunk reads of large ranges; others wait.
pub const LARGE_RANGES_MAX: usize = 8;
/// Rows that a range reads inline, on the request's thread.
pub const RANGE_INLINE_ROWS_MAX: usize = 256;
/// Bytes of records that a range reads inline, on the request's thread.
pub const RANGE_INLINE_BYTES_MAX: u64 = 64 << 10;
/// Bytes of records above which a range response is streamed instead of buffered.
pub const RANGE_WHOLE_BYTES_MAX: u64 = 1 << 20;
/// Memory budget shared by all buffered range responses; further ranges wait.
pub const RANGE_MEMORY_BYTES_MAX: u64 = 128 << 20;
/// Memory budget for the row lists and buffers of all very large streamed ranges; further ranges
/// wait. A range that exceeds the whole budget runs alone.
pub const RANGE_ROWS_BYTES_MAX: u64 = 64 << 20;
/// Queued reads; further ones are rejected with `too many requests`.
pub const RANGE_WAITERS_MAX: usize = 16_384;
/// Chunk size of a streamed range response.
pub const RANGE_PIECE_BYTES: usize = 128 << 10;
/// Chunks of a streamed response that are read ahead of the client.
pub const RANGE_PIECES_READY_MAX: usize = 1;
/// Maximum lease TTL in seconds, as in etcd.
pub const LEASE_TTL_SECONDS_MAX: i64 = 9_000_000_000;
/// Minimum lease TTL in seconds at the default election timeout, as in etcd.
pub const LEASE_TTL_SECONDS_MIN: i64 = 2;
/// Expired leases revoked in one Raft entry.
pub const LEASE_REVOKE_BATCH_MAX: usize = 1_000;
/// Renewals of one stream that are handled together.
pub const LEASE_RENEW_BATCH_MAX: usize = 1_000;
/// In-flight Raft entries of lease renewals.
pub const LEASE_RENEW_BATCHES_IN_FLIGHT_MAX: usize = 4;
/// Revisions that one compaction batch scans before it pauses.
pub const COMPACTION_BATCH_REVISIONS: usize = 1_000;
/// Gap between commit index and applied index beyond which proposals are rejected, as in etcd.
pub const APPLY_GAP_MAX: u64 = 5_000;
/// In-flight Raft entries of proposals. At the limit, proposals accumulate in the next batch.
pub const PROPOSAL_BATCHES_IN_FLIGHT_MAX: usize = 4;
/// Linearizable reads waiting for one ReadIndex round.
pub const READ_BARRIER_WAITERS_MAX: usize = 65_536;
/// Size of the Raft entry cache. Older entries are read from the WAL.
pub const LOG_CACHE_BYTES_MAX: usize = 4 << 20;
/// On a member without followers, applied entries may use 1/N of the entry cache.
pub const LOG_CACHE_APPLIED_SHARE: usize = 16;
/// Size of one WAL segment.
pub const LOG_SEGMENT_BYTES: u64 = 64 << 20;
/// Maximum size of a WAL frame. A larger length on disk means corruption.
pub const LOG_FRAME_BYTES_MAX: usize = 256 << 20;
/// Maximum bytes in one WAL write and fsync (group commit).
pub const LOG_WRITE_BATCH_BYTES_MAX: usize = 4 << 20;
/// Raft entries between two snapshots of the state (`--snapshot-count` is etcd's name for it).
pub const SNAPSHOT_ENTRIES: u64 = 100_000;
/// Raft entries retained before a snapshot's index, so that a slow follower can catch up from the
/// log.
pub const SNAPSHOT_CATCH_UP_ENTRIES: u64 = 5_000;
/// Bytes of keys and values in one chunk of a snapshot stream.
pub const SNAPSHOT_CHUNK_BYTES: usize = 256 * 1024;
/// Digests of recently applied entries, kept for the corruption check between members.
pub const DIGESTS_KEPT: usize = 16_384;
/// RocksDB's block cache in bytes.
pub const STATE_BLOCK_CACHE_BYTES: usize = 64 << 20;
/// Records of at least this size are stored separately, so that startup need not read them.
pub const STATE_LARGE_RECORD_BYTES: usize = 4 << 10;
/// RocksDB's memtables in bytes, all tables together.
pub const STATE_WRITE_BUFFER_BYTES: usize = 8 << 20;
/// Connections open on the client listeners at once.
pub const CLIENT_CONNECTIONS_MAX: usize = 32_768;
/// Maximum depth of a bbolt tree. With 2 keys per page, such a tree would have 4 billion pages.
pub const BBOLT_DEPTH_MAX: usize = 32;
/// Maximum size of a bbolt page with its overflow pages: several values of the maximum size.
pub const BBOLT_PAGE_BYTES_MAX: u64 = 256 << 20;
/// Maximum size of a record in etcd's WAL, well above etcd's largest request.
pub const ETCD_LOG_RECORD_BYTES_MAX: u64 = 256 << 20;
/// Maximum size of an etcd `*.snap` file, which holds the membership and the v2 store.
pub const ETCD_SNAPSHOT_FILE_BYTES_MAX: u64 = 256 << 20;
/// Concurrent `Snapshot` RPCs. Each needs as much disk space as the database.
pub const SNAPSHOT_STREAMS_MAX: usize = 4;
/// Free space that creating a snapshot must leave on the data directory's disk.
pub const SNAPSHOT_DISK_RESERVE_BYTES: u64 = 256 << 20;
/// Size of one write batch when importing etcd's database.
pub const IMPORT_BATCH_BYTES: usize = 4 << 20;
