//! The history's bounds.

/// Consecutive deltas before a full state is stored. This bounds the cost of reading a state.
pub(crate) const CHAIN_MAX: u32 = 32;
/// A tail is smaller than this part of its state; otherwise the state is written whole.
pub(crate) const TAIL_SHARE: usize = 2;
/// One object may use this part of the budget in a burst; then its changes are merged.
pub(crate) const OBJECT_SHARE: u64 = 64;
/// That burst, however small the budget is.
pub(crate) const OBJECT_BURST_BYTES_MIN: u64 = 16 << 10;
/// Bursts that an object is granted during one retention period.
pub(crate) const OBJECT_BURSTS: u64 = 4;
/// For this many milliseconds, a record is dropped for the budget only after all older ones.
pub const RECENT_MS: u64 = 86_400_000;
/// Gaps that are remembered; older ones are merged.
pub(crate) const GAPS_MAX: usize = 64;
/// Records that one write drops.
pub(crate) const DROPPED_RECORDS_MAX: usize = 1_000;
/// Bytes of states that it writes whole in their place, after which it drops no more.
pub(crate) const FOLDED_BYTES_MAX: usize = 1 << 20;
/// Changes that one query looks at before it returns a position to continue from.
pub(crate) const SCANNED_CHANGES_MAX: usize = 200_000;
/// Bytes of objects after which a query of changes returns.
pub(crate) const ANSWER_BYTES_MAX: usize = 8 << 20;
/// The largest object, key or value.
pub(crate) const VALUE_BYTES_MAX: usize = 64 << 20;
/// Bytes in one write of an import.
pub(crate) const IMPORT_BATCH_BYTES: usize = 1 << 20;
/// A burst is a series of writes of at least this size.
pub(crate) const BURST_BATCH_BYTES: usize = 64 << 10;
/// The largest write whose buffer is kept for the next one.
pub(crate) const PENDING_KEPT_BYTES_MAX: usize = 2 << 20;
/// What a burst writes before its writes skip the database's log: more than a server's start does.
pub(crate) const BURST_LOGGED_BYTES: usize = 1 << 20;
/// One of the database's two write buffers.
pub(crate) const WRITE_BUFFER_BYTES: usize = 3 << 20;
/// Its cache of blocks, indexes included.
pub(crate) const BLOCK_CACHE_BYTES: usize = 4 << 20;
/// How far the wall clock may run ahead of the elapsed time, in milliseconds, before it is
/// distrusted.
pub(crate) const CLOCK_AHEAD_MAX: u64 = 3_600_000;
/// How far it may fall behind. Records that are further in the future are redated.
pub(crate) const CLOCK_BEHIND_MAX: u64 = 60_000;
/// How long a distrusted clock must hold before it is accepted.
pub(crate) const CLOCK_DOUBT: u64 = 86_400_000;
