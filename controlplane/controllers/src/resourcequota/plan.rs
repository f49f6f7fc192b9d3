//! Computes a ResourceQuota's status.
//!
//! Admission charges an object just before it is stored, so a lower count may only mean that a
//! create is in flight. Recent charges are therefore kept.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use kijabi_model::quantity::{Format, Quantity};
use kijabi_model::quota::{Amounts, Charge, Quota, Sort, sum, to_map};
use serde_json::{Value, json};

// Differs from Kubernetes: its controller lowers usage at once, so objects that are admitted but
// not yet stored can exceed a quota.
/// How long an object may take from its charge to the store.
pub(super) const STORE_TIME_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, PartialEq)]
pub(super) struct StatusUpdate {
    /// The new status, if it differs.
    pub(super) status: Option<Value>,
    /// The requeue delay.
    pub(super) again: Option<Duration>,
}

/// Charges by evaluator. A missing entry means unknown.
pub(super) type Charges = BTreeMap<Sort, Vec<Arc<Charge>>>;

/// The usage of each of the quota's resource names, where known. `objects` counts by group and
/// plural.
pub(super) fn count(
    quota: &Quota,
    charges: &Charges,
    objects: impl Fn(&str, &str) -> Option<usize>,
    now: Timestamp,
) -> Amounts {
    let mut counted = Amounts::new();
    for (sort, charges) in charges {
        // Both pods and ResourceClaims count for an extended resource.
        for name in quota.wanted.keys().filter(|name| sort.counts(name)) {
            counted.entry(name.clone()).or_insert(Quantity::ZERO);
        }
        for charge in charges.iter().filter(|charge| quota.selects(charge)) {
            counted = sum(&counted, &charge.usage);
        }
    }
    for name in quota.wanted.keys().filter(|name| !counted.contains_key(*name)).collect::<Vec<_>>()
    {
        let (group, plural) = resource_of(name);
        if Sort::of(group, plural).counts(name)
            && let Some(count) = objects(group, plural)
        {
            // Of all but pods, nothing is in any scope.
            let is_selected = quota.selects(&Charge::of(group, plural, &Value::Null, now));
            let count = if is_selected { i64::try_from(count).unwrap_or(i64::MAX) } else { 0 };
            counted.insert(name.clone(), Quantity::from_units(count, Format::Decimal));
        }
    }
    counted.retain(|name, _| quota.wanted.contains_key(name));
    counted
}

/// The group and plural whose objects a name counts, if it is such a name.
pub(super) fn resource_of(name: &str) -> (&str, &str) {
    let resource = name.strip_prefix("count/").unwrap_or(name);
    resource.split_once('.').map_or(("", resource), |(plural, group)| (group, plural))
}

/// The names for which the plan would make room: their usage would fall, or be set for the first time.
pub(super) fn freed(quota: &Quota, counted: &Amounts, recent: &Amounts) -> Vec<String> {
    let most = sum(counted, recent);
    let falls = |name: &String| quota.used.get(name).is_none_or(|charged| most[name] < *charged);
    counted.keys().filter(|name| falls(name)).cloned().collect()
}

/// `counted` has an amount for each limited name that is known, `recent` what may not be stored yet.
pub(super) fn plan(quota: &Quota, counted: &Amounts, recent: &Amounts) -> StatusUpdate {
    let (mut used, most) = (Amounts::new(), sum(counted, recent));
    let mut again = None;
    for name in quota.wanted.keys() {
        match (quota.used.get(name), counted.get(name)) {
            (Some(charged), Some(count)) if count < charged && recent.contains_key(name) => {
                again = Some(STORE_TIME_MAX / 2);
                used.insert(name.clone(), most[name].min(*charged));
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
    use kijabi_model::quota::amounts;

    use super::*;

    fn recent(pods: &str) -> Amounts {
        if pods == "0" { Amounts::new() } else { amounts(&json!({"pods": pods})) }
    }

    fn quota(status: Value) -> Quota {
        Quota::of(&json!({"metadata": {"name": "q"}, "status": status,
            "spec": {"hard": {"pods": "9", "count/boats.example.com": "2"}}}))
    }

    #[test]
    fn a_new_quota_is_in_force_with_what_is_known() {
        let step = plan(&quota(json!({})), &amounts(&json!({"pods": "3"})), &recent("3"));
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
    fn usage_rises_at_once_and_falls_only_after_in_flight_writes() {
        let hard = json!({"pods": "9", "count/boats.example.com": "2"});
        let used = |pods: &str| json!({"pods": pods, "count/boats.example.com": "0"});
        let quota = quota(json!({"hard": hard, "used": used("3")}));
        for (counted, pods, wanted, again) in [
            ("3", "3", None, None),
            ("4", "3", Some("4"), None),
            ("2", "3", None, Some(STORE_TIME_MAX / 2)),
            ("1", "1", Some("2"), Some(STORE_TIME_MAX / 2)),
            ("2", "0", Some("2"), None),
        ] {
            let step = plan(&quota, &amounts(&used(counted)), &recent(pods));
            assert_eq!(
                freed(&quota, &amounts(&used(counted)), &recent(pods)) == ["pods"],
                wanted == Some("2")
            );
            let status = wanted.map(|pods| json!({"hard": hard, "used": used(pods)}));
            assert_eq!(step, StatusUpdate { status, again }, "{counted} {pods}");
        }
    }

    /// SYNC-1: a new controller has not counted all kinds yet and takes all usage for recent. It
    /// must not free quota then.
    #[test]
    fn with_a_crash_after_each_write_usage_never_falls_below_the_truth() {
        let pod = |phase: &str| {
            let pod = json!({"metadata": {}, "spec": {}, "status": {"phase": phase}});
            Arc::new(Charge::of("", "pods", &pod, Timestamp::UNIX_EPOCH))
        };
        let charges = [(Sort::Pod, vec![pod("Running"), pod("Pending"), pod("Failed")])].into();
        let used =
            |pods: &str, boats: &str| json!({"pods": pods, "count/boats.example.com": boats});
        let mut status = json!({"hard": {"pods": "5"}, "used": used("4", "1")});
        let writes = (0..9).map_while(|_| {
            let quota = quota(status.clone());
            let startup = [(None, "4"), (Some(2), "4"), (Some(2), "0")];
            status = startup.into_iter().find_map(|(boats, pods)| {
                plan(
                    &quota,
                    &count(&quota, &charges, |_, _| boats, Timestamp::UNIX_EPOCH),
                    &recent(pods),
                )
                .status
            })?;
            Some(status["used"].clone())
        });
        assert_eq!(writes.collect::<Vec<_>>(), [used("4", "1"), used("4", "2"), used("2", "2")]);
    }
}
