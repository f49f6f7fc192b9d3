//! The server's size limits and backpressure thresholds. Those shared with other store crates are
//! in `kijabi_store_base::limits`.

use std::time::Duration;

/// Bytes of requests that wait for the batcher; more are refused with `too many requests`.
pub(crate) const PROPOSAL_QUEUE_BYTES_MAX: usize = 256 << 20;
/// Minimum charge for a queued request, which covers the memory of its call.
pub(crate) const PROPOSAL_BYTES_MIN: usize = 4 << 10;
/// Bytes of entries in the Raft log, however few they are and however large the quota is.
pub(crate) const LOG_BYTES_MAX: u64 = 256 << 20;
/// With room for fewer segments of the log than this, a disk is low on space.
pub(crate) const LOG_FREE_SEGMENTS_MIN: u64 = 4;
/// Bytes reserved in a batch for the response to a request that reads.
pub(crate) const READ_RESPONSE_RESERVE_BYTES: usize = 1 << 10;
/// Nesting depth of a JSON body, as in Go's `encoding/json`.
pub(crate) const GATEWAY_JSON_DEPTH_MAX: usize = 10_000;
/// Nesting depth of messages in a JSON body: the protobuf decoder's limit.
pub(crate) const GATEWAY_MESSAGE_DEPTH_MAX: usize = 100;
/// JSON bytes allowed for each protobuf byte: 4/3 for base64, plus numbers, names and quotes.
pub(crate) const GATEWAY_BYTES_PER_MESSAGE_BYTE: usize = 2;
/// Requests that wait for a lock or an election on this member; more are refused with `too many
/// requests`.
pub(crate) const LOCK_WAITERS_MAX: usize = 10_000;
/// Largest peer message: an AppendEntries request or a forwarded batch. A single command may fill a
/// WAL frame, and is then sent alone.
pub(crate) const PEER_MESSAGE_BYTES_MAX: usize =
    kijabi_store_base::limits::LOG_FRAME_BYTES_MAX + REPLICATION_MESSAGE_BYTES + (1 << 20);
/// Target size of an AppendEntries request.
pub(crate) const REPLICATION_MESSAGE_BYTES: usize = 1 << 20;
/// Unacknowledged AppendEntries requests to one follower.
pub(crate) const REPLICATION_IN_FLIGHT_MAX: usize = 32;
/// Entries in one message to a follower.
pub(crate) const REPLICATION_MESSAGE_ENTRIES_MAX: u64 = 512;
/// Requests to one member that wait for its connection.
pub(crate) const PEER_SEND_QUEUE_MAX: usize = 1_024;
/// Requests of linearizable reads that one member has not answered; it is sent no more.
pub(crate) const UNANSWERED_READ_REQUESTS_MAX: usize = 64;
/// Bytes in one message of a snapshot between members.
pub(crate) const SNAPSHOT_PART_BYTES_MAX: usize = 1 << 20;
/// Parts of a snapshot that are read ahead of the connection, or of the disk.
pub(crate) const SNAPSHOT_PARTS_AHEAD_MAX: usize = 4;
/// Concurrent probes of the failure detector.
pub(crate) const FAILURE_PROBES_MAX: usize = 16;
/// Concurrent membership queries about unknown senders; further senders are rejected.
pub(crate) const UNKNOWN_SENDER_QUERIES_MAX: usize = 16;
/// Forwarded batches in flight on the leader.
pub(crate) const FORWARDED_BATCHES_MAX: usize = 256;
/// This member's batches without a result yet; the next one waits.
pub(crate) const UNRESOLVED_BATCHES_MAX: usize = 1_024;
/// Largest certificate, key, CA or CRL file.
pub(crate) const TLS_FILE_BYTES_MAX: u64 = 16 << 20;
/// Concurrent TLS handshakes on one listener; a new one evicts the oldest.
pub(crate) const HANDSHAKES_MAX: usize = 1_024;
/// Bytes of the headers of one HTTP/2 request.
pub(crate) const H2_HEADER_BYTES_MAX: u32 = 16 << 10;
/// Streams that a client reset before the server accepted them. After a stall of some seconds an
/// API server has cancelled that many calls, and must keep its connection.
pub(crate) const H2_PENDING_RESETS_MAX: usize = 256;
/// Streams reset because of the client's protocol errors.
pub(crate) const H2_RESETS_BY_ERROR_MAX: usize = 1_024;
/// Buffered response bytes on one HTTP/2 stream.
pub(crate) const H2_SEND_BUFFER_BYTES: usize = 128 << 10;
/// Response bytes passed to HTTP/2 at once: two frames. Streams share the connection in proportion
/// to what they have queued.
pub(crate) const H2_CHUNK_BYTES: usize = 32 << 10;
/// Unsent bytes in the kernel's socket buffer. Later writes, such as a small response, queue behind
/// them.
pub(crate) const UNSENT_BYTES_MAX: u32 = 128 << 10;
/// Valid simple tokens; beyond this, the least recently used is evicted.
pub(crate) const SIMPLE_TOKENS_MAX: usize = 65_536;
/// Passwords that wait to be hashed or checked; more are refused with `too many requests`.
pub(crate) const PASSWORD_CHECKS_WAITING_MAX: usize = 8_192;
/// The same for one connection.
pub(crate) const PASSWORD_CHECKS_PER_CONNECTION_MAX: usize = 256;
/// Streams open on one connection, whatever the settings say: each costs memory.
pub(crate) const H2_STREAMS_MAX: u32 = 16_384;
/// Token bucket for a connection's control frames (PING, SETTINGS, RST_STREAM, empty DATA): its
/// burst and refill rate.
pub(crate) const H2_CONTROL_FRAMES_BURST: u32 = 20_000;
pub(crate) const H2_CONTROL_FRAMES_PER_SECOND: u32 = 5_000;
/// How long after the last answer to a bandwidth PING the next one may be held.
pub(crate) const H2_PING_HOLD_MAX: Duration = Duration::from_millis(500);
/// The data between those two answers. A full frame exceeds it.
pub(crate) const H2_PING_HELD_BYTES_MAX: usize = (16 << 10) - 1;
/// Membership changes queued on the leader.
pub(crate) const MEMBER_CHANGES_WAITING_MAX: usize = 16;
/// Entries by which a member may lag when it is promoted to voter.
pub(crate) const VOTER_LAG_ENTRIES_MAX: u64 = 500;
/// Election timeouts that a leader waits for a leadership transfer.
pub(crate) const LEADER_TRANSFER_TIMEOUTS_MAX: u32 = 2;
/// How long a stopping member waits for its tasks to release the state.
pub(crate) const STATE_CLOSE_WAIT_MAX: Duration = Duration::from_secs(10);
/// The pause after waking the many streams of one range. The timer may add a millisecond.
pub(crate) const WATCH_CROWD_PAUSE_MAX: Duration = Duration::from_millis(8);
/// The longest pause between two responses with events that a watch stream may ask for.
pub(crate) const WATCH_LINGER_MAX: Duration = Duration::from_secs(1);
