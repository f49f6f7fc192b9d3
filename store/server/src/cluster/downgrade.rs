//! The `Downgrade` RPC with etcd's rules and errors, and the leader's cluster version monitor.
//!
//! A downgrade only lowers the reported cluster version.
// Differs from etcd: an older etcd cannot read this data; it takes over by `kijabi export`.

use std::time::Duration;

use kijabi_machine::{Caller, Version};
use kijabi_proto::EtcdError;
use kijabi_proto::command::command::Request;
use kijabi_proto::command::{ClusterVersionSet, DowngradeInfoSet};

use crate::base::error::Error;
use crate::store::Store;
use crate::telemetry::logging::lines;

/// How often the leader checks the cluster version, as in etcd.
const INTERVAL: Duration = Duration::from_secs(4);

/// Why a downgrade was refused.
#[derive(Debug)]
pub(crate) enum DowngradeError {
    Etcd(EtcdError),
    Store(Error),
}

impl From<Error> for DowngradeError {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

impl From<EtcdError> for DowngradeError {
    fn from(error: EtcdError) -> Self {
        Self::Etcd(error)
    }
}

impl From<DowngradeError> for tonic::Status {
    fn from(value: DowngradeError) -> Self {
        match value {
            DowngradeError::Etcd(error) => error.into(),
            DowngradeError::Store(error) => error.into(),
        }
    }
}

/// Checks that a downgrade to `target` is allowed. Returns the current cluster version.
pub(crate) async fn validate(store: &Store, target: &str) -> Result<String, DowngradeError> {
    check(store, target).await?;
    Ok(cluster_version(store))
}

/// Begins a downgrade.
pub(crate) async fn enable(
    store: &Store,
    caller: &Caller,
    target: &str,
) -> Result<String, DowngradeError> {
    let version = check(store, target).await?.to_string();
    let request = DowngradeInfoSet { enabled: true, version };
    store.propose(caller, Request::DowngradeInfoSet(request)).await?;
    lines::downgrading(target);
    Ok(cluster_version(store))
}

/// Cancels a downgrade. As in etcd, it succeeds if there is none.
pub(crate) async fn cancel(store: &Store, caller: &Caller) -> Result<String, DowngradeError> {
    let in_progress = store.read_barrier().await?.read().downgrade_target().is_some();
    if in_progress {
        store.propose(caller, Request::DowngradeInfoSet(DowngradeInfoSet::default())).await?;
        tracing::info!("the downgrade is cancelled");
    } else {
        tracing::warn!("failed to cancel downgrade: {}", EtcdError::NoInflightDowngrade.text());
    }
    Ok(cluster_version(store))
}

async fn check(store: &Store, target: &str) -> Result<Version, DowngradeError> {
    let target = parse(target).ok_or(EtcdError::WrongDowngradeVersionFormat)?;
    let machine = store.read_barrier().await?.read();
    if !is_one_below(target, machine.cluster_version()) {
        return Err(EtcdError::InvalidDowngradeTargetVersion.into());
    }
    if machine.downgrade_target().is_some() {
        return Err(EtcdError::DowngradeInProcess.into());
    }
    Ok(target)
}

fn is_one_below(target: Version, current: Version) -> bool {
    target.major == current.major && Some(target.minor) == current.minor.checked_sub(1)
}

/// The cluster version as `major.minor`.
fn cluster_version(store: &Store) -> String {
    let version = store.serializable().read().cluster_version();
    format!("{}.{}", version.major, version.minor)
}

/// Parses a semantic version, or `major.minor`.
fn parse(text: &str) -> Option<Version> {
    let full = |text: &str| {
        let text = text.split_once('+').map_or(text, |(text, _)| text);
        let text = text.split_once('-').map_or(text, |(text, _)| text);
        let numbers: Option<Vec<u64>> =
            text.split('.').map(|part| part.parse::<i64>().ok()?.try_into().ok()).collect();
        match numbers?[..] {
            [major, minor, _patch] => Some(Version { major, minor }),
            _ => None,
        }
    };
    full(text).or_else(|| full(&format!("{text}.0")))
}

/// While this member is the leader, moves the cluster version to its target.
pub(crate) async fn run(store: Store) {
    let mut interval = kijabi_common::clock::every(INTERVAL);
    loop {
        interval.tick().await;
        if !store.is_leader() {
            continue;
        }
        let (current, target) = {
            let machine = store.serializable().read();
            (machine.cluster_version(), machine.downgrade_target().unwrap_or(Version::NEWEST))
        };
        if current == target {
            continue;
        }
        let version = target.to_string();
        let request = Request::ClusterVersionSet(ClusterVersionSet { version });
        match store.propose(&Caller::Member, request).await {
            Ok(_) => {
                let ids = (store.node().cluster_id, store.member_id());
                let is_downgrade = target != Version::NEWEST;
                let (from, to) = (current.to_string(), target.to_string());
                lines::cluster_version(ids, &from, &to, is_downgrade);
            }
            Err(error) => tracing::warn!(%error, "failed to update cluster version"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_read_as_etcd_reads_them() {
        let version = |major, minor| Some(Version { major, minor });
        for (text, expected) in [
            ("3.5", version(3, 5)),
            ("3.5.0", version(3, 5)),
            ("3.5.9-rc.1+meta", version(3, 5)),
            ("3", None),
            ("", None),
            ("v3.5", None),
            ("3.x", None),
            ("xyz", None),
            ("3.5.0.1", None),
            ("3.-5.0", None),
            ("3.99999999999999999999", None),
        ] {
            assert_eq!(parse(text), expected, "{text}");
        }
    }

    #[test]
    fn only_the_previous_minor_version_is_a_valid_target() {
        let version = |major, minor| Version { major, minor };
        assert!(is_one_below(version(3, 5), version(3, 6)));
        for invalid in [version(3, 4), version(3, 6), version(3, 7), version(2, 5)] {
            assert!(!is_one_below(invalid, version(3, 6)), "{invalid}");
        }
        assert!(!is_one_below(version(3, 0), version(4, 0)));
    }
}
