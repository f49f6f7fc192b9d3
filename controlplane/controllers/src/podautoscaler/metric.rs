//! Turns each of the five metric source types into a replica proposal and a status, with
//! Kubernetes' messages.

use k8s_openapi::api::autoscaling::v2::{
    ContainerResourceMetricStatus, ExternalMetricSource, ExternalMetricStatus, MetricSpec,
    MetricStatus, MetricTarget, MetricValueStatus, ObjectMetricSource, ObjectMetricStatus,
    PodsMetricSource, PodsMetricStatus, ResourceMetricStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kijabi_model::quantity::{Format, Quantity};

use super::replicas::{
    Current, PodValues, Proposal, Target, for_average, for_pods, for_total, requests,
};

/// What was fetched for a metric.
#[derive(Clone, Debug)]
pub(super) enum Measured {
    /// A value for each pod.
    Pods(PodValues),
    /// One value, in thousandths.
    Total(i64),
}

/// The replicas, the metric's description for messages, and its status.
pub(super) type MetricProposal = (i32, String, MetricStatus);

/// Why a metric yields no proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Failed {
    /// For the condition and the event.
    pub(super) reason: &'static str,
    pub(super) why: String,
    /// The cause, prefixed with the metric.
    pub(super) summary: String,
}

/// Converts from milli-units.
fn quantity(milli: i64, resource: &str) -> ApiQuantity {
    let decimal = Quantity::from_milli(milli);
    let binary = decimal.as_integer().filter(|_| resource == "memory");
    ApiQuantity(
        binary.map_or(decimal, |units| Quantity::from_units(units, Format::Binary)).to_string(),
    )
}

fn milli(quantity: &ApiQuantity) -> i64 {
    Quantity::parse(&quantity.0).map_or(0, Quantity::milli)
}

/// A selector as Go prints it, which is how users know it from events.
pub(super) fn shown(selector: Option<&LabelSelector>) -> String {
    let Some(selector) = selector else { return "nil".to_owned() };
    let labels = selector.match_labels.iter().flatten();
    let labels: Vec<String> = labels.map(|(key, value)| format!("{key}: {value},")).collect();
    let terms = selector.match_expressions.iter().flatten().map(|it| {
        let values = it.values.clone().unwrap_or_default().join(" ");
        format!(
            "LabelSelectorRequirement{{Key:{},Operator:{},Values:[{values}],}},",
            it.key, it.operator
        )
    });
    let terms: Vec<String> = terms.collect();
    format!(
        "&LabelSelector{{MatchLabels:map[string]string{{{}}},MatchExpressions:[]LabelSelectorRequirement{{{}}},}}",
        labels.concat(),
        terms.concat()
    )
}

pub(super) fn propose(
    spec: &MetricSpec,
    namespace: &str,
    measured: &Result<Measured, String>,
    present: Current<'_>,
    status_replicas: i32,
) -> Result<MetricProposal, Failed> {
    if let Some(source) = &spec.resource {
        let found = resource(&source.name, "", &source.target, measured, present);
        let found = found.map(|(replicas, name, current)| {
            let status = ResourceMetricStatus { name: source.name.clone(), current };
            (replicas, name, MetricStatus { resource: Some(status), ..typed(spec) })
        });
        let summary = format!("failed to get {} resource metric value", source.name);
        return found.map_err(|why| failed("FailedGetResourceMetric", &summary, why));
    }
    if let Some(source) = &spec.container_resource {
        let found = resource(&source.name, &source.container, &source.target, measured, present);
        let found = found.map(|(replicas, name, current)| {
            let (name_of, container) = (source.name.clone(), source.container.clone());
            let status = ContainerResourceMetricStatus { name: name_of, container, current };
            (replicas, name, MetricStatus { container_resource: Some(status), ..typed(spec) })
        });
        let summary = format!("failed to get {} container metric value", source.container);
        return found.map_err(|why| failed("FailedGetContainerResourceMetric", &summary, why));
    }
    if let Some(source) = &spec.pods {
        let found = pods(source, measured, present);
        let found = found.map(|(replicas, status)| {
            let name = format!("pods metric {}", source.metric.name);
            (replicas, name, MetricStatus { pods: Some(status), ..typed(spec) })
        });
        let summary = "failed to get pods metric value";
        return found.map_err(|why| failed("FailedGetPodsMetric", summary, why));
    }
    if let Some(source) = &spec.object {
        let found = object(source, namespace, measured, present, status_replicas);
        let found = found.map(|(replicas, name, status)| {
            (replicas, name, MetricStatus { object: Some(status), ..typed(spec) })
        });
        let summary = "failed to get object metric value";
        return found.map_err(|why| failed("FailedGetObjectMetric", summary, why));
    }
    let Some(source) = &spec.external else {
        let why = format!("unknown metric source type {:?}", spec.type_);
        return Err(Failed { reason: "InvalidMetricSourceType", summary: why.clone(), why });
    };
    let found = external(source, namespace, measured, present, status_replicas);
    let found = found.map(|(replicas, status)| {
        let name = external_name(&source.metric.name, source.metric.selector.as_ref());
        (replicas, name, MetricStatus { external: Some(status), ..typed(spec) })
    });
    let name = &source.metric.name;
    let context = match (&source.target.average_value, &source.target.value) {
        (Some(_), _) => format!(": failed to get {name} external metric"),
        (None, Some(_)) => format!(": failed to get external metric {name}"),
        (None, None) => String::new(),
    };
    let summary = format!("failed to get {name} external metric value{context}");
    found.map_err(|why| failed("FailedGetExternalMetric", &summary, why))
}

fn typed(spec: &MetricSpec) -> MetricStatus {
    MetricStatus { type_: spec.type_.clone(), ..MetricStatus::default() }
}

fn failed(reason: &'static str, summary: &str, why: String) -> Failed {
    Failed { reason, summary: format!("{summary}: {why}"), why }
}

fn external_name(name: &str, selector: Option<&LabelSelector>) -> String {
    format!("external metric {name}({})", shown(selector))
}

/// CPU or memory, as an amount or in percent of the request.
fn resource(
    name: &str,
    container: &str,
    target: &MetricTarget,
    measured: &Result<Measured, String>,
    present: Current<'_>,
) -> Result<(i32, String, MetricValueStatus), String> {
    let values = match measured {
        Ok(Measured::Pods(values)) => Ok(values.clone()),
        Ok(Measured::Total(_)) => Ok(PodValues::new()),
        Err(why) => Err(format!("unable to get metrics for resource {name}: {why}")),
    };
    let status = |found: Proposal| MetricValueStatus {
        average_value: Some(quantity(found.milli, name)),
        average_utilization: found.percent,
        value: None,
    };
    let is_cpu = name == "cpu";
    if let Some(average) = &target.average_value {
        let metric_target = Target::Average(milli(average));
        let found = values.and_then(|values| for_pods(present, values, &metric_target, is_cpu));
        let found = found.map_err(|why| format!("failed to get {name} usage: {why}"))?;
        return Ok((found.replicas, format!("{name} resource"), status(found)));
    }
    let Some(percent) = target.average_utilization else {
        let text = "invalid resource metric source: neither an average utilization target nor an average value (usage) target was set";
        return Err(text.to_owned());
    };
    let found = values.and_then(|values| {
        let metric_target = Target::Utilization(percent, requests(present.pods, name, container)?);
        for_pods(present, values, &metric_target, is_cpu)
    });
    let found = found.map_err(|why| format!("failed to get {name} utilization: {why}"))?;
    let of_container = if container.is_empty() { "" } else { "container " };
    let shown = format!("{name} {of_container}resource utilization (percentage of request)");
    Ok((found.replicas, shown, status(found)))
}

fn pods(
    source: &PodsMetricSource,
    measured: &Result<Measured, String>,
    present: Current<'_>,
) -> Result<(i32, PodsMetricStatus), String> {
    let values = match measured {
        Ok(Measured::Pods(values)) => values.clone(),
        Ok(Measured::Total(_)) => PodValues::new(),
        Err(why) => return Err(format!("unable to get metric {}: {why}", source.metric.name)),
    };
    let metric_target = Target::Average(source.target.average_value.as_ref().map_or(0, milli));
    let found = for_pods(present, values, &metric_target, false)?;
    let current = MetricValueStatus {
        average_value: Some(quantity(found.milli, "")),
        ..MetricValueStatus::default()
    };
    Ok((found.replicas, PodsMetricStatus { metric: source.metric.clone(), current }))
}

fn total(measured: &Result<Measured, String>) -> Result<i64, &str> {
    match measured {
        Ok(Measured::Total(total)) => Ok(*total),
        Ok(Measured::Pods(_)) => Ok(0),
        Err(why) => Err(why),
    }
}

fn object(
    source: &ObjectMetricSource,
    namespace: &str,
    measured: &Result<Measured, String>,
    present: Current<'_>,
    status_replicas: i32,
) -> Result<(i32, String, ObjectMetricStatus), String> {
    let (name, about) = (&source.metric.name, &source.described_object);
    // Kubernetes' message, including its misordered arguments.
    let found = total(measured).map_err(|why| {
        format!("unable to get metric {name}: {} on {namespace} {}/{why}", about.kind, about.name)
    });
    let status = |current| ObjectMetricStatus {
        described_object: about.clone(),
        metric: source.metric.clone(),
        current,
    };
    let target = &source.target;
    if let Some(value) = target.value.as_ref().filter(|_| target.type_ == "Value") {
        let found = for_total(present, found?, milli(value))?;
        let value = Some(quantity(found.milli, ""));
        let current = MetricValueStatus { value, ..MetricValueStatus::default() };
        return Ok((found.replicas, format!("{} metric {name}", about.kind), status(current)));
    }
    if let Some(average) = target.average_value.as_ref().filter(|_| target.type_ == "AverageValue")
    {
        let found = found.map_err(|why| format!("failed to get {name} object metric: {why}"))?;
        let found = for_average(status_replicas, present.tolerances, found, milli(average));
        let average_value = Some(quantity(found.milli, ""));
        let current = MetricValueStatus { average_value, ..MetricValueStatus::default() };
        let shown = external_name(name, source.metric.selector.as_ref());
        return Ok((found.replicas, shown, status(current)));
    }
    let text =
        "invalid object metric source: neither a value target nor an average value target was set";
    Err(text.to_owned())
}

fn external(
    source: &ExternalMetricSource,
    namespace: &str,
    measured: &Result<Measured, String>,
    present: Current<'_>,
    status_replicas: i32,
) -> Result<(i32, ExternalMetricStatus), String> {
    let name = &source.metric.name;
    let found = total(measured).map_err(|why| {
        let selector = shown(source.metric.selector.as_ref());
        format!("unable to get external metric {namespace}/{name}/{selector}: {why}")
    });
    let status = |current| ExternalMetricStatus { metric: source.metric.clone(), current };
    if let Some(average) = &source.target.average_value {
        let found = found?;
        let found = for_average(status_replicas, present.tolerances, found, milli(average));
        let average_value = Some(quantity(found.milli, ""));
        let current = MetricValueStatus { average_value, ..MetricValueStatus::default() };
        return Ok((found.replicas, status(current)));
    }
    if let Some(value) = &source.target.value {
        let found = found.and_then(|total| for_total(present, total, milli(value)))?;
        let value = Some(quantity(found.milli, ""));
        let current = MetricValueStatus { value, ..MetricValueStatus::default() };
        return Ok((found.replicas, status(current)));
    }
    let text = "invalid external metric source: neither a value target nor an average value target was set";
    Err(text.to_owned())
}
