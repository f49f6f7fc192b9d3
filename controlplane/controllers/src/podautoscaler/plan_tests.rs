//! Tests of the replicas and conditions that result from given metrics.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use kijabi_client::pod_view::PodView;
use serde_json::{Value, json};

use super::behavior::History;
use super::metric::Measured;
use super::plan::{Plan, SelectorError, View, plan};
use super::replicas::PodValue;
use crate::testing::at;

fn autoscaler(metrics: Value) -> HorizontalPodAutoscaler {
    serde_json::from_value(json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {"minReplicas": 1, "maxReplicas": 10, "metrics": metrics,
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}},
        "status": {"desiredReplicas": 0, "currentMetrics": null},
    }))
    .unwrap()
}

fn cpu(percent: i32) -> Value {
    json!({"type": "Resource", "resource": {"name": "cpu",
        "target": {"type": "Utilization", "averageUtilization": percent}}})
}

fn queue() -> Value {
    json!({"type": "External", "external": {"metric": {"name": "queue"},
        "target": {"type": "AverageValue", "averageValue": "10"}}})
}

fn pods(count: usize) -> Vec<Arc<PodView>> {
    let one = |index| {
        let ready = json!([{"type": "Ready", "status": "True", "lastTransitionTime": at(1)}]);
        let value = json!({"metadata": {"name": format!("p{index}")},
            "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "100m"}}}]},
            "status": {"phase": "Running", "startTime": at(0), "conditions": ready}});
        Arc::new(serde_json::from_value(value).unwrap())
    };
    (0..count).map(one).collect()
}

fn each(count: usize, milli: i64) -> Measured {
    let value = PodValue { milli, at: at(990), window: Duration::from_secs(15) };
    Measured::Pods((0..count).map(|index| (format!("p{index}"), value)).collect())
}

fn run(
    autoscaler: &HorizontalPodAutoscaler,
    replicas: i32,
    measured: Result<Vec<Result<Measured, String>>, SelectorError>,
) -> Plan {
    let pods = pods(replicas as usize);
    let view = View {
        autoscaler,
        wanted: replicas,
        present: replicas,
        pods: &pods,
        measured,
        now: at(1_000),
    };
    plan(&view, &mut History::default())
}

/// Each condition with its status and reason.
fn conditions(plan: &Plan) -> Vec<String> {
    let all = plan.status.conditions.iter().flatten();
    all.map(|it| format!("{}={} {}", it.type_, it.status, it.reason.as_deref().unwrap())).collect()
}

#[test]
fn cpu_utilization_above_the_target_scales_up() {
    let plan = run(&autoscaler(json!([cpu(50)])), 2, Ok(vec![Ok(each(2, 100))]));
    let reason = "cpu resource utilization (percentage of request) above target";
    assert_eq!(plan.rescale, Some((4, reason.to_owned())));
    assert_eq!(
        conditions(&plan),
        [
            "AbleToScale=True ReadyForNewScale",
            "ScalingActive=True ValidMetricFound",
            "ScalingLimited=False DesiredWithinRange"
        ]
    );
    let current =
        &plan.status.current_metrics.unwrap()[0].resource.as_ref().unwrap().current.clone();
    assert_eq!(current.average_utilization, Some(100));
    assert_eq!(current.average_value.as_ref().unwrap().0, "100m");
}

#[test]
fn a_failing_metric_prevents_scaling_down() {
    let both = autoscaler(json!([cpu(50), queue()]));
    let lost = || Err("no metrics returned from external metrics API".to_owned());
    let fewer = run(&both, 4, Ok(vec![Ok(each(4, 5)), lost()]));
    assert_eq!(fewer.rescale, None);
    assert_eq!(fewer.status.current_replicas, Some(4));
    assert_eq!(conditions(&fewer)[1], "ScalingActive=False FailedGetExternalMetric");
    let (reason, text) = fewer.warnings.last().unwrap();
    assert_eq!(*reason, "FailedComputeMetricsReplicas");
    assert_eq!(
        text,
        "invalid metrics (1 invalid out of 2), first error is: failed to get queue external metric value: failed to get queue external metric: unable to get external metric default/queue/nil: no metrics returned from external metrics API"
    );
    let more = run(&both, 2, Ok(vec![Ok(each(2, 100)), lost()]));
    assert_eq!(more.rescale.unwrap().0, 4);
    assert_eq!(more.warnings.len(), 1);
}

#[test]
fn bounds_come_before_metrics() {
    let one = autoscaler(json!([cpu(50)]));
    for (replicas, want, active) in [
        (12, Some((10, "Current number of replicas above Spec.MaxReplicas".to_owned())), 1),
        (0, None, 2),
    ] {
        let plan = run(&one, replicas, Ok(Vec::new()));
        assert_eq!(plan.rescale, want);
        assert_eq!(conditions(&plan).len(), active, "{:?}", conditions(&plan));
    }
}

#[test]
fn a_missing_selector_disables_scaling() {
    let problem = SelectorError {
        event: "SelectorRequired",
        reason: "InvalidSelector",
        message: "the HPA target's scale is missing a selector".to_owned(),
        why: "selector is required".to_owned(),
    };
    let plan = run(&autoscaler(json!([cpu(50)])), 1, Err(problem));
    assert_eq!(conditions(&plan)[1], "ScalingActive=False InvalidSelector");
    assert_eq!(plan.warnings.len(), 2);
}

/// SYNC-1: after a crash between scaling and writing the status, the same load scales no further, and
/// a dip scales nothing down, although the history is lost.
#[test]
fn a_crash_after_scaling_does_not_rescale() {
    let one = autoscaler(json!([cpu(50)]));
    let (replicas, _) = run(&one, 2, Ok(vec![Ok(each(2, 100))])).rescale.unwrap();
    for measured in [each(2, 100), each(4, 50), each(4, 1)] {
        let plan = run(&one, replicas, Ok(vec![Ok(measured)]));
        assert_eq!((plan.rescale, plan.status.desired_replicas), (None, 4));
    }
}

#[test]
fn only_a_target_that_the_autoscaler_took_to_zero_comes_back() {
    let mut idle = autoscaler(json!([queue()]));
    let rules = json!({"stabilizationWindowSeconds": 0,
        "policies": [{"type": "Pods", "value": 9, "periodSeconds": 15}]});
    idle.spec.behavior =
        serde_json::from_value(json!({"scaleDown": rules, "scaleUp": rules})).unwrap();
    (idle.spec.min_replicas, idle.metadata.generation) = (Some(0), Some(7));
    let waiting = |items: i64| Ok(vec![Ok(Measured::Total(items * 1_000))]);
    assert_eq!(run(&idle, 0, waiting(25)).rescale, None);

    let down = run(&idle, 2, waiting(0));
    assert_eq!(down.rescale.unwrap().0, 0);
    assert!(down.status.conditions.iter().flatten().all(|it| it.observed_generation == Some(7)));
    idle.status = Some(down.status);
    assert_eq!(run(&idle, 0, waiting(0)).rescale, None);
    assert_eq!(run(&idle, 0, waiting(25)).rescale.unwrap().0, 3);
    // Scaled up by hand.
    let stale = conditions(&run(&idle, 1, waiting(10)));
    assert!(stale.contains(&"ScaledToZero=False NotScaledToZero".to_owned()), "{stale:?}");
    idle.spec.min_replicas = Some(2);
    assert_eq!(run(&idle, 0, Ok(Vec::new())).rescale.unwrap().0, 2);
}
