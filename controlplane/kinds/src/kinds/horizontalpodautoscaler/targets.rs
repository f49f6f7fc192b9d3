//! The `Targets` column of a HorizontalPodAutoscaler.

use serde_json::Value;

use super::super::look::Look;
use super::super::show::{NONE, UNKNOWN};

/// How many metrics are shown.
const SHOWN: usize = 2;

/// Formats the first metrics, each with its current and target value.
pub(super) fn text(metrics: &[Value], current: &[Value]) -> String {
    if metrics.is_empty() {
        return NONE.into();
    }
    let one = |(at, metric): (usize, &Value)| {
        format_metric(metric, current.get(at).unwrap_or(&Value::Null))
    };
    let shown: Vec<String> = metrics.iter().enumerate().take(SHOWN).map(one).collect();
    let shown = shown.join(", ");
    match metrics.len().checked_sub(SHOWN) {
        None | Some(0) => shown,
        Some(more) => format!("{shown} + {more} more..."),
    }
}

fn format_metric(metric: &Value, status: &Value) -> String {
    let field = match metric.text("type") {
        "External" => "external",
        "Pods" => "pods",
        "Object" => "object",
        "Resource" => "resource",
        "ContainerResource" => "containerResource",
        _ => return "<unknown type>".into(),
    };
    let source = metric.get_or_null(field);
    let target = source.get_or_null("target");
    let is_resource = matches!(field, "resource" | "containerResource");
    let wanted = if target.has("averageValue") {
        "averageValue"
    } else if is_resource {
        "averageUtilization"
    } else {
        "value"
    };
    let show = |of: &Value| match of.get_or_null(wanted) {
        Value::String(text) => Some(text.clone()),
        Value::Number(percent) => Some(format!("{percent}%")),
        _ => None,
    };
    let present = show(status.get_or_null(field).get_or_null("current"));
    let present = present.unwrap_or_else(|| UNKNOWN.into());
    let wished = show(target).unwrap_or_else(|| "<auto>".into());
    if is_resource {
        return format!("{}: {present}/{wished}", source.text("name"));
    }
    let is_average = wanted == "averageValue" && field != "pods";
    format!("{present}/{wished}{}", if is_average { " (avg)" } else { "" })
}
