//! Tests of how configurations affect placement, and of their validation.

use serde_json::{Value, json};

use super::*;
use crate::pod::PodInfo;
use crate::testing::{World, node, pod, pod_object};

fn parse(mut fields: Value) -> Result<Config, String> {
    fields["apiVersion"] = json!(API_VERSION);
    fields["kind"] = json!("KubeSchedulerConfiguration");
    Config::parse(&fields.to_string())
}

fn args(plugin: &str, args: Value) -> Value {
    json!({"pluginConfig": [{"name": plugin, "args": args}]})
}

/// Places a pod in a cluster of a half-full node and an empty one.
fn place(profile: Value, spec: Value) -> Result<String, String> {
    let config = parse(json!({"profiles": [profile]})).unwrap();
    let labelled = |name| node(name, json!({"labels": {"name": name}}));
    let mut world = World::of(&[labelled("busy"), labelled("empty")]);
    world.own("web", json!({"app": "web"}));
    world.cluster.place(pod("old", json!({"requests": {"cpu": "2", "memory": "2Gi"}})), "busy");
    world
        .place(&PodInfo::compile_for(&pod_object("p", spec), config.profiles[DEFAULT_NAME].clone()))
}

fn busy_term() -> Value {
    json!({"matchExpressions": [{"key": "name", "operator": "In", "values": ["busy"]}]})
}

#[test]
fn scoring_strategies_spread_or_pack() {
    let ratio = |from: i32, to: i32| {
        json!({"type": "RequestedToCapacityRatio", "requestedToCapacityRatio":
        {"shape": [{"utilization": 0, "score": from}, {"utilization": 100, "score": to}]}})
    };
    for (strategy, expected) in [
        (json!({}), "empty"),
        (json!({"type": "MostAllocated"}), "busy"),
        (ratio(0, 10), "busy"),
        (ratio(10, 0), "empty"),
    ] {
        let profile = args("NodeResourcesFit", json!({"scoringStrategy": strategy}));
        assert_eq!(place(profile, json!({})).unwrap(), expected, "{strategy}");
    }
}

#[test]
fn plugins_can_be_disabled_and_weighted() {
    let prefers = json!({"affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution":
        [{"weight": 1, "preference": busy_term()}]}}});
    let affinity = json!([{"name": "NodeAffinity"}]);
    for (plugins, expected) in [
        (json!({}), "busy"),
        (json!({"multiPoint": {"disabled": affinity}}), "empty"),
        (json!({"multiPoint": {"disabled": affinity}, "score": {"enabled": affinity}}), "busy"),
        (json!({"score": {"enabled": [{"name": "NodeResourcesFit", "weight": 9}]}}), "empty"),
    ] {
        assert_eq!(
            place(json!({"plugins": plugins}), prefers.clone()).unwrap(),
            expected,
            "{plugins}"
        );
    }
    let without = |point: &str| json!({"plugins": {point: {"disabled": [{"name": "*"}]}}});
    assert!(place(without("filter"), json!({"cpu": "99"})).is_ok());
    assert_eq!(
        place(without("postFilter"), json!({"cpu": "99"})).unwrap_err(),
        "0/2 nodes are available: 2 Insufficient cpu."
    );
}

#[test]
fn arguments_change_what_filters_admit() {
    let added = args(
        "NodeAffinity",
        json!({"addedAffinity":
        {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [busy_term()]}}}),
    );
    assert_eq!(place(added.clone(), json!({})).unwrap(), "busy");
    assert!(place(added, json!({"cpu": "3"})).unwrap_err().contains("scheduler-enforced"));
    let widget = json!({"requests": {"example.com/widget": "1"}});
    assert!(place(json!({}), widget.clone()).is_err());
    assert!(
        place(args("NodeResourcesFit", json!({"ignoredResourceGroups": ["example.com"]})), widget)
            .is_ok()
    );
    let racks = args(
        "PodTopologySpread",
        json!({"defaultingType": "List", "defaultConstraints":
        [{"maxSkew": 1, "topologyKey": "rack", "whenUnsatisfiable": "DoNotSchedule"}]}),
    );
    let replica = json!({"owner": "web", "labels": {"app": "web"}});
    assert!(place(racks, replica).unwrap_err().contains("missing required label"));
}

#[test]
fn invalid_configurations_name_the_fault() {
    let one = |profile: Value| json!({"profiles": [profile]});
    for (fields, expected) in [
        (json!({"profile": []}), "unknown field `profile`"),
        (json!({"podMaxBackoffSeconds": 0}), "podMaxBackoffSeconds"),
        (json!({"percentageOfNodesToScore": 101}), "not in valid range"),
        (json!({"profiles": [{}, {}]}), "profiles[0].schedulerName: Required"),
        (json!({"profiles": [{"schedulerName": "a"}, {"schedulerName": "a"}]}), "Duplicate"),
        (one(json!({"plugins": {"score": {"enabled": [{"name": "X"}]}}})), "\"X\" does not exist"),
        (one(json!({"plugins": {"bind": {"disabled": [{"name": "*"}]}}})), "plugins.bind"),
        (one(args("NodeAffinity", json!({"resources": []}))), "unknown field \"resources\""),
        (json!({"extenders": [{"urlPrefix": "http://e", "prioritizeVerb": "p"}]}), "weight"),
    ] {
        let error = parse(fields).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    assert!(Config::parse("kind: Pod").is_err());
}
