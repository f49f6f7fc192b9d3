//! Tests of undo's pure decisions.

mod contract;
mod model;
mod server;

use kijabi_model::look::Look as _;
use serde_json::{Value, json};

use super::planning::allocations;
use super::planning::ownership::{self, Uids};
use super::planning::plan::{Plan, Write};
use super::planning::survivors::Inventory;
use super::selection::{Impact, impact, may_be_accident};
use crate::desired;
use crate::history_api::Change;
use crate::objects::meta;
use crate::resources::{Resource, Target};

fn target(group: &str, kind: &str, name: &str) -> Target {
    let names = json!({"kind": kind, "plural": kind.to_lowercase() + "s"});
    let spec = json!({"group": group, "names": names, "scope": "Namespaced"});
    Resource::defined_by(&json!({"spec": spec})).target("shop", name)
}

fn creation(target: Target, earlier: Value) -> Write {
    Write { target, current: None, earlier }
}

/// An object whose UID is its name. Its first owner is its controller.
fn owned(kind: &str, name: &str, owners: &[&str]) -> (Target, Value) {
    let reference =
        |it: &&str| json!({"kind": "Store", "name": it, "uid": it, "controller": *it == owners[0]});
    let references: Value = owners.iter().map(reference).collect();
    (target("", kind, name), json!({"metadata": {"uid": name, "ownerReferences": references}}))
}

/// Undoes the hanging deletion of `a` with at most `budget` writes; whether that was enough.
/// No write may leave a reference on which the garbage collector would act.
fn replace_owner(cluster: &mut Inventory, budget: usize) -> bool {
    for _ in 0..budget {
        let mut plan = Plan::default();
        let at = cluster.objects.iter().position(|it| it.0.name == "a");
        let (owner, mut earlier) = owned("Store", "a", &[]);
        if at.is_some_and(|at| meta(&cluster.objects[at].1, "uid") == "a") {
            plan.leaving.insert("a".into());
            plan.terminating.push((owner.clone(), "a".into()));
        } else {
            plan.deleted.insert("a".into());
            plan.writes.extend(at.is_none().then(|| creation(owner.clone(), earlier.clone())));
        }
        plan.keep_dependents(cluster);
        let all = &mut cluster.objects;
        if let Some(link) = plan.detachments.first() {
            let (_, object) = all.iter_mut().find(|it| it.0.name == link.uid).unwrap();
            *object = ownership::detach(object, &link.owner);
        } else if !plan.terminating.is_empty() {
            all.remove(at.unwrap());
        } else if !plan.writes.is_empty() {
            earlier["metadata"]["uid"] = "new".into();
            all.push((owner, earlier));
        } else if let Some(link) = plan.attachments.first() {
            let (_, object) = all.iter_mut().find(|it| it.0.name == link.uid).unwrap();
            *object = ownership::attach(object, &link.owner, "new");
        } else {
            return true;
        }
        for reference in all.iter().flat_map(|it| ownership::references(&it.1)) {
            assert!(
                all.iter().any(|it| it.1["metadata"]["uid"] == reference["uid"]),
                "{reference}"
            );
        }
    }
    false
}

#[test]
fn every_small_graph_survives_a_new_plan_after_each_write() {
    let names = ["a", "b", "c", "d"];
    let edges = |cluster: &Inventory| -> Uids {
        let of = |(target, object): &(Target, Value)| -> Vec<String> {
            assert!(!object["metadata"].has("annotations"));
            ownership::references(object)
                .iter()
                .map(|it| format!("{target} {} {}", it["name"], it["controller"]))
                .collect()
        };
        cluster.objects.iter().flat_map(of).collect()
    };
    for graph in 0..1_u32 << 12 {
        let object = |index: usize| {
            let owners = (0..4).filter(|owner| (graph << 4) & (1 << (4 * index + owner)) != 0);
            owned("Store", names[index], &owners.map(|it| names[it]).collect::<Vec<_>>())
        };
        let mut cluster =
            Inventory { objects: (0..4).map(object).collect(), ..Inventory::default() };
        let before = edges(&cluster);
        assert!(replace_owner(&mut cluster, 9), "graph {graph}");
        assert_eq!(edges(&cluster), before, "graph {graph}");
    }
}

#[test]
fn a_copied_annotation_and_an_adopted_dependent_get_no_second_controller() {
    let (_, object) = owned("Deployment", "web", &["a"]);
    let owner = &ownership::references(&object)[0];
    let mut detached = ownership::detach(&object, owner);
    assert_eq!(desired::desired_state(&detached), desired::desired_state(&object));
    let (_, adopted) = owned("Deployment", "web", &["b"]);
    detached["metadata"]["ownerReferences"] = ownership::references(&adopted).into();
    assert_eq!(ownership::attach(&detached, owner, "new"), adopted);
    detached["metadata"]["uid"] = "copy".into();
    assert!(ownership::detached_references(&detached).is_empty());
}

#[test]
fn a_removal_names_its_dependents_and_never_takes_data() {
    let objects = vec![
        owned("Store", "web", &["web-1"]),
        owned("Store", "db", &[]),
        owned("Pod", "web-1", &["web"]),
        owned("Store", "shard", &["db"]),
        owned("PersistentVolumeClaim", "data", &["shard"]),
    ];
    let mut plan = Plan { removals: objects[..2].to_vec(), ..Plan::default() };
    plan.limit_removals(&Inventory { objects, ..Inventory::default() });
    assert_eq!(plan.removals.iter().map(|it| &it.0.name).collect::<Vec<_>>(), ["web"]);
    assert_eq!(plan.notes[1], "deleted with store/web: pod/web-1");
    assert!(plan.notes[0].contains("stays: persistentvolumeclaim/data"));
}

#[test]
fn a_prune_is_an_undo_candidate_but_routine_operator_writes_are_not() {
    let (plain, edited) = (json!({"metadata": {}}), json!({"metadata": {}, "spec": 1}));
    let with = |field: &str| json!({"metadata": {field: {"a": "b"}}});
    for (actor, before, after, expected) in [
        ("program", &plain, &Value::Null, (Impact::Deletion, true)),
        ("program", &plain, &with("deletionTimestamp"), (Impact::Deletion, true)),
        ("program", &plain, &edited, (Impact::Edit, true)),
        ("program", &plain, &with("annotations"), (Impact::Annotations, false)),
        ("program", &plain, &with("finalizers"), (Impact::None, false)),
        ("program", &with("deletionTimestamp"), &Value::Null, (Impact::None, false)),
        ("program", &with("ownerReferences"), &Value::Null, (Impact::Deletion, false)),
        ("undo", &plain, &Value::Null, (Impact::None, false)),
        ("", &plain, &edited, (Impact::Edit, false)),
    ] {
        let change = json!({
            "time": "2026-01-01T00:00:00Z", "resource": "services", "name": "web", "actor": actor,
            "operation": if after.is_null() { "deleted" } else { "updated" },
            "before": before, "after": after,
        });
        let change: Change = serde_json::from_value(change).unwrap();
        assert_eq!((impact(&change), may_be_accident(&change)), expected, "{change:?}");
    }
}

#[test]
fn a_node_whose_range_is_taken_in_either_family_comes_last_and_cordoned() {
    let node =
        |name, ranges: &[&str]| json!({"metadata": {"name": name}, "spec": {"podCIDRs": ranges}});
    for taken in ["10.0.1.0/24", "10.0.0.0/23", "10.0.1.128/25", "fd00:1::/64"] {
        let (one, two) =
            (node("one", &["10.0.1.0/24", "fd00:1::/64"]), node("two", &["10.0.2.0/24"]));
        let writes =
            [&one, &two].map(|it| creation(target("", "Node", meta(it, "name")), it.clone()));
        let mut plan = Plan { writes: writes.into(), ..Plan::default() };
        allocations::resolve(&mut plan, &[node("new", &[taken])], &[]);
        let plan = plan.finished();
        assert_eq!(plan.writes[0].earlier, two);
        assert_eq!(plan.writes[1].earlier["spec"], json!({"unschedulable": true}));
        assert!(plan.unresolved[0].contains(taken));
    }
}

#[test]
fn a_lost_secret_stops_only_what_needs_it() {
    let pod = |secret| json!({"spec": {"volumes": [{"name": "a", "secret": secret}]}});
    for (group, earlier, lost, stops) in [
        ("", pod(json!({"secretName": "db"})), "db", true),
        ("", pod(json!({"secretName": "db", "optional": true})), "db", false),
        ("", pod(json!({"secretName": "other"})), "db", false),
        ("example.com", json!({}), "db", false),
        ("example.com", json!({}), "website", false),
        ("example.com", json!({}), "admin.web-password", true),
        ("example.com", json!({"spec": {"login": [{"name": "db"}]}}), "db", true),
        ("example.com", json!({}), "sh.helm.release.v1.web.v1", false),
    ] {
        let mut plan = Plan {
            writes: vec![creation(target(group, "Pod", "web"), earlier.clone())],
            ..Plan::default()
        };
        plan.lose_secrets(vec![target("", "Secret", lost)], "gone".into());
        assert_eq!(!plan.needed_secrets().is_empty(), stops, "{lost} for {earlier}");
        assert_eq!(plan.unresolved, ["gone"]);
    }
}

#[test]
fn a_restored_status_overwrites_nothing_and_claims_no_generation() {
    let old = json!({"id": 7, "phase": "Old", "observedGeneration": 9, "conditions": [{"observedGeneration": 9}]});
    let merged =
        desired::with_status(&json!({"status": {"phase": "New"}}), &json!({"status": old}));
    assert_eq!(merged["status"], json!({"id": 7, "phase": "New", "conditions": [{}]}));
}

#[test]
fn only_variables_and_sub_paths_keep_an_undone_value() {
    let pod = json!({"spec": {"volumes": [{"name": "v", "secret": {"secretName": "db"}}]}});
    let variable =
        |key| json!({"env": [{"valueFrom": {"secretKeyRef": {"name": "db", "key": key}}}]});
    for (container, keeps) in [
        (json!({"envFrom": [{"secretRef": {"name": "db"}}]}), true),
        (json!({"envFrom": [{"configMapRef": {"name": "db"}}]}), false),
        (variable("password"), true),
        (variable("user"), false),
        (json!({"volumeMounts": [{"name": "v", "subPath": "password"}]}), true),
        (json!({"volumeMounts": [{"name": "v"}]}), false),
    ] {
        let source = target("", "Secret", "db");
        assert_eq!(
            crate::why::reads_once(&pod, &container, &source, |it| it == "password"),
            keeps,
            "{container}"
        );
    }
}
