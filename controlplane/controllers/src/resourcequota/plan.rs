//! What the status of a quota should be. Pure.
//!
//! Owns: when the usage that was counted is believed. Must not know: how objects are counted. A
//! newcomer's trap: an object is charged a moment before it is stored, so less than what is charged may
//! only mean that something is on its way; it is believed when the quota has been quiet for a while.

use std::time::Duration;

use kijabi_meta::quota::{Amounts, Quota, to_map};
use serde_json::{Value, json};

// Differs from Kubernetes: there, what is seen is believed at once, so that a quota can be overrun by what
// was charged and is not stored yet.
/// How long a quota must have been as it is before usage is taken off it.
pub(super) const QUIET: Duration = Duration::from_secs(1);

/// What is to be done.
#[derive(Debug, PartialEq)]
pub(super) struct StatusUpdate {
    /// The new status, if it differs.
    pub(super) status: Option<Value>,
    /// When to look again.
    pub(super) again: Option<Duration>,
}

/// `counted` has an amount for each limited name that is known, `quiet` is how long the quota has been
/// as it is.
pub(super) fn plan(quota: &Quota, counted: &Amounts, quiet: Duration) -> StatusUpdate {
    let mut used = Amounts::new();
    let mut again = None;
    for name in quota.wanted.keys() {
        match (quota.used.get(name), counted.get(name)) {
            (Some(charged), Some(count)) if count < charged && quiet < QUIET => {
                again = Some(QUIET.saturating_sub(quiet));
                used.insert(name.clone(), *charged);
            }
            (_, Some(amount)) | (Some(amount), None) => {
                used.insert(name.clone(), *amount);
            }
            (None, None) => {}
        }
    }
    let same = quota.hard == quota.wanted && quota.used == used;
    let status = || json!({"hard": to_map(&quota.wanted), "used": to_map(&used)});
    StatusUpdate { status: (!same).then(status), again }
}

#[cfg(test)]
mod tests {
    use kijabi_meta::quota::amounts;

    use super::*;

    const LONG: Duration = Duration::from_secs(9);

    fn quota(status: Value) -> Quota {
        Quota::of(&json!({"metadata": {"name": "q"}, "status": status,
            "spec": {"hard": {"pods": "9", "count/boats.example.com": "2"}}}))
    }

    #[test]
    fn a_new_quota_is_in_force_with_what_is_known() {
        let step = plan(&quota(json!({})), &amounts(&json!({"pods": "3"})), Duration::ZERO);
        let hard = json!({"pods": "9", "count/boats.example.com": "2"});
        assert_eq!(
            step,
            StatusUpdate {
                status: Some(json!({"hard": hard, "used": {"pods": "3"}})),
                again: None
            }
        );
    }

    #[test]
    fn more_counts_at_once_and_less_when_nothing_can_be_on_its_way() {
        let hard = json!({"pods": "9", "count/boats.example.com": "2"});
        let used = |pods: &str| json!({"pods": pods, "count/boats.example.com": "0"});
        let quota = quota(json!({"hard": hard, "used": used("3")}));
        for (counted, quiet, wanted, again) in [
            ("3", Duration::ZERO, None, None),
            ("4", Duration::ZERO, Some("4"), None),
            ("2", QUIET / 4, None, Some(QUIET / 4 * 3)),
            ("2", LONG, Some("2"), None),
        ] {
            let step = plan(&quota, &amounts(&used(counted)), quiet);
            let status = wanted.map(|pods| json!({"hard": hard, "used": used(pods)}));
            assert_eq!(step, StatusUpdate { status, again }, "{counted} {quiet:?}");
        }
    }
}
