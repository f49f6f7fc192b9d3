//! Tests of the binder's plans, including bindings interrupted after each write.

use kijabi_client::volumes::with_claim;
use serde_json::{Value, json};

use super::*;
use crate::testing::set_fields;

fn claim(name: &str, spec: &Value, notes: &Value) -> PersistentVolumeClaim {
    let mut full = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "s",
        "resources": {"requests": {"storage": "1Gi"}}});
    set_fields(&mut full, spec);
    serde_json::from_value(json!({"spec": full, "status": {"phase": "Pending"},
        "metadata": {"namespace": "n", "name": name, "uid": format!("uid-{name}"), "annotations": notes}}))
    .unwrap()
}

fn volume(name: &str, claim: Value, extra: &Value) -> Arc<PersistentVolume> {
    let mut full = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "s",
        "capacity": {"storage": "1Gi"}, "claimRef": claim, "persistentVolumeReclaimPolicy": "Delete"});
    for (key, value) in extra["spec"].as_object().into_iter().flatten() {
        full[key] = value.clone();
    }
    serde_json::from_value(json!({"spec": full, "status": {"phase": "Available"},
        "metadata": {"name": name, "annotations": extra["notes"]}}))
    .unwrap()
}

fn reference(name: &str, uid: &str) -> Value {
    json!({"namespace": "n", "name": name, "uid": uid})
}

fn class(provisioner: &str, mode: &str) -> StorageClass {
    serde_json::from_value(json!({"metadata": {"name": "s"}, "provisioner": provisioner,
        "volumeBindingMode": mode}))
    .unwrap()
}

/// A summary of the step and its event.
fn shown(step: &ClaimStep) -> String {
    match step {
        ClaimStep::Bind(volume) => format!("bind {}", volume.metadata.name.as_deref().unwrap()),
        ClaimStep::Pending(None) => "pending".into(),
        ClaimStep::Pending(Some(event)) | ClaimStep::Lost(event) => {
            format!("{}: {}", event.reason, event.message)
        }
        ClaimStep::SetClass(class) => format!("class {class}"),
        ClaimStep::Provision(by) => format!("provision {by}"),
    }
}

/// What the claim `c` needs, in short.
fn needed(
    spec: &Value,
    notes: &Value,
    class: Option<&StorageClass>,
    volumes: &[&Arc<PersistentVolume>],
) -> String {
    let claim = claim("c", spec, notes);
    let volumes: Vec<_> = volumes.iter().copied().cloned().collect();
    let is_named = |one: &&Arc<PersistentVolume>| one.metadata.name.as_deref() == volume_of(&claim);
    shown(&plan_claim(&ClaimView {
        claim: &claim,
        class,
        default_class: Some("default"),
        named: volumes.iter().find(is_named).cloned(),
        volumes: &volumes,
        waiting_pods: &[],
    }))
}

#[test]
fn a_claim_without_a_volume_gets_one_or_waits_for_a_reason() {
    let (at_once, later) = (class("p", "Immediate"), class("p", "WaitForFirstConsumer"));
    let by_hand = class("kubernetes.io/no-provisioner", "Immediate");
    let free = volume("free", Value::Null, &json!({}));
    let taken = volume("taken", reference("other", "x"), &json!({}));
    let kept = volume("kept", json!({"namespace": "n", "name": "c"}), &json!({}));
    let none = json!({});
    let selected = json!({SELECTED_NODE: "a"});
    let first = "WaitForFirstConsumer: waiting for first consumer to be created before binding";
    let missing = "ProvisioningFailed: storageclass.storage.k8s.io \"s\" not found";
    let unmatched =
        "ProvisioningFailed: no volume plugin matched name: kubernetes.io/no-provisioner";
    for (notes, class, volumes, expected) in [
        (&none, Some(&at_once), vec![&taken, &free], "bind free"),
        (&none, Some(&at_once), vec![&taken], "provision p"),
        (&none, None, vec![], missing),
        (&none, Some(&by_hand), vec![], unmatched),
        (&none, Some(&later), vec![&free], first),
        (&none, Some(&later), vec![&kept], "bind kept"),
        (&selected, Some(&later), vec![&free], "provision p"),
    ] {
        assert_eq!(needed(&none, notes, class, &volumes), expected, "{notes} {class:?}");
    }
    let no_class = json!({"storageClassName": null});
    assert_eq!(needed(&no_class, &none, None, &[]), "class default");
}

#[test]
fn a_claim_that_names_its_volume_gets_that_or_none() {
    let free = volume("free", Value::Null, &json!({}));
    let taken = volume("taken", reference("other", "x"), &json!({}));
    let (none, complete) = (json!({}), json!({BIND_COMPLETED: "yes"}));
    let other = "FailedBinding: volume \"taken\" already bound to a different claim.";
    let lost = "ClaimLost: Bound claim has lost its PersistentVolume. Data on the volume is lost!";
    let twice = "ClaimMisbound: Two claims are bound to the same volume, this one is bound \
                 incorrectly";
    for (name, notes, volumes, expected) in [
        ("free", &none, vec![&free], "bind free"),
        ("gone", &none, vec![], "pending"),
        ("taken", &none, vec![&taken], other),
        ("gone", &complete, vec![], lost),
        ("taken", &complete, vec![&taken], twice),
    ] {
        assert_eq!(needed(&json!({"volumeName": name}), notes, None, &volumes), expected);
    }
}

#[test]
fn what_becomes_of_a_volume() {
    let bound_to = |name: &str| Some(claim("c", &json!({"volumeName": name}), &json!({})));
    let mine = || reference("c", "uid-c");
    let made = json!({"notes": {PROVISIONED_BY: "p"}});
    let none = json!({});
    for (volume, claim, expected) in [
        (volume("v", Value::Null, &none), None, VolumeStep::Phase("Available")),
        (volume("v", json!({"name": "c"}), &none), bound_to("v"), VolumeStep::Phase("Available")),
        (volume("v", mine(), &none), bound_to("v"), VolumeStep::Phase("Bound")),
        (volume("v", mine(), &none), bound_to(""), VolumeStep::SyncClaim),
        (volume("v", mine(), &none), bound_to("w"), VolumeStep::Unbind),
        (volume("v", mine(), &made), bound_to("w"), VolumeStep::Reclaim),
        (volume("v", mine(), &none), None, VolumeStep::Reclaim),
        (volume("v", reference("c", "earlier"), &none), bound_to("v"), VolumeStep::Reclaim),
    ] {
        assert_eq!(plan_volume(&volume, claim.as_ref()), expected, "{volume:?}");
    }
    for (spec, notes, expected) in [
        (json!({"persistentVolumeReclaimPolicy": "Retain"}), json!(null), None),
        (json!({}), json!({PROVISIONED_BY: "p"}), None),
        (json!({}), json!(null), Some("no deletable volume plugin matched")),
        (
            json!({"persistentVolumeReclaimPolicy": "Recycle"}),
            json!(null),
            Some("No recycler plugin found for the volume!"),
        ),
    ] {
        let volume = volume("v", mine(), &json!({"spec": spec, "notes": notes}));
        assert_eq!(reclaim(&volume).map(|event| event.message).as_deref(), expected);
    }
}

/// The next single write that binding a claim takes, as the reconciler makes them.
fn write_one(volume: &mut Arc<PersistentVolume>, claim: &mut PersistentVolumeClaim) -> bool {
    if let Some(next) = with_claim(volume, claim).or_else(|| in_phase(volume, "Bound", "")) {
        *volume = Arc::new(next);
    } else if let Some(next) =
        with_volume(claim, volume).or_else(|| with_status(claim, "Bound", Some(volume)))
    {
        *claim = next;
    } else {
        return false;
    }
    true
}

/// SYNC-1: the next sync completes a binding that was interrupted after any write.
#[test]
fn reconciliation_converges_after_a_crash_at_any_step() {
    let class = class("p", "Immediate");
    let mut claim = claim("c", &json!({}), &json!({}));
    let mut volume = volume("v", Value::Null, &json!({}));
    for round in 0.. {
        assert!(round < 9, "does not end");
        let volumes = [volume.clone()];
        let view = ClaimView {
            claim: &claim,
            class: Some(&class),
            default_class: None,
            named: volume_of(&claim).map(|_| volume.clone()),
            volumes: &volumes,
            waiting_pods: &[],
        };
        assert_eq!(shown(&plan_claim(&view)), "bind v");
        if !write_one(&mut volume, &mut claim) {
            break;
        }
    }
    assert_eq!(plan_volume(&volume, Some(&claim)), VolumeStep::Phase("Bound"));
    let status = claim.status.clone().unwrap();
    assert_eq!(status.phase.as_deref(), Some("Bound"));
    assert_eq!(status.capacity.unwrap()["storage"].0, "1Gi");
    let free = without_claim(&volume);
    assert_eq!(free.spec.unwrap().claim_ref, None, "the binder had chosen it");
}

#[test]
fn a_volume_that_a_user_keeps_for_a_claim_stays_kept() {
    let kept = volume("v", json!({"namespace": "n", "name": "c"}), &json!({}));
    let claim = claim("c", &json!({}), &json!({}));
    let bound = with_claim(&kept, &claim).unwrap();
    let reference = without_claim(&bound).spec.unwrap().claim_ref.unwrap();
    assert_eq!((reference.name.as_deref(), reference.uid), (Some("c"), None));
}
