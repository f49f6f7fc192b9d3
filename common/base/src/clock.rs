//! All clock reads go through this module.
//!
//! Monotonic time is tokio's, which a paused or simulated runtime controls; wall-clock time is only
//! ever stored or shown, never compared across members.

/// A point on the monotonic clock.
#[cfg(feature = "runtime")]
pub use tokio::time::Instant;

/// Now, on the monotonic clock.
#[cfg(feature = "runtime")]
pub fn now() -> Instant {
    Instant::now()
}

/// Ticks immediately and then every `period`, without catching up on missed ticks. Create it
/// outside the loop: a `sleep` in a `select!` restarts whenever another branch wins, and may never
/// fire.
#[cfg(feature = "runtime")]
pub fn every(period: std::time::Duration) -> tokio::time::Interval {
    let mut interval = tokio::time::interval(period);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    interval
}

/// Wall-clock time in milliseconds since the epoch, or zero if the clock is set before it.
#[allow(clippy::disallowed_types, reason = "this is the seam")]
pub fn wall_ms() -> u64 {
    std::time::SystemTime::now()
        .duration_since(std::time::SystemTime::UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64)
}

/// Wall-clock time in microseconds since the epoch.
#[allow(clippy::disallowed_types, reason = "this is the seam")]
pub fn wall_us() -> u64 {
    std::time::SystemTime::now()
        .duration_since(std::time::SystemTime::UNIX_EPOCH)
        .map_or(0, |since| since.as_micros() as u64)
}
