//! Defaults, update validation and table rows for core/v1 PersistentVolume.
//!
//! The volume controller sets the phase; its transition time is stamped here.

mod check;

pub(crate) use check::inline_spec;

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use kijabi_model::well_known::STORAGE_CLASS;
use serde_json::{Value, json};

use super::check as common;
use super::golang;
use super::look::{EditFields, Look, same};
use super::persistentvolumeclaim::{access_modes, class_of};
use super::pod::defaults::plugin_volume;
use super::pod::resources::round_lists;
use super::pod::warning::DEPRECATED_LABELS;
use super::show;
use crate::strategy::Strategy;

const MOUNT_OPTIONS_ANNOTATION: &str = "volume.beta.kubernetes.io/mount-options";
const LAST_CHANGE: &str = "lastPhaseTransitionTime";

/// The strategy for PersistentVolumes.
#[derive(Debug)]
pub(crate) struct PersistentVolume;

impl Strategy for PersistentVolume {
    fn default(&self, object: &mut Value) {
        let spec = object.child("spec");
        spec.default_text("persistentVolumeReclaimPolicy", "Retain");
        spec.default_to("volumeMode", "Filesystem");
        if let Some(source) = spec.child_if("hostPath") {
            source.default_to("type", "");
        }
        plugin_volume(spec);
        round_lists(spec, &["capacity"]);
        object.child("status").default_text("phase", "Pending");
    }

    fn prepare_create(&self, object: &mut Value) {
        object.put("status", json!({"phase": "Pending"}));
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("status", old);
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("spec", old);
        let before = old.get_or_null("status");
        let status = object.child("status");
        if status.text("phase") == before.text("phase") && !status.has(LAST_CHANGE) {
            status.copy_field(LAST_CHANGE, before);
        }
    }

    fn stamp_times(&self, object: &mut Value, old: &Value, now: Timestamp) {
        let before = old.get_or_null("status");
        let status = object.child("status");
        let is_new = status.text("phase") != before.text("phase") || old.is_null();
        let is_stamped = status.has(LAST_CHANGE) && status[LAST_CHANGE] != before[LAST_CHANGE];
        if is_new && !is_stamped {
            let second = Timestamp::from_second(now.as_second()).unwrap_or(now);
            status.put(LAST_CHANGE, second.to_string());
        }
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = check::spec(object.get_or_null("spec"), "spec");
        errors.extend(check::mount_options(object));
        errors
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = self.validate_create(object);
        errors.extend(check::spec(object.get_or_null("spec"), "spec"));
        errors.extend(validate_immutable(object.get_or_null("spec"), old.get_or_null("spec")));
        errors
    }

    fn warnings(&self, object: &Value, _old: Option<&Value>) -> Vec<String> {
        let notes = object.get_or_null("metadata").get_or_null("annotations");
        let spec = object.get_or_null("spec");
        let mut texts = Vec::new();
        for (note, why) in [
            (STORAGE_CLASS, r#"deprecated since v1.8; use "storageClassName" attribute instead"#),
            (
                MOUNT_OPTIONS_ANNOTATION,
                r#"deprecated since v1.31; use "mountOptions" attribute instead"#,
            ),
        ] {
            if notes.has(note) {
                texts.push(format!("metadata.annotations[{note}]: {why}"));
            }
        }
        if spec.text("persistentVolumeReclaimPolicy") == "Recycle" {
            texts.push(
                "spec.persistentVolumeReclaimPolicy: The Recycle reclaim policy is deprecated. \
                 Instead, the recommended approach is to use dynamic provisioning."
                    .into(),
            );
        }
        for (source, shown, since, until) in [
            ("cephfs", "cephfs", "1.28", "1.31"),
            ("photonPersistentDisk", "photonPersistentDisk", "1.11", "1.16"),
            ("scaleIO", "scaleIO", "1.16", "1.22"),
            ("storageos", "storageOS", "1.22", "1.25"),
            ("glusterfs", "glusterfs", "1.25", "1.26"),
            ("rbd", "rbd", "1.28", "1.31"),
        ] {
            if spec.has(source) {
                let why = format!("deprecated in v{since}, non-functional in v{until}+");
                texts.push(format!("spec.{shown}: {why}"));
            }
        }
        texts
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let (spec, status) = (object.get_or_null("spec"), object.get_or_null("status"));
        let going = object.get_or_null("metadata").has("deletionTimestamp");
        let claim = spec.get_or_null("claimRef");
        let claim = if claim.is_object() {
            format!("{}/{}", claim.text("namespace"), claim.text("name"))
        } else {
            String::new()
        };
        vec![
            show::name(object),
            show::or(spec.get_or_null("capacity").text("storage"), "0").into(),
            access_modes(spec.list("accessModes")).into(),
            spec.text("persistentVolumeReclaimPolicy").into(),
            if going { "Terminating" } else { status.text("phase") }.into(),
            claim.into(),
            class_of(object).into(),
            show::or(spec.text("volumeAttributesClassName"), "<unset>").into(),
            status.text("reason").into(),
            show::age(object, now),
            show::or(spec.text("volumeMode"), "<unset>").into(),
        ]
    }
}

fn validate_immutable(spec: &Value, before: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut source = check::source_of(spec);
    let old_source = check::source_of(before);
    // The expansion secret may be added later.
    let secret = "controllerExpandSecretRef";
    let had_none = old_source.has("csi") && !old_source["csi"].has(secret);
    if let Some(csi) = source.child_if("csi").filter(|_| had_none) {
        csi.drop_field(secret);
    }
    if !same(&source, &old_source) {
        let shown = |source: &Value| golang::pretty("PersistentVolumeSource", source);
        let diff = golang::unified(&shown(&old_source), &shown(&source));
        let detail = format!("spec.persistentvolumesource is immutable after creation\n{diff}");
        errors.push(FieldError::forbidden("spec.persistentvolumesource", &detail));
    }
    let mode = |spec: &Value| spec.get_or_null("volumeMode").clone();
    errors.extend(common::immutable("volumeMode", &mode(spec), &mode(before)));
    if before.has("nodeAffinity")
        && !same_node_affinity(&spec["nodeAffinity"], &before["nodeAffinity"])
    {
        let detail = "field is immutable, except for updating from beta label to GA";
        errors.push(FieldError::invalid("nodeAffinity", &spec["nodeAffinity"], detail));
    }
    let class = "volumeAttributesClassName";
    if before.has(class) && !spec.has(class) {
        let detail = "update from non-nil value to nil is forbidden";
        errors.push(FieldError::forbidden(format!("spec.{class}"), detail));
    }
    errors
}

/// Whether the node affinity is unchanged, apart from beta labels replaced by their GA names.
fn same_node_affinity(new: &Value, old: &Value) -> bool {
    let mut old = old.clone();
    let terms = old.child("required").items_mut("nodeSelectorTerms");
    for (term, new) in terms.iter_mut().zip(new["required"].list("nodeSelectorTerms")) {
        for (one, new) in
            term.items_mut("matchExpressions").iter_mut().zip(new.list("matchExpressions"))
        {
            if DEPRECATED_LABELS
                .iter()
                .any(|(beta, _, stable)| one["key"] == *beta && new["key"] == *stable)
            {
                one.copy_field("key", new);
            }
        }
    }
    same(new, &old)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{set_fields, shown};

    fn volume(spec: Value) -> Value {
        let mut object = json!({"metadata": {"name": "v"}, "spec": {
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}}});
        set_fields(&mut object["spec"], &spec);
        PersistentVolume.default(&mut object);
        object
    }

    #[test]
    fn invalid_volumes_get_upstream_messages() {
        for (spec, expected) in [
            (json!({"hostPath": {"path": "/a"}}), vec![]),
            (json!({}), vec!["spec: Required value: must specify a volume type"]),
            (
                json!({"hostPath": {"path": "/a"}, "accessModes": null, "capacity": null}),
                vec![
                    "spec.accessModes: Required value",
                    "spec.capacity: Required value",
                    "spec.capacity: Unsupported value: {}: supported values: \"storage\"",
                ],
            ),
            (
                json!({"local": {"path": "/a/../b"}}),
                vec![
                    "spec.local.path: Invalid value: \"/a/../b\": must not contain '..'",
                    "spec.nodeAffinity: Required value: Local volume requires node affinity",
                ],
            ),
            (
                json!({"hostPath": {"path": "/"}, "nfs": {"server": "s", "path": "/p"},
                    "persistentVolumeReclaimPolicy": "Recycle"}),
                vec![
                    "spec.nfs: Forbidden: may not specify more than 1 volume type",
                    "spec.persistentVolumeReclaimPolicy: Forbidden: may not be 'recycle' for a hostPath mount of '/'",
                ],
            ),
            (
                json!({"csi": {"driver": "d"}, "capacity": {"storage": "0"},
                    "persistentVolumeReclaimPolicy": "Burn", "volumeMode": "Tape"}),
                vec![
                    "spec.capacity[storage]: Invalid value: \"0\": must be greater than zero",
                    "spec.persistentVolumeReclaimPolicy: Unsupported value: \"Burn\": supported values: \"Delete\", \"Recycle\", \"Retain\"",
                    "spec.csi.volumeHandle: Required value",
                    "spec.volumeMode: Unsupported value: \"Tape\": supported values: \"Block\", \"Filesystem\"",
                ],
            ),
        ] {
            assert_eq!(shown(&PersistentVolume.validate_create(&volume(spec))), expected);
        }
    }

    #[test]
    fn the_volume_source_is_immutable() {
        let old = volume(json!({"hostPath": {"path": "/a"}}));
        let mut new = old.clone();
        new["spec"]["persistentVolumeReclaimPolicy"] = "Delete".into();
        assert_eq!(PersistentVolume.validate_update(&new, &old), []);
        new["spec"]["hostPath"]["path"] = "/b".into();
        let errors = shown(&PersistentVolume.validate_update(&new, &old));
        let expected = "spec.persistentvolumesource: Forbidden: spec.persistentvolumesource is \
                        immutable after creation\n";
        assert!(errors.len() == 1 && errors[0].starts_with(expected), "{errors:?}");
        assert!(errors[0].contains("-  \"Path\": \"/a\""), "{errors:?}");
    }

    #[test]
    fn the_time_of_a_phase_is_that_of_its_beginning() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let mut old = volume(json!({}));
        PersistentVolume.stamp_times(&mut old, &Value::Null, at(1));
        for (phase, expected) in [("Pending", 1), ("Available", 5)] {
            let mut new = old.clone();
            new["status"] = json!({"phase": phase});
            PersistentVolume.prepare_status_update(&mut new, &old);
            PersistentVolume.stamp_times(&mut new, &old, at(5));
            assert_eq!(new["status"][LAST_CHANGE], at(expected).to_string());
        }
    }
}
