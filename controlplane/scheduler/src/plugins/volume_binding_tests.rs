//! Pods with claims, in a cluster of two nodes.

use serde_json::{Value, json};

use super::*;
use crate::testing::{World, node, pod};

fn world() -> World {
    let zone = |name: &str| node(name, json!({"labels": {"zone": name}}));
    let mut world = World::of(&[zone("a"), zone("b")]);
    for (name, provisioner, mode) in [
        ("made", "example.com/p", "WaitForFirstConsumer"),
        ("by-hand", NO_PROVISIONER, "WaitForFirstConsumer"),
        ("at-once", "example.com/p", "Immediate"),
    ] {
        let class = json!({"metadata": {"name": name}, "provisioner": provisioner,
            "volumeBindingMode": mode});
        let class = Arc::new(serde_json::from_value(class).unwrap());
        world.cluster.storage.classes.insert(Key::new("", name), class);
    }
    world
}

/// A claim `name`. `extra` goes into its metadata.
fn claim(world: &mut World, name: &str, class: &str, volume: Option<&str>, extra: &Value) {
    let mut metadata = json!({"namespace": "default", "name": name, "uid": format!("uid-{name}")});
    for (key, value) in extra.as_object().unwrap() {
        metadata[key] = value.clone();
    }
    if volume.is_some() {
        metadata["annotations"] = json!({"pv.kubernetes.io/bind-completed": "yes"});
    }
    let claim = json!({"metadata": metadata, "spec": {"accessModes": ["ReadWriteOnce"],
        "storageClassName": class, "volumeName": volume,
        "resources": {"requests": {"storage": "1Gi"}}}});
    let claim: PersistentVolumeClaim = serde_json::from_value(claim).unwrap();
    world.cluster.storage.claims.insert(Key::of(&claim), Arc::new(claim));
}

fn volume(world: &mut World, name: &str, class: &str, zone: &str) {
    let volume = json!({"metadata": {"name": name}, "status": {"phase": "Available"}, "spec": {
        "accessModes": ["ReadWriteOnce"], "storageClassName": class, "capacity": {"storage": "1Gi"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [
            {"key": "zone", "operator": "In", "values": [zone]}]}]}}}});
    let volume = Arc::new(serde_json::from_value(volume).unwrap());
    world.cluster.storage.volumes.insert(Key::new("", name), volume);
}

fn with(name: &str, claims: &[&str]) -> Arc<PodInfo> {
    let volumes: Vec<_> = claims
        .iter()
        .map(|claim| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}}))
        .collect();
    pod(name, json!({ "volumes": volumes }))
}

fn refused(world: &mut World, pod: &Arc<PodInfo>) -> String {
    let message = world.place(pod).unwrap_err();
    let (_, reason) = message.split_once("available: ").unwrap();
    reason.split_once(". no new claims").unwrap().0.to_owned()
}

#[test]
fn a_pod_goes_where_its_volume_is() {
    let mut world = world();
    volume(&mut world, "v", "made", "b");
    claim(&mut world, "c", "made", Some("v"), &json!({}));
    for round in 0..5 {
        assert_eq!(world.place(&with(&format!("p{round}"), &["c"])).unwrap(), "b");
    }
    claim(&mut world, "lost", "made", Some("gone"), &json!({}));
    let reason = "2 node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)";
    assert_eq!(refused(&mut world, &with("p", &["lost"])), reason);
    volume(&mut world, "w", "made", "c");
    claim(&mut world, "far", "made", Some("w"), &json!({}));
    let reason = "2 node(s) didn't match PersistentVolume's node affinity";
    assert_eq!(refused(&mut world, &with("p", &["far"])), reason);
}

#[test]
fn an_existing_volume_is_reserved_for_one_claim_only() {
    let mut world = world();
    volume(&mut world, "v", "by-hand", "b");
    for name in ["one", "two"] {
        claim(&mut world, name, "by-hand", None, &json!({}));
    }
    let first = with("first", &["one"]);
    assert_eq!(world.place(&first).unwrap(), "b");
    let reserved = world.cluster.storage.reserved(&first.uid).unwrap();
    assert_eq!(reserved.volumes, [(Key::new("default", "one"), "v".to_owned())]);
    let reason = "2 node(s) didn't find available persistent volumes to bind";
    assert_eq!(refused(&mut world, &with("second", &["two"])), reason);
    world.cluster.forget(&first.uid);
    assert_eq!(world.place(&with("second", &["two"])).unwrap(), "b");
}

#[test]
fn a_volume_is_provisioned_on_the_node_of_its_first_consumer() {
    let mut world = world();
    claim(&mut world, "c", "made", None, &json!({}));
    let first = with("first", &["c"]);
    let node = world.place(&first).unwrap();
    let reserved = world.cluster.storage.reserved(&first.uid).unwrap();
    assert_eq!((&reserved.node, reserved.new.len()), (&node, 1));
    for round in 0..5 {
        assert_eq!(world.place(&with(&format!("p{round}"), &["c"])).unwrap(), node);
    }
}

#[test]
fn why_a_pod_waits_for_its_claims() {
    let mut world = world();
    claim(&mut world, "later", "at-once", None, &json!({}));
    let deleted = json!({"deletionTimestamp": "2026-01-01T00:00:00Z"});
    claim(&mut world, "going", "made", None, &deleted);
    claim(&mut world, "p-own", "made", None, &json!({}));
    let own = |name: &str| pod("p", json!({"volumes": [{"name": name, "ephemeral": {}}]}));
    for (pod, reason) in [
        (with("p", &["none"]), "persistentvolumeclaim \"none\" not found"),
        (with("p", &["going"]), "persistentvolumeclaim \"going\" is being deleted"),
        (with("p", &["later"]), "pod has unbound immediate PersistentVolumeClaims"),
        (
            own("new"),
            "waiting for ephemeral volume controller to create the persistentvolumeclaim \"p-new\"",
        ),
        (own("own"), "PVC default/p-own was not created for pod default/p (pod is not owner)"),
    ] {
        assert_eq!(refused(&mut world, &pod), reason);
    }
}

fn driver(world: &mut World, spec: Value) {
    let driver = Arc::new(serde_json::from_value(json!({"spec": spec})).unwrap());
    world.cluster.storage.csi_drivers.insert(Key::new("", "example.com/p"), driver);
}

#[test]
fn the_node_with_more_free_storage_wins() {
    for (roomy, tight) in [("a", "b"), ("b", "a")] {
        let mut world = world();
        driver(&mut world, json!({"storageCapacity": true}));
        for (zone, size) in [(roomy, "100Gi"), (tight, "2Gi")] {
            let capacity = json!({"storageClassName": "made", "capacity": size,
                "nodeTopology": {"matchLabels": {"zone": zone}}});
            let capacity = Arc::new(serde_json::from_value(capacity).unwrap());
            world.cluster.storage.capacities.insert(Key::new("default", zone), capacity);
        }
        claim(&mut world, "data", "made", None, &json!({}));
        assert_eq!(world.place(&with("p", &["data"])).unwrap(), roomy);
    }
}

#[test]
fn a_driver_can_keep_pods_from_nodes_that_lack_it() {
    let (mut world, pod) = (world(), with("p", &["data"]));
    driver(&mut world, json!({"preventPodSchedulingIfMissing": true}));
    claim(&mut world, "data", "made", None, &json!({}));
    assert_eq!(
        refused(&mut world, &pod),
        "2 example.com/p CSI driver is not installed on the node"
    );
    let installed = json!({"spec": {"drivers": [{"name": "example.com/p", "nodeID": "b"}]}});
    let installed = Arc::new(serde_json::from_value(installed).unwrap());
    world.cluster.storage.csi_nodes.insert(Key::new("", "b"), installed);
    assert_eq!(world.place(&pod).unwrap(), "b");
}
