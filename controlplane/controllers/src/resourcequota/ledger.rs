//! The running sums of one namespace's quotas.
//!
//! Each object's charge is kept, so that recording the same state twice changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::jiff::Timestamp;
use kijabi_common::clock::Instant;
use kijabi_model::quantity::{Format, Quantity};
use kijabi_model::quota::{Amounts, Charge, Quota, Sort};
use serde_json::Value;

use super::usage::Usage;
use crate::gc::{CountChange, ObjectCounts};

/// The sorts that are charged by their content. All others are only counted.
pub(super) const CHARGED: [Sort; 4] = [Sort::Pod, Sort::Service, Sort::Claim, Sort::ResourceClaim];

/// By sort and uid.
type Charges = BTreeMap<Sort, BTreeMap<String, Charge>>;

#[derive(Default)]
pub(super) struct Ledger {
    /// Has an entry for each sort that is followed.
    pub(super) charges: Charges,
    /// The sorts whose earlier objects are all recorded.
    pub(super) complete: BTreeSet<Sort>,
    /// The terminating pods by uid, with their names and the last moment at which they are charged.
    pub(super) terminating: BTreeMap<String, (String, Timestamp)>,
    /// By uid of the quota.
    pub(super) accounts: BTreeMap<String, Account>,
}

pub(super) struct Account {
    /// As last observed. Its scopes never change.
    pub(super) quota: Quota,
    pub(super) version: u64,
    /// By resource name. A kind that has not listed has no entry.
    pub(super) usages: BTreeMap<String, Usage>,
    /// The group and kind of each name that only counts objects.
    kinds: BTreeMap<String, (String, String)>,
}

/// The group and plural whose objects a name counts, if it is such a name.
pub(super) fn resource_of(name: &str) -> (&str, &str) {
    let resource = name.strip_prefix("count/").unwrap_or(name);
    resource.split_once('.').map_or(("", resource), |(plural, group)| (group, plural))
}

fn units(count: usize) -> Quantity {
    Quantity::from_units(i64::try_from(count).unwrap_or(i64::MAX), Format::Decimal)
}

fn amount(charge: Option<&Charge>, quota: &Quota, name: &str) -> Quantity {
    let selected = charge.filter(|charge| quota.selects(charge));
    selected.and_then(|charge| charge.usage.get(name).copied()).unwrap_or(Quantity::ZERO)
}

fn total(charges: &Charges, quota: &Quota, name: &str) -> Quantity {
    let all = charges.values().flat_map(BTreeMap::values);
    all.fold(Quantity::ZERO, |sum, charge| sum.plus(amount(Some(charge), quota, name)))
}

// === impl Ledger ===

impl Ledger {
    /// Records an object's charge at `version`, or that it is gone. Returns whether a sum changed.
    pub(super) fn record(
        &mut self,
        sort: &Sort,
        uid: &str,
        charge: Option<Charge>,
        version: u64,
    ) -> bool {
        let Some(all) = self.charges.get_mut(sort) else { return false };
        let old = match charge {
            Some(charge) => all.insert(uid.to_owned(), charge),
            None => all.remove(uid),
        };
        let (new, mut changed) = (self.charges[sort].get(uid), false);
        for Account { quota, usages, .. } in self.accounts.values_mut() {
            for (name, usage) in usages {
                let (before, after) = (amount(old.as_ref(), quota, name), amount(new, quota, name));
                if before == after {
                    continue;
                }
                // A sum that has saturated no longer says what it was made of.
                let seen = if usage.seen().plus(units(1)) == usage.seen() {
                    total(&self.charges, quota, name)
                } else {
                    usage.seen().minus(before).plus(after)
                };
                usage.see(seen, version);
                changed = true;
            }
        }
        changed
    }

    /// The same for a kind that is only counted.
    pub(super) fn record_count(&mut self, change: &CountChange<'_>) -> bool {
        let mut changed = false;
        for Account { kinds, usages, .. } in self.accounts.values_mut() {
            for (name, (group, kind)) in &*kinds {
                if (group.as_str(), kind.as_str()) == (change.group, change.kind)
                    && let Some(usage) = usages.get_mut(name)
                {
                    usage.see(units(change.count), change.version);
                    changed = true;
                }
            }
        }
        changed
    }

    /// Takes a quota at `version`, and starts the sums that it lacks. The sorts that it limits must be
    /// complete.
    pub(super) fn observe(
        &mut self,
        (uid, version): (&str, u64),
        quota: Quota,
        (counts, namespace): (&ObjectCounts, &str),
        now: Instant,
    ) {
        let account = self.accounts.entry(uid.to_owned()).or_insert_with(|| Account {
            quota: quota.clone(),
            version,
            usages: BTreeMap::new(),
            kinds: BTreeMap::new(),
        });
        // A name that is still in the status keeps its history, in case it is limited again.
        let stays =
            |name: &String| quota.wanted.contains_key(name) || quota.used.contains_key(name);
        account.usages.retain(|name, _| stays(name));
        account.kinds.retain(|name, _| stays(name));
        if version != account.version {
            for (name, usage) in &mut account.usages {
                usage.observe(quota.used.get(name).copied(), now);
            }
        }
        for name in quota.wanted.keys() {
            if account.usages.contains_key(name) && !account.counts_another_kind(name, counts) {
                continue;
            }
            let seen = if CHARGED.iter().any(|sort| sort.counts(name)) {
                Some(total(&self.charges, &quota, name))
            } else {
                account.start_count(name, counts, namespace)
            };
            if let Some(seen) = seen {
                let usage = Usage::new(seen, quota.used.get(name).copied(), now);
                account.usages.insert(name.clone(), usage);
            }
        }
        (account.quota, account.version) = (quota, version);
    }
}

// === impl Account ===

impl Account {
    /// Whether the definition behind `name` was created again with another kind.
    fn counts_another_kind(&self, name: &str, counts: &ObjectCounts) -> bool {
        let (group, plural) = resource_of(name);
        let known = self.kinds.get(name);
        known.is_some_and(|it| counts.resource(group, plural).is_some_and(|now| now.kind != it.1))
    }

    /// How many objects `name` counts, if that is known.
    fn start_count(
        &mut self,
        name: &str,
        counts: &ObjectCounts,
        namespace: &str,
    ) -> Option<Quantity> {
        let (group, plural) = resource_of(name);
        let charge = Charge::of(group, plural, &Value::Null, Timestamp::UNIX_EPOCH);
        let resource = counts.resource(group, plural).filter(|_| charge.sort.counts(name))?;
        if !self.quota.selects(&charge) {
            return Some(Quantity::ZERO);
        }
        self.kinds.insert(name.to_owned(), (resource.group, resource.kind));
        counts.count(group, plural, namespace).map(units)
    }

    /// When each limited name that needs a barrier does so.
    pub(super) fn due(&self, now: Instant) -> impl Iterator<Item = (&String, &Usage, Instant)> {
        let limited = self.usages.iter().filter(|(name, _)| self.quota.wanted.contains_key(*name));
        limited.filter_map(move |(name, usage)| Some((name, usage, usage.due(now)?)))
    }

    /// What `status.used` should be. A name gets its first count only if it is `current`.
    pub(super) fn used(&self, current: &BTreeMap<String, u64>) -> Amounts {
        let each = self.quota.wanted.keys().filter_map(|name| {
            let used = self.quota.used.get(name).copied();
            let usage = self.usages.get(name);
            let usage = usage.filter(|_| used.is_some() || current.contains_key(name));
            Some((name.clone(), usage.map(|usage| usage.wanted(used)).or(used)?))
        });
        each.collect()
    }

    /// See [`Usage::note_debt`].
    pub(super) fn note_debts(&mut self) -> bool {
        self.usages.values_mut().map(Usage::note_debt).filter(|owes| *owes).count() > 0
    }

    pub(super) fn forgive_debts(&mut self) {
        self.usages.values_mut().for_each(Usage::forgive_debt);
    }

    /// The controller's write has led to this quota.
    pub(super) fn written(&mut self, quota: Quota, version: u64) {
        for (name, usage) in &mut self.usages {
            usage.written(quota.used.get(name).copied());
            usage.forgive_debt();
        }
        self.usages.retain(|name, _| quota.wanted.contains_key(name));
        self.kinds.retain(|name, _| quota.wanted.contains_key(name));
        (self.quota, self.version) = (quota, version);
    }

    pub(super) fn maybe_written(&mut self, used: &Amounts) {
        for (name, usage) in &mut self.usages {
            usage.maybe_written(used.get(name).copied());
        }
    }
}

#[cfg(test)]
mod tests {
    use kijabi_model::quota::to_map;
    use serde_json::json;

    use super::*;

    fn ledger(spec: Value, used: Value) -> Ledger {
        let quota = Quota::of(&json!({"spec": spec, "status": {"used": used}}));
        let mut ledger = Ledger::default();
        ledger.charges.entry(Sort::Pod).or_default();
        let now = kijabi_common::clock::now();
        ledger.observe(("q", 1), quota, (&ObjectCounts::default(), "g"), now);
        ledger
    }

    fn record(ledger: &mut Ledger, uid: &str, memory: &str, phase: &str) -> bool {
        let containers = json!([{"resources": {"requests": {"memory": memory}}}]);
        let pod = json!({"spec": {"containers": containers}, "status": {"phase": phase}});
        ledger.record(&Sort::Pod, uid, Some(Charge::of("", "pods", &pod, Timestamp::UNIX_EPOCH)), 2)
    }

    fn used(ledger: &Ledger, current: &[&str]) -> Value {
        let current = current.iter().map(|name| ((*name).to_owned(), 1)).collect();
        to_map(&ledger.accounts["q"].used(&current))
    }

    #[test]
    fn sums_follow_objects_and_what_is_not_known_stays() {
        let hard = json!({"pods": "9", "memory": "9Gi", "count/boats.example.com": "2"});
        let before = json!({"pods": "2", "count/boats.example.com": "1"});
        let mut ledger = ledger(json!({"hard": hard}), before);
        assert!(record(&mut ledger, "a", "1Gi", "Pending"));
        assert!(!record(&mut ledger, "a", "1Gi", "Running"));
        assert!(record(&mut ledger, "b", "2Gi", "Running"));
        assert!(record(&mut ledger, "a", "1Gi", "Failed"));
        assert_eq!(used(&ledger, &[]), json!({"pods": "1", "count/boats.example.com": "1"}));
        assert_eq!(used(&ledger, &["memory"])["memory"], "2Gi");
    }

    #[test]
    fn a_pod_outside_the_scope_changes_nothing() {
        let spec = json!({"hard": {"pods": "9"}, "scopes": ["BestEffort"]});
        assert!(!record(&mut ledger(spec, json!({"pods": "0"})), "a", "1Gi", "Running"));
    }

    #[test]
    fn an_amount_too_large_to_add_hides_no_other() {
        let mut ledger = ledger(json!({"hard": {"memory": "9Gi"}}), json!({"memory": "0"}));
        record(&mut ledger, "a", "1Gi", "Running");
        record(&mut ledger, "b", "1e99", "Running");
        ledger.record(&Sort::Pod, "b", None, 0);
        assert_eq!(used(&ledger, &[])["memory"], "1Gi");
    }
}
