//! Seeded property test of the autoscaler's plan with the most extreme valid values.

use std::time::Duration;

use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use kijabi_client::pod_view::PodView;
use serde_json::{Value, json};

use super::behavior::History;
use super::metric::Measured;
use super::plan::{View, plan};
use super::replicas::{Current, PodValue, Target, Tolerances, for_pods};
use crate::testing::{Extremes, at};

const QUANTITIES: [&str; 4] = ["1n", "1", "8Ei", "9223372036854775807"];

fn each(milli: i64) -> super::replicas::PodValues {
    let value = PodValue { milli, at: at(990), window: Duration::from_secs(15) };
    ["a", "b"].map(|name| (name.to_owned(), value)).into()
}

fn metric(draw: &mut Extremes) -> (Value, Measured) {
    let (amount, milli) = (draw.of(&QUANTITIES), draw.of(&[i64::MIN, 0, 1, 1 << 40, i64::MAX]));
    let average = json!({"type": "AverageValue", "averageValue": amount});
    if draw.flag() {
        let share = json!({"type": "Utilization", "averageUtilization": draw.count().max(1)});
        let source = json!({"name": "cpu", "target": draw.of(&[average, share])});
        return (json!({"type": "Resource", "resource": source}), Measured::Pods(each(milli)));
    }
    let target = draw.of(&[average, json!({"type": "Value", "value": amount})]);
    let source = json!({"metric": {"name": "queue"}, "target": target});
    (json!({"type": "External", "external": source}), Measured::Total(milli))
}

#[test]
fn a_new_size_is_within_the_bounds() {
    for seed in 0..1_000 {
        let mut draw = Extremes(seed);
        let (least, (metric, measured)) = (draw.count().max(1), metric(&mut draw));
        let most = draw.count().max(least);
        let kind = draw.of(&["Pods", "Percent"]);
        let rules = json!({"tolerance": draw.of(&QUANTITIES), "stabilizationWindowSeconds": 0,
            "policies": [{"type": kind, "value": draw.count().max(1), "periodSeconds": 1_800}]});
        let behavior = draw.flag().then(|| json!({"scaleUp": rules, "scaleDown": rules}));
        let autoscaler: HorizontalPodAutoscaler = serde_json::from_value(json!({"spec": {
            "minReplicas": least, "maxReplicas": most, "metrics": [metric], "behavior": behavior,
            "scaleTargetRef": {"kind": "Deployment", "name": "web"}}}))
        .unwrap();
        let resources = json!({"requests": {"cpu": draw.of(&QUANTITIES)}});
        let pod = json!({"spec": {"containers": [{"name": "c", "resources": resources}]}});
        let pod: PodView = serde_json::from_value(pod).unwrap();
        let pods = ["a", "b", "c"].map(|name| draw.pod(&pod, name));
        let mut history = History::default();
        for now in [1_000, 1_015, 1_030].map(at) {
            let (wanted, present) = (draw.count(), draw.count());
            let measured = Ok(vec![Ok(measured.clone())]);
            let view =
                View { autoscaler: &autoscaler, wanted, present, pods: &pods, measured, now };
            if let Some((size, _)) = plan(&view, &mut history).rescale {
                assert!((least..=most).contains(&size), "seed {seed}");
                history.changed(wanted, size, now);
            }
        }
    }
}

#[test]
fn a_huge_utilization_does_not_wrap_round() {
    let pods = ["a", "b"].map(|name| {
        let pod = json!({"metadata": {"name": name}, "status": {"phase": "Running"}});
        std::sync::Arc::new(serde_json::from_value::<PodView>(pod).unwrap())
    });
    let tolerances = Tolerances { down: 0.1, up: 0.1 };
    let present = Current { replicas: 2, pods: &pods, tolerances, now: at(1_000) };
    let metric_target = Target::Utilization(50, ["a", "b"].map(|name| (name.to_owned(), 1)).into());
    assert_eq!(
        for_pods(present, each(1 << 40), &metric_target, false).unwrap().percent,
        Some(i32::MAX)
    );
}
