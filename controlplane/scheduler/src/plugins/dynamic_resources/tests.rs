//! Allocation through the whole scheduling decision.

use serde_json::{Value, from_value, json};

use super::*;
use crate::schedule::Next;
use crate::testing::{World, node, pod};

/// Nodes `a` and `b`, the class `any`, and on `b` one slice with the fields of `spec`.
fn world(mut spec: Value) -> World {
    let mut world = World::of(&[node("a", json!({})), node("b", json!({}))]);
    spec["driver"] = "gpu.io".into();
    spec["nodeName"] = "b".into();
    if spec["pool"].is_null() {
        spec["pool"] = json!({"name": "b", "generation": 1, "resourceSliceCount": 1});
    }
    let slice = Arc::new(from_value(json!({"spec": spec})).unwrap());
    world.cluster.devices.set_slice(Key::new("", "b"), Some(slice));
    world.cluster.devices.set_class(Key::new("", "any"), Some(Arc::default()));
    world
}

/// Schedules a pod with one new claim, and returns `request=device` of each result.
fn allocate(world: &mut World, devices: Value) -> Result<String, String> {
    let name = format!("p{}", world.cluster.devices.claims.len());
    let metadata = json!({"namespace": "default", "name": name, "uid": name});
    let claim = from_value(json!({"metadata": metadata, "spec": {"devices": devices}}));
    world.cluster.devices.set_claim(Key::new("default", &name), Some(Arc::new(claim.unwrap())));
    let pod = pod(&name, json!({"resourceClaims": [{"name": "c", "resourceClaimName": name}]}));
    assert_eq!(world.place(&pod)?, "b");
    let devices = world.cluster.devices.assumed[&pod.uid][0].allocation.devices.clone().unwrap();
    let results = devices.results.into_iter().flatten();
    Ok(results.map(|it| format!("{}={}", it.request, it.device)).collect::<Vec<_>>().join(" "))
}

fn exactly(mut request: Value) -> Value {
    request["deviceClassName"] = "any".into();
    json!({"requests": [{"name": "r", "exactly": request}]})
}

fn on_buses(buses: impl IntoIterator<Item = i64>) -> Value {
    let device = |(at, bus)| json!({"name": format!("d{at}"), "attributes": {"bus": {"int": bus}}});
    json!({"devices": buses.into_iter().enumerate().map(device).collect::<Vec<_>>()})
}

#[test]
fn a_device_is_exclusive_before_the_api_knows_except_for_administrators() {
    let mut world = world(on_buses([0, 0]));
    assert_eq!(allocate(&mut world, exactly(json!({}))).unwrap(), "r=d0");
    assert!(allocate(&mut world, exactly(json!({"allocationMode": "All"}))).is_err());
    let admin = exactly(json!({"allocationMode": "All", "adminAccess": true}));
    assert_eq!(allocate(&mut world, admin).unwrap(), "r=d0 r=d1");
    assert_eq!(allocate(&mut world, exactly(json!({}))).unwrap(), "r=d1");
    let refused = allocate(&mut world, exactly(json!({}))).unwrap_err();
    assert!(refused.contains("2 cannot allocate all claims"), "{refused}");
}

#[test]
fn constraints_backtrack_over_devices_and_alternatives() {
    let alternative = |name, count| json!({"name": name, "deviceClassName": "any", "count": count});
    let claim = json!({"constraints": [{"matchAttribute": "gpu.io/bus", "requests": ["r"]}],
        "requests": [{"name": "r", "firstAvailable": [alternative("l", 3), alternative("s", 2)]}]});
    assert_eq!(allocate(&mut world(on_buses([0, 1, 2, 1])), claim).unwrap(), "r/s=d1 r/s=d3");
}

#[test]
fn partitions_share_their_counters() {
    let counters = |size: &str| json!({"memory": {"value": size}});
    let part = |name: &str, size: &str| json!({"name": name, "consumesCounters": [{"counterSet": "s", "counters": counters(size)}]});
    let mut world = world(json!({"sharedCounters": [{"name": "s", "counters": counters("8Gi")}],
        "devices": [part("left", "4Gi"), part("whole", "8Gi"), part("right", "4Gi")]}));
    assert!(allocate(&mut world, exactly(json!({"count": 3}))).is_err());
    assert_eq!(allocate(&mut world, exactly(json!({}))).unwrap(), "r=left");
    assert_eq!(allocate(&mut world, exactly(json!({}))).unwrap(), "r=right");
}

#[test]
fn tainted_devices_and_incomplete_pools_are_left_alone() {
    let mut spec =
        json!({"devices": [{"name": "d", "taints": [{"key": "k", "effect": "NoSchedule"}]}]});
    let tolerant = exactly(json!({"tolerations": [{"key": "k", "operator": "Exists"}]}));
    assert!(allocate(&mut world(spec.clone()), exactly(json!({}))).is_err());
    assert_eq!(allocate(&mut world(spec.clone()), tolerant.clone()).unwrap(), "r=d");
    spec["pool"] = json!({"name": "b", "generation": 1, "resourceSliceCount": 2});
    assert!(allocate(&mut world(spec), tolerant).is_err());
}

#[test]
fn a_hopeless_search_ends() {
    let mut world = world(on_buses((0..128).map(|at| at % 31)));
    let mut claim = exactly(json!({"count": 32}));
    claim["constraints"] = json!([{"distinctAttribute": "gpu.io/bus"}]);
    assert!(allocate(&mut world, claim).is_err());
}

const FAILED: &str = "running \"DynamicResources\" filter plugin: ";

/// Selectors that fail on a device without a bus.
fn needing_a_bus() -> Value {
    json!([{"cel": {"expression": "device.attributes['gpu.io'].bus >= 0"}}])
}

#[test]
fn a_selector_that_fails_on_one_node_keeps_the_pod_off_all() {
    for (start, is_of_class) in [(0, false), (1, false), (0, true), (1, true)] {
        let mut world = world(on_buses([0]));
        let slice = json!({"spec": {"driver": "gpu.io", "nodeName": "a", "devices": [{"name": "d"}],
            "pool": {"name": "a", "generation": 1, "resourceSliceCount": 1}}});
        let devices = &mut world.cluster.devices;
        devices.set_slice(Key::new("", "a"), Some(Arc::new(from_value(slice).unwrap())));
        let selectors =
            if is_of_class { needing_a_bus() } else { json!([{"cel": {"expression": "true"}}]) };
        let class = from_value(json!({"spec": {"selectors": selectors}})).unwrap();
        devices.set_class(Key::new("", "any"), Some(Arc::new(class)));
        world.cluster.next_start = start;
        let claim = exactly(json!({"selectors": needing_a_bus()}));
        let owner = if is_of_class { "class any" } else { "claim default/p0" };
        assert_eq!(
            allocate(&mut world, claim).unwrap_err(),
            format!(
                "{FAILED}{owner}: selector #0 on device gpu.io/a/d: \
                 CEL runtime error: no such key: bus"
            )
        );

        let fields = json!({"resourceClaims": [{"name": "c", "resourceClaimName": "p0"}]});
        let user = pod("nominated", fields);
        world.cluster.promise(user.clone(), "a");
        assert!(matches!(world.decide(&user).unwrap_err().next, Next::Retry));
        assert_eq!(world.cluster.promised(&user.uid), None);
        // Another filter now refuses that node first.
        world.cordon("a");
        assert_eq!(world.place(&user).unwrap(), "b");
    }
}

#[test]
fn a_selector_fails_only_on_a_device_that_the_search_comes_to() {
    let good = json!({"name": "good", "attributes": {"bus": {"int": 0}}});
    let bad = json!({"name": "bad"});
    let tainted = json!({"name": "bad", "taints": [{"key": "k", "effect": "NoSchedule"}]});
    let picky =
        |count| json!({"deviceClassName": "any", "count": count, "selectors": needing_a_bus()});
    let plain = |count| json!({"deviceClassName": "any", "count": count});
    let all =
        json!({"deviceClassName": "any", "allocationMode": "All", "selectors": needing_a_bus()});
    let both = |r: Value, s: Value| json!({"requests": [{"name": "r", "exactly": r}, {"name": "s", "exactly": s}]});
    let either = |mut l: Value, mut s: Value| {
        l["name"] = "l".into();
        s["name"] = "s".into();
        json!({"requests": [{"name": "r", "firstAvailable": [l, s]}]})
    };
    let failed = "gpu.io/b/bad: CEL runtime error";
    for (devices, claim, wanted) in [
        ([&good, &bad], exactly(picky(1)), "r=good"),
        ([&bad, &good], exactly(picky(1)), failed),
        ([&tainted, &good], exactly(picky(1)), failed),
        ([&good, &bad], exactly(picky(3)), failed),
        ([&good, &bad], exactly(all.clone()), failed),
        ([&bad, &good], either(plain(1), picky(1)), "r/l=bad"),
        ([&bad, &good], either(plain(3), picky(1)), failed),
        ([&bad, &good], both(plain(1), picky(1)), "r=bad s=good"),
        ([&bad, &good], both(plain(3), picky(1)), "2 cannot allocate all claims"),
        ([&bad, &good], both(picky(1), plain(3)), failed),
        ([&bad, &good], both(plain(3), all), failed),
    ] {
        let outcome = allocate(&mut world(json!({"devices": devices})), claim.clone());
        let (Ok(text) | Err(text)) = outcome;
        assert!(text.contains(wanted), "{claim} of {devices:?}: {text}");
    }
}

#[test]
fn a_claim_that_makes_no_sense_on_a_node_is_an_error() {
    let all = exactly(json!({"allocationMode": "All"}));
    let mut constrained = all.clone();
    constrained["constraints"] = json!([{"matchAttribute": "gpu.io/bus"}]);
    let mut incomplete = on_buses([0]);
    incomplete["pool"] = json!({"name": "b", "generation": 1, "resourceSliceCount": 2});
    for (slice, claim, wanted) in [
        (
            incomplete,
            all.clone(),
            ", request r: asks for all devices, but resource pool gpu.io/b is currently being updated",
        ),
        (
            on_buses([0, 1]),
            constrained,
            ", request r: cannot add device gpu.io/b/d1 because a claim constraint would not be satisfied",
        ),
        (on_buses(0..33), all, ": number of requested devices 33 exceeds the claim limit of 32"),
    ] {
        let refused = allocate(&mut world(slice), claim).unwrap_err();
        assert_eq!(refused, format!("{FAILED}claim default/p0{wanted}"));
    }
}

#[test]
fn a_busier_node_wins_if_it_has_the_preferred_alternative() {
    let mut world = world(on_buses([0, 0]));
    let slice = json!({"spec": {"driver": "gpu.io", "nodeName": "a", "devices": [{"name": "d"}],
        "pool": {"name": "a", "generation": 1, "resourceSliceCount": 1}}});
    world.cluster.devices.set_slice(Key::new("", "a"), Some(Arc::new(from_value(slice).unwrap())));
    world.cluster.place(pod("busy", json!({"cpu": "2"})), "b");
    let alternative = |name, count| json!({"name": name, "deviceClassName": "any", "count": count});
    let request =
        json!({"name": "r", "firstAvailable": [alternative("l", 2), alternative("s", 1)]});
    assert_eq!(allocate(&mut world, json!({"requests": [request]})).unwrap(), "r/l=d0 r/l=d1");
}

#[test]
fn a_rule_taints_devices_while_it_exists() {
    let mut world = world(on_buses([0, 0]));
    let taint = json!({"key": "k", "effect": "NoSchedule"});
    let rule = from_value(json!({"spec": {"deviceSelector": {"device": "d0"}, "taint": taint}}));
    world.cluster.devices.set_rule(Key::new("", "r"), Some(Arc::new(rule.unwrap())));
    assert_eq!(allocate(&mut world, exactly(json!({}))).unwrap(), "r=d1");
    assert!(allocate(&mut world, exactly(json!({}))).is_err());
    world.cluster.devices.set_rule(Key::new("", "r"), None);
    assert_eq!(allocate(&mut world, exactly(json!({}))).unwrap(), "r=d0");
}

#[test]
fn shares_add_up_to_the_capacity_and_consume_counters_once() {
    let counters = json!({"c": {"value": "1"}});
    let device = |name: &str| {
        json!({"name": name, "allowMultipleAllocations": true, "capacity": {"rate": {"value": "10"}},
            "consumesCounters": [{"counterSet": "s", "counters": counters}]})
    };
    let mut world = world(json!({"sharedCounters": [{"name": "s", "counters": counters}],
        "devices": [device("d"), device("overlapping")]}));
    let shares = |sizes: &[&str]| {
        let one = |size: &&str| json!({"name": size, "exactly": {"deviceClassName": "any", "capacity": {"requests": {"rate": size}}}});
        json!({"requests": sizes.iter().map(one).collect::<Vec<_>>()})
    };
    assert!(allocate(&mut world, shares(&["5", "6"])).is_err());
    assert_eq!(allocate(&mut world, shares(&["2", "4"])).unwrap(), "2=d 4=d");
    assert!(allocate(&mut world, shares(&["5"])).is_err());
    assert!(allocate(&mut world, exactly(json!({}))).is_err());
    assert_eq!(allocate(&mut world, shares(&["4"])).unwrap(), "4=d");
}

#[test]
fn an_extended_resource_comes_from_a_class_unless_the_node_has_it() {
    let mut world = world(on_buses([0, 0, 0]));
    let init = json!([{"name": "i", "resources": {"requests": {"gpu.io/gpu": "3"}}}]);
    let first =
        pod("first", json!({"requests": {"cpu": "1", "gpu.io/gpu": "2"}, "initContainers": init}));
    assert!(world.place(&first).unwrap_err().contains("2 Insufficient gpu.io/gpu"));
    let class = from_value(json!({"spec": {"extendedResourceName": "gpu.io/gpu"}})).unwrap();
    world.cluster.devices.set_class(Key::new("", "any"), Some(Arc::new(class)));
    assert_eq!(world.place(&first).unwrap(), "b");
    let mappings = &world.cluster.devices.assumed[&first.uid][0].mappings;
    let shown: Vec<_> =
        mappings.iter().map(|it| (&*it.container_name, &*it.request_name)).collect();
    let (main, rest) = ("container-1-request-1", "container-0-request-0");
    assert_eq!(shown, [("c", main), ("i", main), ("i", rest)]);

    let second = pod("second", json!({"requests": {"gpu.io/gpu": "1"}}));
    assert!(world.place(&second).unwrap_err().contains("2 cannot allocate all claims"));
    world.cluster.upsert_node(&node("a", json!({"allocatable": {"pods": "9", "gpu.io/gpu": "1"}})));
    let retried = Arc::new(crate::pod::PodInfo { has_extended_claim: true, ..(*second).clone() });
    assert!(world.place(&retried).unwrap_err().contains("2 cannot allocate all claims"));
    assert_eq!(world.place(&second).unwrap(), "a");
    assert!(!world.cluster.devices.assumed.contains_key(&second.uid));
}

#[test]
fn an_older_node_gets_no_extended_resource_from_a_class() {
    let mut world = world(on_buses([0]));
    let class = from_value(json!({"spec": {"extendedResourceName": "gpu.io/gpu"}})).unwrap();
    world.cluster.devices.set_class(Key::new("", "any"), Some(Arc::new(class)));
    let running = |version: &str| {
        let mut it = node("b", json!({}));
        it.status.as_mut().unwrap().node_info =
            from_value(json!({"kubeletVersion": version})).unwrap();
        it
    };
    let user = pod("p", json!({"requests": {"gpu.io/gpu": "1"}}));
    world.cluster.upsert_node(&running("v1.36.2"));
    assert!(
        world.place(&user).unwrap_err().contains("1 node(s) didn't match Pod's required features")
    );
    assert!(world.cluster.upsert_node(&running("v1.37.4")), "an upgrade wakes the pod");
    assert_eq!(world.place(&user).unwrap(), "b");
}
