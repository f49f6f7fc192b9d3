//! The strategy for HorizontalPodAutoscaler.
//!
//! autoscaling/v2 is the storage version. [`v1`] converts to and from it, and shares its
//! validation.

mod check;
mod targets;
pub(crate) mod v1;

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use serde_json::{Value, json};

use super::check as common;
use super::look::{EditFields, Look};
use super::show;
use crate::strategy::Strategy;

/// The strategy for autoscaling/v2 HorizontalPodAutoscalers.
#[derive(Debug)]
pub(crate) struct HorizontalPodAutoscaler;

/// The default target CPU utilization.
const CPU_PERCENT: i64 = 80;

impl Strategy for HorizontalPodAutoscaler {
    fn default(&self, object: &mut Value) {
        let spec = object.child("spec");
        spec.default_to("minReplicas", 1);
        if spec.list("metrics").is_empty() {
            spec.put("metrics", json!([cpu_metric(CPU_PERCENT)]));
        }
        if let Some(behavior) = spec.child_if("behavior") {
            let rule =
                |kind: &str, value: i64| json!({"type": kind, "value": value, "periodSeconds": 15});
            let up = behavior.child("scaleUp");
            up.default_to("stabilizationWindowSeconds", 0);
            up.default_to("selectPolicy", "Max");
            up.default_to("policies", json!([rule("Pods", 4), rule("Percent", 100)]));
            // The scale-down stabilization window is defaulted by the controller.
            let down = behavior.child("scaleDown");
            down.default_to("selectPolicy", "Max");
            down.default_to("policies", json!([rule("Percent", 100)]));
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        object.put("status", no_status());
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("status", old);
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        object.copy_field("spec", old);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        check::spec(object.get_or_null("spec"), None)
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        check::spec(object.get_or_null("spec"), Some(old.get_or_null("spec")))
    }

    fn validate_status_update(&self, object: &Value, _old: &Value) -> Vec<FieldError> {
        let status = object.get_or_null("status");
        let counts = ["currentReplicas", "desiredReplicas"];
        let errors = counts.iter().flat_map(|field| {
            common::not_negative(&format!("status.{field}"), status.get_or_null(field))
        });
        errors.collect()
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let (spec, status) = (object.get_or_null("spec"), object.get_or_null("status"));
        let target = spec.get_or_null("scaleTargetRef");
        let least = spec.int_opt("minReplicas").map_or("<unset>".into(), |it| it.to_string());
        vec![
            show::name(object),
            format!("{}/{}", target.text("kind"), target.text("name")).into(),
            targets::text(spec.list("metrics"), status.list("currentMetrics")).into(),
            least.into(),
            spec.int("maxReplicas").into(),
            status.int("currentReplicas").into(),
            show::age(object, now),
        ]
    }
}

/// A CPU utilization metric with this target.
fn cpu_metric(percent: i64) -> Value {
    json!({"type": "Resource", "resource": {
        "name": "cpu",
        "target": {"type": "Utilization", "averageUtilization": percent},
    }})
}

/// The status of a new object: two of its fields are always shown.
fn no_status() -> Value {
    json!({"desiredReplicas": 0, "currentMetrics": null})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partial_behavior_is_defaulted() {
        let mut object = json!({"spec": {"maxReplicas": 3,
            "behavior": {"scaleDown": {"stabilizationWindowSeconds": 5}}}});
        HorizontalPodAutoscaler.default(&mut object);
        let behavior = &object["spec"]["behavior"];
        assert_eq!(behavior["scaleUp"]["policies"].as_array().unwrap().len(), 2);
        assert_eq!(behavior["scaleDown"]["stabilizationWindowSeconds"], 5);
        assert_eq!(behavior["scaleDown"]["policies"][0]["value"], 100);
        assert_eq!(object["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 80);
    }

    #[test]
    fn the_row_shows_two_metrics_and_how_many_more_there_are() {
        let object = json!({
            "metadata": {"name": "web"},
            "spec": {"scaleTargetRef": {"kind": "Deployment", "name": "web"}, "maxReplicas": 5, "minReplicas": 1,
                "metrics": [
                    cpu_metric(50),
                    {"type": "Pods", "pods": {"metric": {"name": "rps"},
                        "target": {"type": "AverageValue", "averageValue": "10"}}},
                    {"type": "External", "external": {"metric": {"name": "queue"},
                        "target": {"type": "Value", "value": "30"}}},
                ]},
            "status": {"currentReplicas": 2, "currentMetrics": [
                {"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": 7, "averageValue": "3m"}}}]},
        });
        let row = HorizontalPodAutoscaler.row(&object, Timestamp::UNIX_EPOCH);
        assert_eq!(row[1], "Deployment/web");
        assert_eq!(row[2], "cpu: 7%/50%, <unknown>/10 + 1 more...");
        assert_eq!((&row[3], &row[4], &row[5]), (&json!("1"), &json!(5), &json!(2)));
    }
}
