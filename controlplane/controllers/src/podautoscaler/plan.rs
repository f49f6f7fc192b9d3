//! Computes an autoscaler's desired replicas, conditions and events. The largest proposal wins, and
//! a failing metric prevents scaling down.

use std::sync::Arc;

use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition as Condition,
    HorizontalPodAutoscalerStatus, MetricStatus,
};
use k8s_openapi::jiff::Timestamp;
use kijabi_client::pod_view::PodView;
use kijabi_client::time::whole_seconds;
use kijabi_model::quantity::Quantity;

use super::behavior::{Bounds, History};
use super::metric::{Failed, Measured, MetricProposal, propose};
use super::replicas::{Current, Tolerances};

/// The default tolerance, as a fraction of the target.
const TOLERANCE: f64 = 0.1;

const SCALED_TO_ZERO: &str = "ScaledToZero";

pub(super) struct View<'a> {
    pub(super) autoscaler: &'a HorizontalPodAutoscaler,
    /// The scale's `spec.replicas`.
    pub(super) wanted: i32,
    /// The scale's `status.replicas`.
    pub(super) present: i32,
    pub(super) pods: &'a [Arc<PodView>],
    /// One result per metric, if metrics were needed.
    pub(super) measured: Result<Vec<Result<Measured, String>>, SelectorError>,
    pub(super) now: Timestamp,
}

/// Why the target's pods cannot be determined.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SelectorError {
    pub(super) event: &'static str,
    pub(super) reason: &'static str,
    /// For the condition.
    pub(super) message: String,
    /// For events.
    pub(super) why: String,
}

/// An event's reason and message.
pub(super) type Warning = (&'static str, String);

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Plan {
    pub(super) status: HorizontalPodAutoscalerStatus,
    /// The new replica count and the reason.
    pub(super) rescale: Option<(i32, String)>,
    pub(super) warnings: Vec<Warning>,
}

fn bounds(autoscaler: &HorizontalPodAutoscaler, present: i32) -> Bounds {
    let spec = &autoscaler.spec;
    Bounds { least: spec.min_replicas.unwrap_or(1), most: spec.max_replicas, present }
}

/// Metrics are ignored while the replicas are out of bounds.
pub(super) fn needs_metrics(autoscaler: &HorizontalPodAutoscaler, wanted: i32) -> bool {
    let bounds = bounds(autoscaler, wanted);
    !is_paused(autoscaler, wanted) && wanted <= bounds.most && wanted >= bounds.least
}

/// Whether somebody else scaled the target to zero, which turns the autoscaler off (KEP-2021).
fn is_paused(autoscaler: &HorizontalPodAutoscaler, wanted: i32) -> bool {
    wanted == 0 && !autoscaler.status.as_ref().is_some_and(is_scaled_to_zero)
}

fn is_scaled_to_zero(status: &HorizontalPodAutoscalerStatus) -> bool {
    status.conditions.iter().flatten().any(|it| it.type_ == SCALED_TO_ZERO && it.status == "True")
}

/// Notes whether the autoscaler itself removed the last replica.
pub(super) fn set_scaled_to_zero(
    status: &mut HorizontalPodAutoscalerStatus,
    holds: bool,
    now: Timestamp,
) {
    let (reason, verb) =
        if holds { (SCALED_TO_ZERO, "scaled") } else { ("NotScaledToZero", "did not scale") };
    let message = format!("the HPA controller {verb} the workload to zero");
    set_condition(status, SCALED_TO_ZERO, holds, (reason, message), now);
}

/// Sets a condition. Its time changes with its status only.
pub(super) fn set_condition(
    status: &mut HorizontalPodAutoscalerStatus,
    type_: &str,
    holds: bool,
    (reason, message): (&str, String),
    now: Timestamp,
) {
    let all = status.conditions.get_or_insert_default();
    let known = all.iter().position(|it| it.type_ == type_);
    let at = known.unwrap_or_else(|| {
        all.push(Condition { type_: type_.to_owned(), ..Condition::default() });
        all.len() - 1
    });
    let Some(condition) = all.get_mut(at) else { return };
    let holds = if holds { "True" } else { "False" };
    if condition.status != holds {
        condition.last_transition_time = Some(whole_seconds(now));
    }
    holds.clone_into(&mut condition.status);
    condition.reason = Some(reason.to_owned());
    condition.message = Some(message);
    condition.observed_generation = status.observed_generation;
}

/// The status when the target's scale cannot be read.
pub(super) fn without_scale(
    autoscaler: &HorizontalPodAutoscaler,
    why: &str,
    now: Timestamp,
) -> HorizontalPodAutoscalerStatus {
    let mut status = autoscaler.status.clone().unwrap_or_default();
    status.observed_generation = autoscaler.metadata.generation;
    let message = format!("the HPA controller was unable to get the target's current scale: {why}");
    set_condition(&mut status, "AbleToScale", false, ("FailedGetScale", message), now);
    status
}

pub(super) fn plan(view: &View<'_>, history: &mut History) -> Plan {
    let (autoscaler, now) = (view.autoscaler, view.now);
    let bounds = bounds(autoscaler, view.wanted);
    let mut plan =
        Plan { status: autoscaler.status.clone().unwrap_or_default(), ..Plan::default() };
    plan.status.observed_generation = autoscaler.metadata.generation;
    let found = "the HPA controller was able to get the target's current scale";
    let able = ("SucceededGetScale", found.to_owned());
    set_condition(&mut plan.status, "AbleToScale", true, able, now);
    history.begin(view.wanted, now);
    plan.status.current_replicas = Some(view.wanted);
    plan.status.current_metrics = None;
    if view.wanted > 0 && is_scaled_to_zero(&plan.status) {
        set_scaled_to_zero(&mut plan.status, false, now);
    }
    if is_paused(autoscaler, view.wanted) {
        let message = "scaling is disabled since the replica count of the target is zero";
        let disabled = ("ScalingDisabled", message.to_owned());
        set_condition(&mut plan.status, "ScalingActive", false, disabled, now);
        plan.status.desired_replicas = 0;
        return plan;
    }
    if view.wanted > bounds.most {
        let reason = "Current number of replicas above Spec.MaxReplicas";
        plan.rescale = Some((bounds.most, reason.to_owned()));
    } else if view.wanted < bounds.least {
        let reason = "Current number of replicas below Spec.MinReplicas";
        plan.rescale = Some((bounds.least, reason.to_owned()));
    } else {
        let Some((wish, metric)) = largest_proposal(view, &mut plan) else { return plan };
        let behavior = autoscaler.spec.behavior.as_ref();
        let limited = history.limit(behavior, bounds, wish, now);
        let (reason, message) = limited.able;
        set_condition(&mut plan.status, "AbleToScale", true, (reason, message.to_owned()), now);
        let (holds, (reason, message)) = limited.bounded;
        let why = (reason, message.to_owned());
        set_condition(&mut plan.status, "ScalingLimited", holds, why, now);
        let reason = match wish.cmp(&view.wanted) {
            std::cmp::Ordering::Greater => format!("{metric} above target"),
            std::cmp::Ordering::Less => "All metrics below target".to_owned(),
            std::cmp::Ordering::Equal => String::new(),
        };
        plan.rescale = (limited.replicas != view.wanted).then_some((limited.replicas, reason));
    }
    if matches!(plan.rescale, Some((0, _))) {
        set_scaled_to_zero(&mut plan.status, true, now);
    }
    plan.status.desired_replicas = plan.rescale.as_ref().map_or(view.wanted, |it| it.0);
    plan
}

/// The largest proposal and its metric, or `None` if failures prevent a decision.
fn largest_proposal(view: &View<'_>, plan: &mut Plan) -> Option<(i32, String)> {
    let (now, status) = (view.now, &mut plan.status);
    let measured = match &view.measured {
        Ok(measured) => measured,
        Err(problem) => {
            let why = (problem.reason, problem.message.clone());
            set_condition(status, "ScalingActive", false, why, now);
            plan.warnings.push((problem.event, problem.why.clone()));
            plan.warnings.push(("FailedComputeMetricsReplicas", problem.why.clone()));
            return None;
        }
    };
    let present = Current {
        replicas: view.wanted,
        pods: view.pods,
        tolerances: tolerances(view.autoscaler),
        now,
    };
    let namespace = view.autoscaler.metadata.namespace.as_deref().unwrap_or_default();
    let metrics = view.autoscaler.spec.metrics.iter().flatten();
    let proposals: Vec<Result<MetricProposal, Failed>> = metrics
        .zip(measured)
        .map(|(metric, measured)| propose(metric, namespace, measured, present, view.present))
        .collect();
    let statuses = proposals.iter().map(|it| match it {
        Ok((_, _, status)) => status.clone(),
        // A failed metric keeps its position in the list.
        Err(_) => MetricStatus::default(),
    });
    status.current_metrics = Some(statuses.collect()).filter(|all: &Vec<_>| !all.is_empty());
    let failures: Vec<&Failed> = proposals.iter().filter_map(|it| it.as_ref().err()).collect();
    plan.warnings.extend(failures.iter().map(|it| (it.reason, it.why.clone())));
    let wishes = proposals.iter().filter_map(|it| it.as_ref().ok());
    let mut greatest: Option<(i32, &str)> = None;
    for (replicas, name, _) in wishes {
        if greatest.is_none_or(|(most, _)| most == 0 || *replicas > most) {
            greatest = Some((*replicas, name));
        }
    }
    match (greatest, failures.first()) {
        (Some((replicas, name)), first) if first.is_none() || replicas >= view.wanted => {
            let message =
                format!("the HPA was able to successfully calculate a replica count from {name}");
            set_condition(status, "ScalingActive", true, ("ValidMetricFound", message), now);
            Some((replicas, name.to_owned()))
        }
        (_, Some(first)) => {
            let message = format!("the HPA was unable to compute the replica count: {}", first.why);
            set_condition(status, "ScalingActive", false, (first.reason, message), now);
            let message = format!(
                "invalid metrics ({} invalid out of {}), first error is: {}",
                failures.len(),
                proposals.len(),
                first.summary
            );
            plan.warnings.push(("FailedComputeMetricsReplicas", message));
            None
        }
        (_, None) => None,
    }
}

fn tolerances(autoscaler: &HorizontalPodAutoscaler) -> Tolerances {
    let behavior = autoscaler.spec.behavior.as_ref();
    let of = |rules: Option<&k8s_openapi::api::autoscaling::v2::HPAScalingRules>| {
        let given = rules.and_then(|it| it.tolerance.as_ref());
        given.and_then(|it| Quantity::parse(&it.0).ok()).map_or(TOLERANCE, Quantity::as_float)
    };
    Tolerances {
        down: of(behavior.and_then(|it| it.scale_down.as_ref())),
        up: of(behavior.and_then(|it| it.scale_up.as_ref())),
    }
}

/// Records a successful rescale.
pub(super) fn rescaled(status: &mut HorizontalPodAutoscalerStatus, replicas: i32, now: Timestamp) {
    let message = format!("the HPA controller was able to update the target scale to {replicas}");
    set_condition(status, "AbleToScale", true, ("SucceededRescale", message), now);
    status.last_scale_time = Some(whole_seconds(now));
}

/// Records a failed rescale.
pub(super) fn not_rescaled(
    status: &mut HorizontalPodAutoscalerStatus,
    before: i32,
    why: &str,
    now: Timestamp,
) {
    let message = format!("the HPA controller was unable to update the target scale: {why}");
    set_condition(status, "AbleToScale", false, ("FailedUpdateScale", message), now);
    status.desired_replicas = before;
}
