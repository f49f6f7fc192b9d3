//! Tests of the diagnostic rules on fixture clusters.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::facts::{Query, ReadError};
use super::*;
use crate::resources::Resource;

const NOW: i64 = 1_800_000_000;
const PODS: &str = "n/pods?";
const WORKLOAD: &str = "deployments/web";
const FAILURES: &str = "/history/failures";

fn ago(seconds: i64) -> Value {
    json!(Timestamp::from_second(NOW - seconds).unwrap())
}

fn metadata(name: &str, age: i64) -> Value {
    json!({"name": name, "namespace": "n", "uid": name, "creationTimestamp": ago(age)})
}

/// Answers by a part of their path; later ones win, and null is 404. All else is forbidden.
struct Cluster(Vec<(&'static str, Value)>);

impl Cluster {
    /// A Deployment whose one pod has been ready for ten minutes, behind a Service and an Ingress.
    fn new() -> Self {
        let mut pod = json!({"metadata": metadata("web-1-a", 600),
            "spec": {"restartPolicy": "Always", "nodeName": "a", "dnsPolicy": "ClusterFirst", "containers": [{"name": "c"}]},
            "status": {"phase": "Running",
                "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": ago(590)}],
                "containerStatuses": [{"name": "c", "state": {"running": {"startedAt": ago(600)}}}]}});
        pod["metadata"]["labels"] = json!({"app": "web", "pod-template-hash": "1"});
        pod["metadata"]["ownerReferences"] =
            json!([{"kind": "ReplicaSet", "name": "web-1", "controller": true}]);
        let workload = json!({"metadata": metadata("web", 600),
            "spec": {"replicas": 1, "selector": {"matchLabels": {"app": "web"}}},
            "status": {"replicas": 1, "readyReplicas": 1, "updatedReplicas": 1}});
        let service = json!({"metadata": metadata("web", 600),
            "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 80}]}});
        let ingress = json!({"metadata": metadata("web", 600),
            "spec": {"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}});
        Self(vec![(WORKLOAD, workload), ("services/web", service), ("ingresses/web", ingress)])
            .list(PODS, [pod])
    }

    fn with(mut self, path: &'static str, answer: Value) -> Self {
        self.0.push((path, answer));
        self
    }

    fn list(self, path: &'static str, items: impl IntoIterator<Item = Value>) -> Self {
        self.with(path, json!({"items": Value::from_iter(items)}))
    }

    fn edit(mut self, path: &str, change: impl FnOnce(&mut Value)) -> Self {
        change(&mut self.0.iter_mut().rfind(|it| it.0 == path).unwrap().1);
        self
    }

    fn pod(self, change: impl FnOnce(&mut Value)) -> Self {
        self.edit(PODS, |it| change(&mut it["items"][0]))
    }

    fn logging(self, line: &str) -> Self {
        self.with(
            "/log?",
            [30, 20, 10, 0]
                .map(|age| format!("{} {line}\n", ago(age).as_str().unwrap()))
                .concat()
                .into(),
        )
    }

    fn failing(self, count: i64, age: i64, mut item: Value) -> Self {
        (item["count"], item["last"]) = (count.into(), ((NOW - age) * 1_000).into());
        self.list(FAILURES, [item])
    }

    fn read(&self, path: &str) -> Result<Value, ReadError> {
        let found = self
            .0
            .iter()
            .rfind(|it| path.contains(it.0) && it.0.contains("/at/") == path.contains("/at/"));
        match found.map(|it| it.1.clone()) {
            Some(answer) if !answer.is_null() => Ok(answer),
            other => {
                Err(ReadError { code: Some(other.map_or(403, |_| 404)), message: "refused".into() })
            }
        }
    }

    /// `healthy` of the object called `web`, whose answer must have these words.
    #[track_caller]
    fn of(&self, resource: &str, words: &str) -> Option<bool> {
        let mut catalog = Catalog::default();
        for (group, plural, kind) in [
            ("apps", "deployments", "Deployment"),
            ("", "services", "Service"),
            ("networking.k8s.io", "ingresses", "Ingress"),
        ] {
            let spec = json!({"group": group, "scope": "Namespaced", "names": {"plural": plural, "kind": kind}});
            catalog.add(Resource::defined_by(&json!({"spec": spec})));
        }
        let target = catalog.named(resource).unwrap().target("n", "web");
        let mut facts = Facts { now: Timestamp::from_second(NOW).unwrap(), ..Facts::default() };
        loop {
            let answer = verdict(&facts, &catalog, &target, &self.read(&target.path()).unwrap());
            if facts.wanted.borrow().is_empty() {
                let text = format!("{} {:?}", json!(answer), answer.coverage());
                assert!(text.contains(words), "{text}");
                return answer.verdict.into();
            }
            for query in facts.wanted.take() {
                let (Query::Json(path)
                | Query::Metadata(path)
                | Query::MetadataList(path)
                | Query::Log(path)
                | Query::Refusals(path)) = &query;
                facts.known.insert(query.clone(), self.read(path));
            }
        }
    }

    #[track_caller]
    fn says(&self, words: &str) -> Option<bool> {
        self.of("deployments", words)
    }
}

#[test]
fn a_healthy_verdict_names_what_it_could_not_read() {
    assert_eq!(
        Cluster::new().logging("GET /").says("examined: status, logs, pods; not available: events"),
        Some(true)
    );
}

#[test]
fn the_status_is_checked_against_the_pods() {
    let empty = Cluster::new().list("n/pods", []);
    assert_eq!(empty.says("outdated status"), Some(false));
    assert_eq!(empty.of("ingresses", "app=web matches no running pod"), Some(false));
    assert_eq!(Cluster::new().of("services", "no readiness probe tries it"), None);
    let surge = Cluster::new().edit(WORKLOAD, |it| it["status"]["replicas"] = 2.into());
    assert_eq!(surge.says("1 of 2 pods are up to date"), Some(false));
    let unready = Cluster::new().logging("waiting for a peer").pod(|it| {
        it["status"]["conditions"] = json!([]);
        it["spec"]["containers"][0]["startupProbe"] = json!({});
    });
    assert_eq!(unready.says("log: waiting for a peer"), Some(false));
}

#[test]
fn a_lost_volume_is_named_until_the_node_has_got_past_it() {
    let event = |reason: &str, part: &str, age: i64| {
        json!({"reason": reason, "message": "the data is missing", "type": "Warning",
            "lastTimestamp": ago(age), "involvedObject": {"fieldPath": part}})
    };
    let killed = |pulled: i64| {
        let events = [event("FailedMount", "", 20), event("Pulled", "spec.containers{c}", pulled)];
        Cluster::new().list("events", events).pod(|it| {
            it["status"]["conditions"][0]["status"] = "False".into();
            it["status"]["containerStatuses"][0]["state"] =
                json!({"terminated": {"exitCode": 137}});
        })
    };
    // The first line below the pod's own.
    assert_eq!(killed(600).says(r#""details":["FailedMount: the data is missing"#), Some(false));
    assert_eq!(killed(10).says(r#""details":["container c"#), Some(false));
}

#[test]
fn evictions_are_a_fault_while_they_recur_with_this_template() {
    let evicted = |name: &str, ages: &[i64]| {
        Cluster::new().list("events", ages.iter().map(|age| json!({"reason": "Evicted", "message": "too large",
            "lastTimestamp": ago(*age), "involvedObject": {"kind": "Pod", "name": name, "uid": age.to_string()}})))
    };
    assert_eq!(
        evicted("web-1-b", &[10, 40]).says("evicted 2 times, last 10s ago: too large"),
        Some(false)
    );
    assert_eq!(
        evicted("web-1-b", &[10, 40]).of("ingresses", "deployment/web: its pods"),
        Some(false)
    );
    assert_eq!(evicted("web-1-b", &[10]).says("hint: "), None);
    assert_eq!(evicted("web-1-b", &[5_000, 5_030]).says("note: "), Some(true));
    assert_eq!(evicted("web-0-b", &[10, 40]).says(""), Some(true));
}

#[test]
fn warnings_of_a_start_do_not_count() {
    for (age, healthy) in [(595, Some(true)), (20, None)] {
        let event = json!({"type": "Warning", "reason": "Unhealthy", "count": 9, "lastTimestamp": ago(age),
            "involvedObject": {"kind": "Pod", "uid": "web-1-a"}});
        assert_eq!(Cluster::new().list("events", [event]).says(""), healthy);
    }
}

#[test]
fn a_fight_takes_two_writers_and_two_round_trips() {
    let written = |users: [&str; 2], values: &[i64]| {
        let changes = values.windows(2).enumerate().rev().map(|(at, it)| {
            json!({"time": ago(9), "resource": "",
            "name": "web", "operation": "updated", "user": users[at % 2],
            "actor": if users[at % 2].starts_with("system:") { "program" } else { "" },
            "before": {"spec": {"replicas": it[0]}}, "after": {"spec": {"replicas": it[1]}}})
        });
        Cluster::new().list("resource=deployments", changes)
    };
    assert_eq!(written(["a", "b"], &[1, 2, 1, 3, 1]).says("a sets it to 3, b to 1"), Some(false));
    assert_eq!(written(["a", "a"], &[1, 2, 1, 2, 1]).says("back and forth"), Some(true));
    assert_eq!(written(["a", "b"], &[1, 2, 3, 4, 5]).says(""), Some(true));
    assert_eq!(written(["a", "b"], &[1, 2, 1]).says(""), Some(true));
    assert_eq!(written(["a", "system:serviceaccount:n:gitops"], &[1, 2, 1]).says("reverted"), None);
}

#[test]
fn stale_configuration_is_a_fault_only_if_the_used_key_is_known_to_differ() {
    let map =
        |age, a: &str| json!({"metadata": metadata("settings", age), "data": {"a": a, "b": age}});
    let reading = |map| {
        Cluster::new().with("configmaps/settings", map).pod(|it| {
            it["spec"]["containers"][0]["env"] =
                json!([{"valueFrom": {"configMapKeyRef": {"name": "settings", "key": "a"}}}]);
        })
    };
    assert_eq!(reading(map(700, "old")).says("ConfigMaps"), Some(true));
    assert_eq!(reading(map(9, "new")).says("hint: ConfigMap settings is newer"), None);
    assert_eq!(
        reading(map(9, "new")).with("/at/", map(700, "old")).says("rollout restart"),
        Some(false)
    );
    assert_eq!(reading(map(9, "old")).with("/at/", map(700, "old")).says(""), Some(true));
    assert_eq!(reading(Value::Null).says("no new pod can start"), Some(false));
}

#[test]
fn a_log_is_a_fault_only_with_other_evidence() {
    let failing = || Cluster::new().logging("lookup db.data.svc: no such host");
    assert_eq!(failing().says("no such host"), None);
    assert_eq!(failing().with("services/db", Value::Null).says("does not exist"), Some(false));
    assert_eq!(
        failing().pod(|it| it["spec"]["hostNetwork"] = true.into()).says("ClusterFirstWithHostNet"),
        Some(false)
    );
}

#[test]
fn refusals_and_lookups_count_while_they_go_on() {
    for (source, key, count, age, healthy) in [
        ("authorization", "list pods", 5, 10, Some(false)),
        ("admission", "CREATE pods", 1, 10, None),
        ("authorization", "list pods", 5, 400, Some(true)),
        ("dns", "db.data.svc", 5, 10, Some(false)),
        ("dns", "updates.example.com", 50, 10, Some(true)),
    ] {
        let item = json!({"source": source, "resource": "pods", "uid": "web-1-a", "key": key, "message": key});
        assert_eq!(Cluster::new().failing(count, age, item).says(key), healthy, "{source} {key}");
    }
}

#[test]
fn a_route_is_down_until_it_succeeds_or_its_backend_changes() {
    for (code, successes, age, start) in [
        (502, 0, 9, "\""),
        (502, 4, 9, "hint: "),
        (502, 900, 9, "note: "),
        (502, 0, 595, "note: "),
        (404, 0, 9, "hint: "),
    ] {
        let item =
            json!({"uid": "web", "code": code, "successes": successes, "recovered": successes > 0});
        let healthy =
            Cluster::new().failing(5, age, item).of("ingresses", &format!("{start}requests for"));
        assert_eq!(healthy, (start == "\"").then_some(false));
    }
}

#[test]
fn only_the_latest_revision_of_a_release_counts() {
    for (status, age, healthy) in [
        ("deployed", 400, Some(true)),
        ("pending-upgrade", 9, None),
        ("pending-upgrade", 400, Some(false)),
    ] {
        let records = [("9", "failed"), ("10", status)].map(|(version, status)| json!({"metadata": {"namespace": "n",
            "creationTimestamp": ago(age), "labels": {"name": "shop", "version": version, "status": status}}}));
        let cluster = Cluster::new().list("secrets", records).edit(WORKLOAD, |it| {
            it["metadata"]["annotations"] = json!({"meta.helm.sh/release-name": "shop"});
        });
        assert_eq!(cluster.says("Helm release"), healthy);
    }
}

#[test]
fn a_workload_behind_a_failing_route_is_not_called_healthy() {
    let cluster = Cluster::new().failing(5, 9, json!({"uid": "web", "code": 502}));
    let [service, ingress] = ["services/web", "ingresses/web"].map(|it| cluster.read(it).unwrap());
    let mut cluster = cluster.edit(WORKLOAD, |it| it["metadata"]["labels"] = json!({"app": "web"}));
    cluster.0.splice(
        ..0,
        [("services", json!({"items": [service]})), ("ingresses", json!({"items": [ingress]}))],
    );
    assert_eq!(cluster.says("hint: ingress/web: requests for"), None);
}

#[test]
fn an_egress_policy_is_a_fault_only_if_it_contradicts_itself() {
    let allowing = |port: u16| {
        let peer = json!({"podSelector": {"matchLabels": {"app": "web"}}});
        let rule = json!({"to": [peer], "ports": [{"protocol": "TCP", "port": port}]});
        let policy =
            json!({"spec": {"podSelector": {}, "policyTypes": ["Egress"], "egress": [rule]}});
        let ports = json!([{"protocol": "TCP", "port": 80, "targetPort": 8080}]);
        let service = json!({"spec": {"selector": {"app": "web"}, "ports": ports}});
        let pods = Cluster::new().read(PODS).unwrap();
        Cluster::new()
            .with("n/pods", pods)
            .list("networkpolicies", [policy])
            .list("n/services", [service])
    };
    assert_eq!(allowing(80).says("must name its pods' port 8080"), Some(false));
    assert_eq!(allowing(8080).says("blocks DNS"), None);
}
