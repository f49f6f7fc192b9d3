//! Kubernetes' bootstrap FlowSchemas and PriorityLevelConfigurations.
//!
//! The mandatory ones are fixed, except for the limits of `exempt`. An administrator may override
//! the suggested ones.

use serde_json::{Value, json};

/// The annotation that says whether the server keeps an object's spec at its default.
pub const AUTOUPDATE: &str = "apf.kubernetes.io/autoupdate-spec";
/// The priority level and schema of requests that are never queued.
pub const EXEMPT: &str = "exempt";
/// The priority level and schema of requests that match no other schema.
pub const CATCH_ALL: &str = "catch-all";

/// The shares, lendable percent, queue count and hand size of each suggested level.
const LEVELS: [(&str, [i64; 4]); 6] = [
    ("system", [30, 33, 64, 6]),
    ("node-high", [40, 25, 64, 6]),
    ("leader-election", [10, 0, 16, 4]),
    ("workload-high", [40, 50, 128, 6]),
    ("workload-low", [100, 90, 128, 6]),
    ("global-default", [20, 50, 128, 6]),
];

fn object(name: &str, spec: &Value) -> Value {
    json!({"metadata": {"name": name, "annotations": {AUTOUPDATE: "true"}}, "spec": spec})
}

/// The mandatory levels.
pub fn mandatory_levels() -> Vec<Value> {
    let none = json!({"nominalConcurrencyShares": 0, "lendablePercent": 0});
    let least = json!({"nominalConcurrencyShares": 5, "lendablePercent": 0,
        "limitResponse": {"type": "Reject"}});
    vec![
        object(CATCH_ALL, &json!({"type": "Limited", "limited": least})),
        object(EXEMPT, &json!({"type": "Exempt", "exempt": none})),
    ]
}

/// The suggested levels.
pub fn suggested_levels() -> Vec<Value> {
    let level = |(name, [shares, lendable, queues, hand]): &(&str, [i64; 4])| {
        let queuing = json!({"queues": queues, "handSize": hand, "queueLengthLimit": 50});
        let limited = json!({"nominalConcurrencyShares": shares, "lendablePercent": lendable,
            "limitResponse": {"type": "Queue", "queuing": queuing}});
        object(name, &json!({"type": "Limited", "limited": limited}))
    };
    LEVELS.iter().map(level).collect()
}

fn schema(name: &str, level: &str, precedence: i64, method: &str, rule: &Value) -> Value {
    let mut spec = json!({"priorityLevelConfiguration": {"name": level},
        "matchingPrecedence": precedence, "rules": [rule]});
    if !method.is_empty() {
        spec["distinguisherMethod"] = json!({"type": method});
    }
    object(name, &spec)
}

fn groups(names: &[&str]) -> Value {
    names.iter().map(|name| json!({"kind": "Group", "group": {"name": name}})).collect()
}

fn user(name: &str) -> Value {
    json!({"kind": "User", "user": {"name": name}})
}

fn system_accounts() -> Value {
    json!({"kind": "ServiceAccount", "serviceAccount": {"name": "*", "namespace": "kube-system"}})
}

/// A rule that matches every request of these subjects.
fn all_of(subjects: &Value) -> Value {
    json!({"subjects": subjects,
        "resourceRules": [{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"],
            "namespaces": ["*"], "clusterScope": true}],
        "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}]})
}

/// The mandatory schemas.
pub fn mandatory_schemas() -> Vec<Value> {
    let everybody = groups(&["system:unauthenticated", "system:authenticated"]);
    vec![
        schema(EXEMPT, EXEMPT, 1, "", &all_of(&groups(&["system:masters"]))),
        schema(CATCH_ALL, CATCH_ALL, 10_000, "ByUser", &all_of(&everybody)),
    ]
}

/// The suggested schemas.
pub fn suggested_schemas() -> Vec<Value> {
    let everybody = groups(&["system:unauthenticated", "system:authenticated"]);
    let nodes = groups(&["system:nodes"]);
    let (controllers, scheduler) =
        (user("system:kube-controller-manager"), user("system:kube-scheduler"));
    let leases = |verbs: &[&str]| {
        json!({"verbs": verbs, "apiGroups": ["coordination.k8s.io"], "resources": ["leases"],
            "namespaces": ["*"]})
    };
    let probes = json!({"subjects": everybody, "nonResourceRules":
        [{"verbs": ["get"], "nonResourceURLs": ["/healthz", "/readyz", "/livez"]}]});
    let elections = json!({"subjects": [controllers, scheduler, system_accounts()],
        "resourceRules": [leases(&["get", "create", "update"])]});
    let heartbeats = json!({"subjects": nodes, "resourceRules": [
        {"verbs": ["*"], "apiGroups": [""], "resources": ["nodes", "nodes/status"],
            "namespaces": ["*"], "clusterScope": true},
        leases(&["*"])]});
    let accounts = groups(&["system:serviceaccounts"]);
    let high = "workload-high";
    vec![
        schema("system-nodes", "system", 500, "ByUser", &all_of(&nodes)),
        schema("system-node-high", "node-high", 400, "ByUser", &heartbeats),
        schema("probes", EXEMPT, 2, "", &probes),
        schema("system-leader-election", "leader-election", 100, "ByUser", &elections),
        schema("kube-controller-manager", high, 800, "ByNamespace", &all_of(&json!([controllers]))),
        schema("kube-scheduler", high, 800, "ByNamespace", &all_of(&json!([scheduler]))),
        schema(
            "kube-system-service-accounts",
            high,
            900,
            "ByNamespace",
            &all_of(&json!([system_accounts()])),
        ),
        schema("service-accounts", "workload-low", 9_000, "ByUser", &all_of(&accounts)),
        schema("global-default", "global-default", 9_900, "ByUser", &all_of(&everybody)),
    ]
}

#[cfg(test)]
mod tests {
    use super::super::{FlowSchema, PriorityLevelConfiguration};
    use super::*;
    use crate::strategy::Strategy;

    #[test]
    fn defaults_are_valid_and_complete() {
        let check = |rules: &dyn Strategy, all: Vec<Value>| {
            for object in all {
                let mut full = object.clone();
                rules.default(&mut full);
                assert_eq!(full, object, "nothing is left to be filled in");
                assert_eq!(rules.validate_create(&object), [], "{object}");
            }
        };
        check(&PriorityLevelConfiguration, [mandatory_levels(), suggested_levels()].concat());
        check(&FlowSchema, [mandatory_schemas(), suggested_schemas()].concat());
    }
}
