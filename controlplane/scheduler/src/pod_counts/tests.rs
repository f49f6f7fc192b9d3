//! Compares the incremental counts with a full recount, and bounds the scans in a large cluster.

use kijabi_model::well_known::HOSTNAME;
use serde_json::{Value, json};

use super::*;
use crate::cluster::Cluster;
use crate::node::ZONE_LABEL;
use crate::testing::{World, node, pod, pod_object};

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

fn random_pod(world: &mut World) -> Arc<PodInfo> {
    let mut pick = |choices: Value| {
        choices[world.random(choices.as_array().unwrap().len() as u64) as usize].clone()
    };
    let test =
        json!({"key": "app", "operator": pick(json!(["In", "NotIn"])), "values": ["a", "b"]});
    let term = json!({"topologyKey": "zone",
        "labelSelector": pick(json!([null, {}, {"matchLabels": {"app": "a"}}, {"matchExpressions": [test]}])),
        "namespaces": pick(json!([null, null, ["ns0", "ns1"]])),
        "namespaceSelector": pick(json!([null, {}, {"matchLabels": {"team": "0"}}]))});
    let mut spec = json!({"labels": {"app": pick(json!(["a", "b", "c"]))},
        "affinity": {"podAntiAffinity": {REQUIRED: [term]}}});
    if world.random(5) == 0 {
        spec["terminating"] = json!(true);
    }
    let mut object = pod_object(&world.random(40).to_string(), spec);
    object.metadata.namespace = Some(format!("ns{}", world.random(3)));
    PodInfo::compile(&object)
}

fn random_change(world: &mut World) {
    let (name, pod) = (world.random(8).to_string(), random_pod(world));
    let (zone, pool) = (world.random(4), world.random(2).to_string());
    match world.random(12) {
        0 => world.cluster.remove_node(&name),
        1 | 2 => {
            let key = if zone == 0 { "other" } else { "zone" };
            let labels = json!({key: zone.to_string(), "pool": pool});
            world.cluster.upsert_node(&node(&name, json!({"labels": labels})));
        }
        3 => {
            let labels = (zone > 0).then(|| [("team".to_owned(), pool)].into());
            world.cluster.pod_counts.set_namespace(&pod.key.namespace, labels);
        }
        4..=6 => drop(world.cluster.remove(&pod.uid)),
        _ => world.cluster.place(pod, &name),
    }
}

/// The pods that `counts` accepts in the zone of a node.
fn recount(cluster: &Cluster, slot: Slot, counts: impl Fn(&Node, &PodInfo) -> bool) -> Option<i64> {
    let zone = cluster.node(slot).labels.get("zone")?;
    let nodes = cluster.slots().map(|slot| cluster.node(slot));
    let near = nodes.filter(|node| node.present && node.labels.get("zone") == Some(zone));
    Some(near.map(|node| node.pods.values().filter(|pod| counts(node, pod)).count() as i64).sum())
}

#[test]
fn counts_equal_a_recount_while_pods_nodes_and_namespaces_change() {
    let mut world = World::of(&[]);
    for step in 0..3_000 {
        random_change(&mut world);
        let (new, cluster) = (random_pod(&mut world), &mut world.cluster);
        let all_of = vec![new.affinity_terms[0].pods.clone()];
        let query = Query { all_of, counts_terminating: step % 2 == 0 };
        let required_labels = [("pool".to_owned(), "0".to_owned())].into();
        let selected =
            cluster.selected(&query, Partition { required_labels, ..Partition::by_label("zone") });
        let selecting = cluster.selecting(&new, |_| Some(1));
        let (slots, spaces) = (cluster.order().to_vec(), cluster.pod_counts.namespaces());
        let in_pool = |node: &Node| node.labels["pool"] == "0";
        let mut eligible = Vec::new();
        for slot in slots {
            let pods =
                recount(cluster, slot, |node, pod| in_pool(node) && query.selects(pod, spaces));
            assert_eq!(selected.around(slot), pods, "step {step}");
            eligible.extend(pods.filter(|_| in_pool(cluster.node(slot))));
            let carriers = recount(cluster, slot, |_, pod| {
                new.is_selected_by(&pod.affinity_terms[0].pods, spaces)
            });
            let counted: i64 = selecting.iter().filter_map(|(_, one)| one.around(slot)).sum();
            assert_eq!(counted, carriers.unwrap_or(0), "step {step}");
        }
        assert_eq!(selected.minimum(), eligible.into_iter().min().unwrap_or(0), "step {step}");
    }
    for number in 0..40 {
        world.cluster.remove(&format!("uid-{number}"));
    }
    let pod_counts = &world.cluster.pod_counts;
    assert!(
        pod_counts.carriers.is_empty()
            && pod_counts.terms_by_tag.is_empty()
            && pod_counts.tags.0.is_empty()
    );
}

/// A pod of the ReplicaSet `app`, which has one of five placement rules.
fn replica(world: &mut World, app: usize) -> Arc<PodInfo> {
    let labels = json!({"app": app.to_string(), "tier": "web"});
    world.own(&app.to_string(), labels.clone());
    let by = |key: &str| {
        json!({"topologyKey": key, "labelSelector": {"matchLabels": labels}, "maxSkew": 1,
            "whenUnsatisfiable": "DoNotSchedule"})
    };
    let mut spec = match app % 5 {
        0 => json!({}),
        1 => json!({"topologySpreadConstraints": [by(HOSTNAME), by(ZONE_LABEL)]}),
        2 => json!({"affinity": {"podAntiAffinity": {REQUIRED: [by(HOSTNAME)]}}}),
        3 => json!({"affinity": {"podAffinity": {REQUIRED: [by(ZONE_LABEL)]}}}),
        _ => json!({"affinity": {"podAntiAffinity": {PREFERRED: [
            {"weight": 9, "podAffinityTerm": by(HOSTNAME)}]}}}),
    };
    (spec["labels"], spec["owner"]) = (labels, json!(app.to_string()));
    pod("p", spec)
}

#[test]
fn among_30000_pods_on_5000_nodes_only_the_neighbours_of_a_group_are_scanned_once() {
    let host = |number: usize, cordoned: bool| {
        let labels = json!({HOSTNAME: number.to_string(), ZONE_LABEL: (number % 3).to_string()});
        node(&number.to_string(), json!({"labels": labels, "unschedulable": cordoned}))
    };
    let mut world = World::of(&(0..5_000).map(|number| host(number, false)).collect::<Vec<_>>());
    let apps: Vec<_> = (0..1_000).map(|app| replica(&mut world, app)).collect();
    let mut uids = 0..;
    let mut next = |app: usize| {
        Arc::new(PodInfo { uid: uids.next().unwrap().to_string(), ..PodInfo::clone(&apps[app]) })
    };
    for number in 0..30_000 {
        world.cluster.place(next(number / 30), &(number % 5_000).to_string());
    }
    let mut scanned_for = |app: usize| {
        world.cluster.pod_counts.scanned = 0;
        world.cluster.upsert_node(&host(app, true));
        world.place(&next(app)).unwrap();
        world.cluster.pod_counts.scanned
    };
    let building_topologies: usize = (0..5).map(&mut scanned_for).sum();
    assert!(building_topologies > 5_000);
    for app in 5..25 {
        assert!(scanned_for(app) < 500, "the first pod of {app}");
        assert_eq!(scanned_for(app), 0, "the second pod of {app}");
    }
}
