//! `--etcd-arg`: the flags of etcd that tune the store member of a control plane machine.

use std::time::Duration;

use anyhow::{bail, ensure};
use kijabi_server::Config;
use kijabi_server::config::{self, Parsed};

/// Round trips that must fit into an election timeout.
const ROUND_TRIPS_MIN: u32 = 5;
/// Kijabi manages addresses, certificates, membership and logging itself.
const ALLOWED: [&str; 25] = [
    "auto-compaction-mode",
    "auto-compaction-retention",
    "cipher-suites",
    "compact-hash-check-time",
    "compaction-batch-limit",
    "compaction-sleep-interval",
    "corrupt-check-time",
    "election-timeout",
    "feature-gates",
    "grpc-keepalive-interval",
    "grpc-keepalive-min-time",
    "grpc-keepalive-timeout",
    "heartbeat-interval",
    "listen-metrics-urls",
    "max-concurrent-streams",
    "max-request-bytes",
    "max-txn-ops",
    "metrics",
    "quota-backend-bytes",
    "snapshot-catchup-entries",
    "snapshot-count",
    "tls-max-version",
    "tls-min-version",
    "warning-apply-duration",
    "watch-progress-notify-interval",
];

/// The store's defaults with these flags, each as `name=value` with or without dashes.
pub fn config(flags: &[String]) -> anyhow::Result<Config> {
    if flags.is_empty() {
        return Ok(Config::default());
    }
    let flags = || flags.iter().map(|flag| flag.trim_start_matches('-'));
    for flag in flags() {
        let Some((name, _)) = flag.split_once('=') else { bail!("{flag:?} is not NAME=VALUE") };
        ensure!(ALLOWED.contains(&name), "{name} cannot be set; these can: {}", ALLOWED.join(", "));
    }
    match config::parse(flags().map(|flag| format!("--{flag}")), std::iter::empty())? {
        Parsed::Run(config) => Ok(*config),
        Parsed::Version | Parsed::Help => bail!("these flags do not configure a store member"),
    }
}

/// Advice if these flags would cause spurious elections at this round-trip time.
pub fn for_round_trip(flags: &[String], round_trip: Duration) -> Option<String> {
    let heartbeat = round_trip.as_millis().next_multiple_of(100);
    (config(flags).ok()?.election_timeout < round_trip * ROUND_TRIPS_MIN).then(|| {
        format!(
            "put --heartbeat-interval={heartbeat} and --election-timeout={} under store-args in \
             machine.yaml on each control plane machine, and restart one at a time",
            heartbeat * 10
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tuning_is_taken_and_the_rest_refused() {
        let flags = ["quota-backend-bytes=8589934592".into(), "--election-timeout=2500".into()];
        let tuned = config(&flags).unwrap();
        assert_eq!((tuned.quota_bytes, tuned.election_timeout.as_millis()), (8 << 30, 2_500));
        for wrong in ["data-dir=/tmp", "force-new-cluster=true", "metrics", "snapshot-count=many"] {
            assert!(config(&[wrong.into()]).is_err(), "{wrong}");
        }
        for name in ALLOWED {
            assert!(config::flag_help().any(|flag| flag.name == name), "{name}");
        }
    }
}
