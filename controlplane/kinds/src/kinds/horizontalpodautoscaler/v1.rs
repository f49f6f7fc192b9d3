//! Conversion between autoscaling/v2 and v1, which has a single CPU target and keeps everything
//! else in annotations. Validation runs on the v2 form.

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use serde_json::{Map, Value, json};

use super::super::golang;
use super::super::look::{EditFields, Look};
use super::{HorizontalPodAutoscaler, cpu_metric};
use crate::strategy::Strategy;

/// The strategy for autoscaling/v1 HorizontalPodAutoscalers.
#[derive(Debug)]
pub(crate) struct Older;

const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const CURRENT_METRICS: &str = "autoscaling.alpha.kubernetes.io/current-metrics";
const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";

/// A field's path in v2, its name in v1, and its v1 value when unset.
type Renamed = (&'static [&'static str], &'static str, &'static str);

/// The fields of a metric's target, by its source.
const SOURCES: [(&str, &[Renamed]); 5] = [
    (
        "object",
        &[
            (&["describedObject"], "target", ""),
            (&["metric", "name"], "metricName", ""),
            (&["target", "value"], "targetValue", "0"),
            (&["metric", "selector"], "selector", ""),
            (&["target", "averageValue"], "averageValue", ""),
        ],
    ),
    (
        "pods",
        &[
            (&["metric", "name"], "metricName", ""),
            (&["target", "averageValue"], "targetAverageValue", "0"),
            (&["metric", "selector"], "selector", ""),
        ],
    ),
    (
        "resource",
        &[
            (&["name"], "name", ""),
            (&["target", "averageUtilization"], "targetAverageUtilization", ""),
            (&["target", "averageValue"], "targetAverageValue", ""),
        ],
    ),
    (
        "containerResource",
        &[
            (&["name"], "name", ""),
            (&["target", "averageUtilization"], "targetAverageUtilization", ""),
            (&["target", "averageValue"], "targetAverageValue", ""),
            (&["container"], "container", ""),
        ],
    ),
    (
        "external",
        &[
            (&["metric", "name"], "metricName", ""),
            (&["metric", "selector"], "metricSelector", ""),
            (&["target", "value"], "targetValue", ""),
            (&["target", "averageValue"], "targetAverageValue", ""),
        ],
    ),
];

/// The fields of a metric's current value, by its source.
const CURRENT: [(&str, &[Renamed]); 5] = [
    (
        "object",
        &[
            (&["describedObject"], "target", ""),
            (&["metric", "name"], "metricName", ""),
            (&["current", "value"], "currentValue", "0"),
            (&["metric", "selector"], "selector", ""),
            (&["current", "averageValue"], "averageValue", ""),
        ],
    ),
    (
        "pods",
        &[
            (&["metric", "name"], "metricName", ""),
            (&["current", "averageValue"], "currentAverageValue", "0"),
            (&["metric", "selector"], "selector", ""),
        ],
    ),
    (
        "resource",
        &[
            (&["name"], "name", ""),
            (&["current", "averageUtilization"], "currentAverageUtilization", ""),
            (&["current", "averageValue"], "currentAverageValue", "0"),
        ],
    ),
    (
        "containerResource",
        &[
            (&["name"], "name", ""),
            (&["current", "averageUtilization"], "currentAverageUtilization", ""),
            (&["current", "averageValue"], "currentAverageValue", "0"),
            (&["container"], "container", ""),
        ],
    ),
    (
        "external",
        &[
            (&["metric", "name"], "metricName", ""),
            (&["metric", "selector"], "metricSelector", ""),
            (&["current", "value"], "currentValue", "0"),
            (&["current", "averageValue"], "currentAverageValue", ""),
        ],
    ),
];

type Table = [(&'static str, &'static [Renamed]); 5];

fn metrics_to_v1(table: &Table, metrics: &[Value]) -> Value {
    let one = |metric: &Value| {
        let mut out = json!({"type": metric.text("type")});
        for (source, fields) in table.iter().filter(|(source, _)| metric.has(source)) {
            let mut renamed = Map::new();
            for (path, name, zero) in *fields {
                let found = path.iter().fold(&metric[*source], |at, part| at.get_or_null(part));
                match (found, *zero) {
                    (Value::Null, "") => {}
                    (Value::Null, zero) => drop(renamed.insert((*name).into(), zero.into())),
                    (found, _) => drop(renamed.insert((*name).into(), found.clone())),
                }
            }
            out[*source] = renamed.into();
        }
        out
    };
    metrics.iter().map(one).collect()
}

fn metrics_to_v2(table: &Table, metrics: &[Value]) -> Vec<Value> {
    let one = |metric: &Value| {
        let mut out = json!({"type": metric.text("type")});
        for (source, fields) in table.iter().filter(|(source, _)| metric.has(source)) {
            for (path, name, _) in *fields {
                let found = metric[*source].get_or_null(name);
                if found.is_null() {
                    continue;
                }
                let (last, parents) = path.split_last().expect("a path has a part");
                let place = parents.iter().fold(out.child(source), |at, part| at.child(part));
                place.put(last, found.clone());
            }
        }
        out
    };
    metrics.iter().map(one).collect()
}

/// Sets each target's `type`, which in v1 is implied by the fields that are set.
fn infer_target_types(metrics: &mut [Value]) {
    for metric in metrics {
        for (source, _) in SOURCES {
            let Some(target) = metric.child_if(source).map(|it| it.child("target")) else {
                continue;
            };
            let has_average = target.has("averageValue");
            let kind = match source {
                "resource" | "containerResource" if target.has("averageUtilization") => {
                    "Utilization"
                }
                "object" if !has_average => "Value",
                "external" if target.has("value") => "Value",
                _ => "AverageValue",
            };
            if source == "object" && has_average && target.text("value") == "0" {
                target.drop_field("value");
            }
            target.put("type", kind);
        }
    }
}

/// The target of a CPU utilization metric, the only kind that v1 has a field for.
fn cpu_percent(metric: &Value) -> Option<i64> {
    let resource = metric.get_or_null("resource");
    let is_cpu = metric.text("type") == "Resource" && resource.text("name") == "cpu";
    resource["target"].int_opt("averageUtilization").filter(|_| is_cpu)
}

/// Converts v2 to v1.
pub(crate) fn from_stored(object: &mut Value) {
    let (spec, status) = (object.get_or_null("spec").clone(), object.get_or_null("status").clone());
    let (cpu, others): (Vec<_>, Vec<_>) =
        spec.list("metrics").iter().cloned().partition(|it| cpu_percent(it).is_some());
    let mut annotations = take_annotations(object);
    annotations
        .retain(|key, _| ![METRICS, CURRENT_METRICS, CONDITIONS, BEHAVIOR].contains(&key.as_str()));
    let mut note =
        |key: &str, value: Value| drop(annotations.insert(key.into(), value.to_string().into()));
    if !others.is_empty() {
        note(METRICS, metrics_to_v1(&SOURCES, &others));
    }
    if !status.list("currentMetrics").is_empty() {
        note(CURRENT_METRICS, metrics_to_v1(&CURRENT, status.list("currentMetrics")));
    }
    if !status.list("conditions").is_empty() {
        note(CONDITIONS, status["conditions"].clone());
    }
    if spec.has("behavior") {
        let shown = golang::compact("HorizontalPodAutoscalerBehavior", &spec["behavior"]);
        annotations.insert(BEHAVIOR.into(), shown.into());
    }
    put_annotations(object, annotations);
    let older = object.child("spec");
    older.drop_field("metrics");
    older.drop_field("behavior");
    if let Some(percent) = cpu.first().and_then(cpu_percent) {
        older.put("targetCPUUtilizationPercentage", percent);
    }
    let mut older = json!({"currentReplicas": status.int("currentReplicas"),
        "desiredReplicas": status.int("desiredReplicas")});
    for field in ["observedGeneration", "lastScaleTime"] {
        older.copy_field(field, &status);
    }
    let is_cpu = |it: &&Value| it["resource"].text("name") == "cpu";
    let current = status.list("currentMetrics").iter().filter(is_cpu);
    let mut percent =
        current.filter_map(|it| it["resource"]["current"].int_opt("averageUtilization"));
    if let Some(percent) = percent.next_back() {
        older.put("currentCPUUtilizationPercentage", percent);
    }
    object.put("status", older);
    object.put("apiVersion", "autoscaling/v1");
}

/// Converts v1 to v2. Annotations that do not parse are dropped.
pub(crate) fn to_stored(object: &mut Value) {
    let mut annotations = take_annotations(object);
    let mut noted = |key: &str| {
        let text = annotations.remove(key)?;
        serde_json::from_str::<Value>(text.as_str().unwrap_or_default()).ok()
    };
    let (metrics, current) = (noted(METRICS), noted(CURRENT_METRICS));
    let (conditions, behavior) = (noted(CONDITIONS), noted(BEHAVIOR));
    put_annotations(object, annotations);
    let spec = object.child("spec");
    let mut all = metrics_to_v2(
        &SOURCES,
        metrics.as_ref().and_then(Value::as_array).map_or(&[], Vec::as_slice),
    );
    infer_target_types(&mut all);
    all.extend(spec.int_opt("targetCPUUtilizationPercentage").map(cpu_metric));
    spec.drop_field("targetCPUUtilizationPercentage");
    if !all.is_empty() {
        spec.put("metrics", all);
    }
    if let Some(behavior) = behavior.map(with_json_names).filter(|it| *it != json!({})) {
        spec.put("behavior", behavior);
    }
    if let Some(status) = object.child_if("status") {
        let percent = status.int_opt("currentCPUUtilizationPercentage");
        status.drop_field("currentCPUUtilizationPercentage");
        let of_cpu = percent.map(|percent| {
            json!([{"type": "Resource",
                "resource": {"name": "cpu", "current": {"averageUtilization": percent}}}])
        });
        let noted =
            current.and_then(|it| it.as_array().map(|all| metrics_to_v2(&CURRENT, all).into()));
        status.put("currentMetrics", noted.or(of_cpu).unwrap_or_default());
        if let Some(conditions) = conditions.filter(Value::is_array) {
            status.put("conditions", conditions);
        }
    }
    object.put("apiVersion", "autoscaling/v2");
}

fn take_annotations(object: &mut Value) -> Map<String, Value> {
    let annotations = object.child("metadata").get_mut("annotations").map(Value::take);
    match annotations {
        Some(Value::Object(annotations)) => annotations,
        _ => Map::new(),
    }
}

fn put_annotations(object: &mut Value, annotations: Map<String, Value>) {
    let metadata = object.child("metadata");
    if annotations.is_empty() {
        metadata.drop_field("annotations");
    } else {
        metadata.put("annotations", annotations);
    }
}

/// Renames Go field names to JSON names, and drops unset fields.
fn with_json_names(value: Value) -> Value {
    match value {
        Value::Object(map) => {
            let fields = map.into_iter().filter(|(_, value)| !value.is_null());
            let renamed = fields.map(|(name, value)| {
                let mut chars = name.chars();
                let first = chars.next().map(|ch| ch.to_ascii_lowercase());
                (first.into_iter().chain(chars).collect(), with_json_names(value))
            });
            Value::Object(renamed.collect())
        }
        Value::Array(all) => all.into_iter().map(with_json_names).collect(),
        other => other,
    }
}

fn stored(object: &Value) -> Value {
    let mut stored = object.clone();
    to_stored(&mut stored);
    stored
}

impl Strategy for Older {
    fn to_storage(&self, object: &mut Value) {
        to_stored(object);
    }

    fn to_served(&self, object: &mut Value) {
        from_stored(object);
    }

    fn default(&self, object: &mut Value) {
        let has_status = object.has("status");
        to_stored(object);
        HorizontalPodAutoscaler.default(object);
        from_stored(object);
        if !has_status {
            object.drop_field("status");
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        to_stored(object);
        HorizontalPodAutoscaler.prepare_create(object);
        from_stored(object);
    }

    fn prepare_update(&self, object: &mut Value, old: &Value) {
        to_stored(object);
        HorizontalPodAutoscaler.prepare_update(object, &stored(old));
        from_stored(object);
    }

    fn prepare_status_update(&self, object: &mut Value, old: &Value) {
        to_stored(object);
        HorizontalPodAutoscaler.prepare_status_update(object, &stored(old));
        from_stored(object);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        HorizontalPodAutoscaler.validate_create(&stored(object))
    }

    fn validate_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        HorizontalPodAutoscaler.validate_update(&stored(object), &stored(old))
    }

    fn validate_status_update(&self, object: &Value, old: &Value) -> Vec<FieldError> {
        HorizontalPodAutoscaler.validate_status_update(&stored(object), old)
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        HorizontalPodAutoscaler.row(&stored(object), now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_lost_on_the_way_to_v1_and_back() {
        let object = json!({
            "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
            "metadata": {"name": "web", "annotations": {"mine": "x"}},
            "spec": {"maxReplicas": 3, "minReplicas": 1,
                "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"},
                "metrics": [
                    {"type": "Object", "object": {"describedObject": {"kind": "Service", "name": "s"},
                        "metric": {"name": "hits"}, "target": {"type": "Value", "value": "10k"}}},
                    {"type": "Pods", "pods": {"metric": {"name": "rps"},
                        "target": {"type": "AverageValue", "averageValue": "5"}}},
                    cpu_metric(70),
                ],
                "behavior": {"scaleDown": {"selectPolicy": "Disabled",
                    "policies": [{"type": "Pods", "value": 1, "periodSeconds": 15}]}}},
            "status": {"currentReplicas": 1, "desiredReplicas": 2,
                "conditions": [{"type": "AbleToScale", "status": "True"}],
                "currentMetrics": [{"type": "Resource", "resource": {"name": "cpu",
                    "current": {"averageUtilization": 12, "averageValue": "6m"}}}]},
        });
        let mut older = object.clone();
        from_stored(&mut older);
        assert_eq!(older["spec"]["targetCPUUtilizationPercentage"], 70);
        assert_eq!(older["status"]["currentCPUUtilizationPercentage"], 12);
        assert!(!older["spec"].has("metrics") && !older["spec"].has("behavior"));
        let annotations = &older["metadata"]["annotations"];
        assert_eq!(annotations["mine"], "x");
        assert!(
            annotations.text(BEHAVIOR).starts_with(r#"{"ScaleUp":null,"ScaleDown":{"#),
            "{annotations}"
        );
        to_stored(&mut older);
        assert_eq!(older, object);
    }

    #[test]
    fn v1_has_the_defaults_of_v2() {
        let mut object = json!({"metadata": {"name": "x"}, "spec": {"maxReplicas": 2}});
        Older.default(&mut object);
        assert_eq!(
            object["spec"],
            json!({"maxReplicas": 2, "minReplicas": 1,
            "targetCPUUtilizationPercentage": 80})
        );
    }
}
