//! ResourceQuota arithmetic, shared by admission and the quota controller.
//!
//! `status.hard` is enforced, not `spec.hard`, so a quota without a status limits nothing yet.

mod charge;
mod extended;
mod limited;
mod scope;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

pub use charge::{Charge, Sort};
pub use extended::extended_claim_owner;
pub use limited::LimitedResource;

use self::scope::Scope;
use crate::look::Look;
use crate::pod_resources::amount;
use crate::quantity::Quantity;

/// Amounts by the names that quotas use.
pub type Amounts = BTreeMap<String, Quantity>;

/// A ResourceQuota.
#[derive(Clone, Debug)]
pub struct Quota {
    /// Its name.
    pub name: String,
    /// `status.hard`, the enforced limits.
    pub hard: Amounts,
    /// `status.used`.
    pub used: Amounts,
    /// `spec.hard`, the desired limits.
    pub wanted: Amounts,
    scopes: Vec<Scope>,
}

/// Parses a resource list.
pub fn amounts(map: &Value) -> Amounts {
    let each = map.as_object().into_iter().flatten();
    each.filter_map(|(name, value)| Some((name.clone(), amount(value)?))).collect()
}

/// Serializes a resource list.
pub fn to_map(amounts: &Amounts) -> Value {
    let each = amounts.iter().map(|(name, amount)| (name.clone(), amount.to_string().into()));
    Value::Object(each.collect::<Map<_, _>>())
}

impl Quota {
    /// Reads a ResourceQuota object.
    pub fn of(object: &Value) -> Self {
        let (spec, status) = (object.get_or_null("spec"), object.get_or_null("status"));
        let plain = spec.list("scopes").iter().filter_map(Value::as_str).map(Scope::exists);
        let selector = spec.get_or_null("scopeSelector").list("matchExpressions");
        Self {
            name: object.get_or_null("metadata").text("name").to_owned(),
            hard: amounts(status.get_or_null("hard")),
            used: amounts(status.get_or_null("used")),
            wanted: amounts(spec.get_or_null("hard")),
            scopes: plain.chain(selector.iter().map(Scope::of)).collect(),
        }
    }

    /// Whether an object is in all of the quota's scopes.
    pub fn selects(&self, charge: &Charge) -> bool {
        self.scopes.iter().all(|scope| scope.holds_for(charge))
    }

    fn concerns(&self, charge: &Charge) -> bool {
        self.selects(charge) && self.hard.keys().any(|name| charge.sort.counts(name))
    }

    /// The usage after adding `more`, or the message that the quota is exceeded.
    fn with(&self, more: &Amounts) -> Result<Amounts, String> {
        let more: Amounts =
            more.iter().filter(|(name, _)| self.hard.contains_key(*name)).map(owned).collect();
        let used = sum(&self.used, &more);
        let exceeds = |name: &&String| used.get(*name) > self.hard.get(*name);
        let exceeded: BTreeSet<&String> = more.keys().filter(exceeds).collect();
        if exceeded.is_empty() {
            return Ok(used);
        }
        let shown = |all: &Amounts| {
            let those = all.iter().filter(|(name, _)| exceeded.contains(name));
            those.map(|(name, amount)| format!("{name}={amount}")).collect::<Vec<_>>().join(",")
        };
        Err(format!(
            "exceeded quota: {}, requested: {}, used: {}, limited: {}",
            self.name,
            shown(&more),
            shown(&self.used),
            shown(&self.hard)
        ))
    }
}

fn owned((name, amount): (&String, &Quantity)) -> (String, Quantity) {
    (name.clone(), *amount)
}

/// Adds two resource lists.
pub fn sum(one: &Amounts, other: &Amounts) -> Amounts {
    let mut sum = one.clone();
    for (name, amount) in other {
        let total = sum.get(name).map_or(*amount, |have| have.plus(*amount));
        sum.insert(name.clone(), total);
    }
    sum
}

/// Charges a new or updated object to every matching quota. Quotas are changed only if all admit
/// it. Returns whether any changed.
pub fn admit(quotas: &mut [Quota], now: &Charge, before: Option<&Charge>) -> Result<bool, String> {
    let concerned: Vec<usize> = (0..quotas.len()).filter(|at| quotas[*at].concerns(now)).collect();
    for quota in concerned.iter().map(|at| &quotas[*at]) {
        let names: Vec<&str> =
            quota.hard.keys().map(String::as_str).filter(|name| now.sort.counts(name)).collect();
        if let Some(lacking) = now.missing_constraints(&names) {
            return Err(format!("failed quota: {}: {lacking}", quota.name));
        }
        if names.iter().any(|name| !quota.used.contains_key(*name)) {
            let names = names.join(",");
            return Err(format!("status unknown for quota: {}, resources: {names}", quota.name));
        }
    }
    let negative = now.usage.iter().filter(|(_, amount)| amount.sign() < 0);
    let negative: Vec<&str> = negative.map(|(name, _)| name.as_str()).collect();
    if !concerned.is_empty() && !negative.is_empty() {
        return Err(format!("quota usage is negative for resource(s): {}", negative.join(",")));
    }
    let mut changes = Vec::new();
    for at in concerned {
        let counted = before.filter(|before| quotas[at].concerns(before));
        let more = now.increase_over(counted);
        if !more.is_empty() {
            let used = quotas[at].with(&more)?;
            if used != quotas[at].used {
                changes.push((at, used));
            }
        }
    }
    let changed = !changes.is_empty();
    for (at, used) in changes {
        quotas[at].used = used;
    }
    Ok(changed)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn quota(name: &str, hard: Value, used: Value, spec: Value) -> Quota {
        Quota::of(&json!({"metadata": {"name": name}, "spec": spec,
            "status": {"hard": hard, "used": used}}))
    }

    fn pod(spec: Value) -> Charge {
        Charge::of("", "pods", &json!({"spec": spec}), jiff::Timestamp::UNIX_EPOCH)
    }

    fn asking(cpu: &str) -> Charge {
        pod(json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]}))
    }

    #[test]
    fn a_claim_is_in_the_scope_of_each_attributes_class_that_it_names() {
        let gold = json!({"volumeAttributesClassName": "gold"});
        let moving = json!({"spec": gold, "status": {"currentVolumeAttributesClassName": "tin"}});
        let claims = [json!({}), json!({"spec": gold}), moving]
            .map(|it| Charge::of("", "persistentvolumeclaims", &it, jiff::Timestamp::UNIX_EPOCH));
        for (operator, selected) in [("In", [false, true, true]), ("NotIn", [true, false, true])] {
            let scope = json!({"scopeName": "VolumeAttributesClass", "operator": operator,
                "values": ["gold"]});
            let spec = json!({"scopeSelector": {"matchExpressions": [scope]}});
            let quota = quota("q", json!({}), json!({}), spec);
            assert_eq!(claims.each_ref().map(|it| quota.selects(it)), selected);
            assert!(!quota.selects(&asking("1")));
        }
    }

    #[test]
    fn pod_requests_are_charged_until_the_quota_is_exceeded() {
        let hard = json!({"pods": "3", "requests.cpu": "1", "count/secrets": "1"});
        let used = json!({"pods": "0", "requests.cpu": "0", "count/secrets": "1"});
        let mut all = [quota("q", hard, used, json!({}))];
        assert_eq!(admit(&mut all, &asking("600m"), None), Ok(true));
        assert_eq!(
            to_map(&all[0].used),
            json!({"pods": "1", "requests.cpu": "600m", "count/secrets": "1"})
        );
        let text = "exceeded quota: q, requested: requests.cpu=500m, used: requests.cpu=600m, \
                    limited: requests.cpu=1";
        assert_eq!(admit(&mut all, &asking("500m"), None), Err(text.into()));
        assert_eq!(to_map(&all[0].used)["pods"], "1");
    }

    #[test]
    fn unspecified_compute_resources_and_unknown_usage_are_rejected() {
        let mut all = [quota(
            "q",
            json!({"limits.cpu": "1", "requests.memory": "1Gi"}),
            json!({}),
            json!({}),
        )];
        let text = "failed quota: q: must specify limits.cpu for: a,b; requests.memory for: a,b";
        let two = pod(json!({"containers": [{"name": "b"}], "initContainers": [{"name": "a"}]}));
        assert_eq!(admit(&mut all, &two, None), Err(text.into()));
        let mut all = [quota("q", json!({"pods": "1"}), json!({}), json!({}))];
        let text = "status unknown for quota: q, resources: pods";
        assert_eq!(admit(&mut all, &two, None), Err(text.into()));
    }

    #[test]
    fn scopes_select_the_pods_that_are_counted() {
        let best_effort = pod(json!({"containers": [{"name": "c"}]}));
        let ends = pod(json!({"containers": [{"name": "c"}], "activeDeadlineSeconds": 5,
            "priorityClassName": "high"}));
        let afar = json!([{"topologyKey": "zone", "namespaceSelector": {}}]);
        let afar = json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": afar}});
        let afar = pod(json!({"containers": [{"name": "c"}], "affinity": afar}));
        let class = |operator: &str, values: Value| {
            json!({"scopeSelector": {"matchExpressions": [
                {"scopeName": "PriorityClass", "operator": operator, "values": values}]}})
        };
        for (spec, counted) in [
            (json!({}), [true, true, true, true]),
            (json!({"scopes": ["BestEffort"]}), [false, true, true, true]),
            (json!({"scopes": ["NotBestEffort"]}), [true, false, false, false]),
            (json!({"scopes": ["Terminating"]}), [false, false, true, false]),
            (json!({"scopes": ["NotTerminating", "BestEffort"]}), [false, true, false, true]),
            (json!({"scopes": ["CrossNamespacePodAffinity"]}), [false, false, false, true]),
            (class("In", json!(["high"])), [false, false, true, false]),
            (class("NotIn", json!(["high"])), [true, true, false, true]),
            (class("Exists", json!([])), [false, false, true, false]),
            (class("DoesNotExist", json!([])), [true, true, false, true]),
        ] {
            let quota = quota("q", json!({"pods": "9"}), json!({}), spec.clone());
            let got = [&asking("1"), &best_effort, &ends, &afar].map(|one| quota.concerns(one));
            assert_eq!(got, counted, "{spec}");
        }
    }

    #[test]
    fn a_service_update_is_charged_the_usage_delta() {
        let hard =
            json!({"services": "1", "services.nodeports": "1", "services.loadbalancers": "0"});
        let used =
            json!({"services": "1", "services.nodeports": "0", "services.loadbalancers": "0"});
        let mut all = [quota("q", hard, used, json!({}))];
        let service = |kind: &str, ports: usize| {
            let object = json!({"spec": {"type": kind, "ports": vec![json!({}); ports]}});
            Charge::of("", "services", &object, jiff::Timestamp::UNIX_EPOCH)
        };
        let old = service("ClusterIP", 1);
        assert_eq!(admit(&mut all, &service("ClusterIP", 2), Some(&old)), Ok(false));
        let refused = admit(&mut all, &service("LoadBalancer", 1), Some(&old)).unwrap_err();
        assert!(refused.contains("requested: services.loadbalancers=1,"), "{refused}");
        assert_eq!(admit(&mut all, &service("NodePort", 1), Some(&old)), Ok(true));
        assert_eq!(to_map(&all[0].used)["services.nodeports"], "1");
        let spec = json!({"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false,
            "ports": [{"port": 1, "nodePort": 30_001}, {"port": 2}]});
        let some = Charge::of("", "services", &json!({"spec": spec}), jiff::Timestamp::UNIX_EPOCH);
        assert_eq!(to_map(&some.usage)["services.nodeports"], "1", "one is asked for");
    }

    #[test]
    fn claims_count_by_their_class_and_other_objects_by_their_number() {
        let claim = json!({"spec": {"storageClassName": "gold",
            "resources": {"requests": {"storage": "5Gi"}}}});
        let claim = Charge::of("", "persistentvolumeclaims", &claim, jiff::Timestamp::UNIX_EPOCH);
        let gold = "gold.storageclass.storage.k8s.io/requests.storage";
        let hard = json!({"requests.storage": "9Gi", gold: "4Gi"});
        let mut all = [quota("q", hard, json!({"requests.storage": "0", gold: "0"}), json!({}))];
        let text = format!(
            "exceeded quota: q, requested: {gold}=5Gi, used: {gold}=0, limited: {gold}=4Gi"
        );
        assert_eq!(admit(&mut all, &claim, None), Err(text));
        for (group, plural, name) in [
            ("", "secrets", "secrets"),
            ("", "configmaps", "count/configmaps"),
            ("apps", "deployments", "count/deployments.apps"),
            ("example.com", "boats", "count/boats.example.com"),
        ] {
            let mut all = [quota("q", json!({name: "1"}), json!({name: "0"}), json!({}))];
            let one = Charge::of(group, plural, &json!({}), jiff::Timestamp::UNIX_EPOCH);
            assert_eq!(admit(&mut all, &one, None), Ok(true), "{name}");
            let text = format!(
                "exceeded quota: q, requested: {name}=1, used: {name}=1, limited: {name}=1"
            );
            assert_eq!(admit(&mut all, &one, None), Err(text));
        }
    }
}
