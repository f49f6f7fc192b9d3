//! Wall-clock time as `metav1.Time`, which is serialized in whole seconds, and `metav1.MicroTime`.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};
use k8s_openapi::jiff::Timestamp;

/// Now, by the wall clock.
pub fn now() -> Timestamp {
    Timestamp::from_millisecond(kijabi_common::clock::wall_ms() as i64)
        .expect("a wall clock of this age fits a timestamp")
}

/// Now, as `metav1.Time`: whole seconds, as it will be read back.
pub fn now_time() -> Time {
    whole_seconds(now())
}

/// Now, as `metav1.MicroTime`.
pub fn now_micro() -> MicroTime {
    MicroTime(now())
}

/// `at` truncated to whole seconds.
pub fn whole_seconds(at: Timestamp) -> Time {
    Time(Timestamp::from_second(at.as_second()).expect("cut from a valid timestamp"))
}

/// Milliseconds from `earlier` to `later`; negative if `later` comes first.
pub fn millis_between(earlier: Timestamp, later: Timestamp) -> i64 {
    later.as_millisecond() - earlier.as_millisecond()
}
