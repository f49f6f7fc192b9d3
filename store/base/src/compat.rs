//! Items that only callers of earlier releases use.

/// Memory overhead of one decoded key in a range response. No limit depends on it.
pub const RANGE_KEY_BYTES: u64 = 160;
/// Unsent responses of one keep-alive stream. No limit depends on it.
pub const KEEP_ALIVE_HANDED_MAX: usize = 256;
/// Queued lease renewals. No limit depends on it.
pub const LEASE_RENEWALS_WAITING_MAX: usize = 65_536;
