//! Seeded property test of a budget's status with the most extreme valid values.

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kijabi_client::pod_view::PodView;
use serde_json::json;

use super::plan::plan;
use crate::testing::{Extremes, at};

#[test]
fn no_more_disruptions_are_allowed_than_pods_are_healthy() {
    for seed in 0..500 {
        let mut draw = Extremes(seed);
        let field = draw.of(&["minAvailable", "maxUnavailable"]);
        let budget: PodDisruptionBudget = serde_json::from_value(json!({
            "spec": {field: draw.int_or_percent()}, "status": {"disruptedPods": {"a": draw.time()}}}))
        .unwrap();
        let pods = ["a", "b", "c"].map(|name| draw.pod(&PodView::default(), name));
        let (status, _) = plan(&budget, &pods, draw.count(), at(1_000));
        assert!((Some(0)..=status.current_healthy).contains(&status.disruptions_allowed), "{seed}");
    }
}
