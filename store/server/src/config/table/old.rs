//! Flags of earlier versions of etcd, back to 3.4.
//!
//! Owns: which flag or feature gate took their place. A newcomer's trap: an old flag and its
//! successor may not both be given.

use crate::config::gates;
use crate::config::table::{FlagType, find};

/// What became of a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::config) enum Old {
    /// It has a new name.
    Renamed(&'static str),
    /// It is a feature gate.
    Gate(&'static str),
    /// It means nothing any more.
    Ignored,
}

/// Old names of flags.
pub(in crate::config) const OLD: &[(&str, &str)] = &[
    ("experimental-compact-hash-check-time", "compact-hash-check-time"),
    ("experimental-corrupt-check-time", "corrupt-check-time"),
    ("experimental-compaction-batch-limit", "compaction-batch-limit"),
    ("experimental-watch-progress-notify-interval", "watch-progress-notify-interval"),
    ("experimental-warning-apply-duration", "warning-apply-duration"),
    ("experimental-warning-unary-request-duration", "warning-unary-request-duration"),
    ("experimental-bootstrap-defrag-threshold-megabytes", "bootstrap-defrag-threshold-megabytes"),
    ("experimental-memory-mlock", "memory-mlock"),
    ("experimental-snapshot-catchup-entries", "snapshot-catchup-entries"),
    // etcd knows this one in files only, by a slip.
    ("experimental-snapshot-catch-up-entries", "snapshot-catchup-entries"),
    ("experimental-compaction-sleep-interval", "compaction-sleep-interval"),
    ("experimental-downgrade-check-time", "downgrade-check-time"),
    ("experimental-peer-skip-client-san-verification", "peer-skip-client-san-verification"),
    ("experimental-enable-distributed-tracing", "enable-distributed-tracing"),
    ("experimental-distributed-tracing-address", "distributed-tracing-address"),
    ("experimental-distributed-tracing-service-name", "distributed-tracing-service-name"),
    ("experimental-distributed-tracing-instance-id", "distributed-tracing-instance-id"),
    ("experimental-distributed-tracing-sampling-rate", "distributed-tracing-sampling-rate"),
    ("experimental-max-learners", "max-learners"),
    ("experimental-backend-bbolt-freelist-type", "backend-bbolt-freelist-type"),
    ("log-output", "log-outputs"),
];

/// Flags that etcd has ignored for years; each may stand alone.
const IGNORED: &[&str] = &[
    "cluster-active-size",
    "cluster-remove-delay",
    "cluster-sync-interval",
    "config",
    "force",
    "max-result-buffer",
    "max-retry-attempts",
    "peer-heartbeat-interval",
    "peer-election-timeout",
    "retry-interval",
    "snapshot",
    "test.coverprofile",
    "test.outputdir",
    "v",
    "vv",
];

/// Flags of etcd 3.4 and 3.5 for its v2 API and its former logger.
// Differs from etcd: 3.6 refuses them. Here a member starts with the flags that it had.
const REMOVED: &[(&str, FlagType)] = &[
    ("debug", FlagType::Bool),
    ("enable-v2", FlagType::Bool),
    ("experimental-enable-v2v3", FlagType::Text),
    ("log-package-levels", FlagType::Text),
    ("next-cluster-version-compatible", FlagType::Bool),
    ("proxy", FlagType::Text),
    ("proxy-dial-timeout", FlagType::Text),
    ("proxy-failure-wait", FlagType::Text),
    ("proxy-read-timeout", FlagType::Text),
    ("proxy-refresh-interval", FlagType::Text),
    ("proxy-write-timeout", FlagType::Text),
];

/// What became of the flag of that name, and what its values look like.
pub(in crate::config) fn old(name: &str) -> Option<(Old, FlagType)> {
    if let Some((_, new)) = OLD.iter().find(|(old, _)| *old == name) {
        let kind = find(new).map_or(FlagType::Text, |flag| flag.kind);
        return Some((Old::Renamed(new), kind));
    }
    if let Some((_, gate)) = gates::OLD_FLAGS.iter().find(|(old, _)| *old == name) {
        return Some((Old::Gate(gate), FlagType::Bool));
    }
    if let Some((_, kind)) = REMOVED.iter().find(|(old, _)| *old == name) {
        return Some((Old::Ignored, *kind));
    }
    IGNORED.contains(&name).then_some((Old::Ignored, FlagType::Bool))
}
