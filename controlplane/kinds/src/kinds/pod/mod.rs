//! The strategy for core/v1 Pod.

mod annotations;
mod certificate_check;
pub(crate) mod check;
mod container_check;
pub(crate) mod defaults;
mod env_check;
mod ephemeral;
mod label_keys;
mod os_check;
pub(crate) mod placement_check;
pub(crate) mod plugin_volume_check;
mod probe_check;
mod resize;
pub(crate) mod resource_check;
mod security_check;
mod status_check;
mod table;
mod update_check;
pub(crate) mod volume_check;
mod volume_warning;
pub(crate) mod warning;

use jiff::Timestamp;
use kijabi_model::codec::fold::Fold;
use kijabi_model::codec::special::{Precision, time_value};
use kijabi_model::field::FieldError;
use serde_json::{Value, json};

use super::equality::bump_generation_for;
use super::look::{EditFields, Look};
use crate::strategy::Strategy;

pub use ephemeral::{prepare_ephemeral, validate_ephemeral};
pub(crate) use kijabi_model::pod_resources as resources;
pub use resize::{prepare_resize, validate_resize};
pub(crate) use update_check::copy_node_affinity;

/// The lists of containers in a spec, in the order in which they start.
const CONTAINER_LISTS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

/// The large parts of a pod that a status write, a binding or a deletion leaves as text. The
/// strategy and the built-in admission plugins must not read them in those requests, and a gate with
/// a field in them must have none in the status.
pub const UNREAD: Fold = Fold::Below(&[
    ("metadata", Fold::FIELD_SETS),
    (
        "spec",
        Fold::Below(&[
            ("affinity", Fold::Text),
            ("containers", UNREAD_OF_CONTAINER),
            ("initContainers", UNREAD_OF_CONTAINER),
            ("securityContext", Fold::Text),
            ("tolerations", Fold::Text),
            ("topologySpreadConstraints", Fold::Text),
            ("volumes", Fold::Text),
        ]),
    ),
]);

const UNREAD_OF_CONTAINER: Fold = Fold::Below(&[
    ("args", Fold::Text),
    ("command", Fold::Text),
    ("env", Fold::Text),
    ("livenessProbe", Fold::Text),
    ("ports", Fold::Text),
    ("readinessProbe", Fold::Text),
    ("securityContext", Fold::Text),
    ("startupProbe", Fold::Text),
    ("volumeMounts", Fold::Text),
]);

/// Every container of the spec at `path`, with its own path.
fn all_containers<'a>(spec: &'a Value, path: &'a str) -> impl Iterator<Item = (&'a Value, String)> {
    CONTAINER_LISTS.into_iter().flat_map(move |list| {
        spec.list(list)
            .iter()
            .enumerate()
            .map(move |(index, one)| (one, format!("{path}.{list}[{index}]")))
    })
}

/// The strategy for Pods.
#[derive(Debug)]
pub(crate) struct Pod;

impl Strategy for Pod {
    fn default(&self, object: &mut Value) {
        defaults::pod(object);
    }

    fn prepare_create(&self, object: &mut Value) {
        label_keys::merge(object);
        annotations::copy_apparmor_to_fields(object);
        let spec = object.child("spec");
        let class = resources::qos_class(spec);
        let gated = !spec.list("schedulingGates").is_empty();
        let mut status = json!({"phase": "Pending", "qosClass": class});
        if gated {
            let condition = json!({"type": "PodScheduled", "status": "False",
                "reason": "SchedulingGated", "lastProbeTime": null, "lastTransitionTime": null,
                "message": "Scheduling is blocked due to non-empty scheduling gates"});
            status.put("conditions", vec![condition]);
        }
        object.put("status", status);
        object.child("metadata").put("generation", 1);
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("status", old);
        bump_generation_for("spec", object, old);
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("spec", old);
        let before = old.get_or_null("metadata");
        let metadata = object.child("metadata");
        metadata.copy_field("ownerReferences", before);
        metadata.copy_field("deletionTimestamp", before);
        // An older client leaves these out, and the pod's claims would never be released.
        for field in ["resourceClaimStatuses", "extendedResourceClaimStatus"] {
            if !object["status"].has(field) {
                object.child("status").copy_field(field, &old["status"]);
            }
        }
        let class = old.get_or_null("status").text("qosClass").to_owned();
        if !class.is_empty() {
            object.child("status").default_text("qosClass", &class);
        }
    }

    fn stamp_times(&self, object: &mut Value, old: &Value, now: Timestamp) {
        if old.is_null() {
            for condition in object.child("status").items_mut("conditions") {
                condition.put("lastTransitionTime", time_value(now, Precision::Seconds));
            }
        }
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        check::new_pod(object)
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        update_check::update(object, old)
    }

    fn validate_status_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        status_check::status(object, old)
    }

    fn warnings_as_sent(&self, object: &Value) -> Vec<String> {
        warning::apparmor_annotations(object, "")
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        if old.is_some() { Vec::new() } else { warning::pod(object) }
    }

    fn selectable_field(&self, object: &Value, field: &str) -> Option<String> {
        let (spec, status) = (|| object.get_or_null("spec"), || object.get_or_null("status"));
        let text = match field {
            "spec.nodeName" | "spec.host" => spec().text("nodeName"),
            "spec.restartPolicy" => spec().text("restartPolicy"),
            "spec.schedulerName" => spec().text("schedulerName"),
            "spec.serviceAccountName" => spec().text("serviceAccountName"),
            "spec.hostNetwork" => return Some(spec().flag("hostNetwork").to_string()),
            "status.phase" => status().text("phase"),
            "status.podIP" | "status.podIPs" => match status().list("podIPs").first() {
                Some(first) => first.text("ip"),
                None => status().text("podIP"),
            },
            "status.nominatedNodeName" => status().text("nominatedNodeName"),
            _ => return None,
        };
        Some(text.into())
    }

    fn is_selectable(&self, field: &str) -> bool {
        self.selectable_field(&Value::Null, field).is_some()
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        table::row(object, now)
    }

    fn row_conditions(&self, object: &Value) -> Vec<Value> {
        table::row_conditions(object)
    }

    /// An unscheduled or terminated pod is deleted immediately.
    fn grace_period_seconds(&self, object: &Value, asked: Option<i64>) -> Option<i64> {
        let (spec, status) = (object.get_or_null("spec"), object.get_or_null("status"));
        let own = spec.int_opt("terminationGracePeriodSeconds").unwrap_or(0);
        let mut seconds = asked.unwrap_or(own);
        if spec.text("nodeName").is_empty()
            || matches!(status.text("phase"), "Failed" | "Succeeded")
        {
            seconds = 0;
        }
        Some(if seconds < 0 { 1 } else { seconds })
    }
}
