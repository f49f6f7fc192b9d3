//! Seeded property test of the StatefulSet plan with the most extreme valid values.

use k8s_openapi::api::apps::v1::StatefulSet;
use kijabi_client::pod_view::PodView;
use serde_json::json;

use super::plan::{View, plan};
use super::status::status;
use crate::limits::BURST_REPLICAS;
use crate::testing::{Extremes, at};

#[test]
fn a_pass_creates_a_burst_at_most_and_only_wanted_ordinals() {
    for seed in 0..1_000 {
        let mut draw = Extremes(seed);
        let policy = draw.of(&["OrderedReady", "Parallel"]);
        let set: StatefulSet = serde_json::from_value(json!({"metadata": {"name": "db"},
            "spec": {"selector": {}, "template": {}, "replicas": draw.count(),
                "ordinals": {"start": draw.count()}, "minReadySeconds": draw.count(),
                "podManagementPolicy": policy, "updateStrategy": {"type": "RollingUpdate",
                    "rollingUpdate": {"partition": draw.count(), "maxUnavailable": draw.int_or_percent()}}}}))
        .unwrap();
        let names = [0, 1, 2, i32::MAX - 1, i32::MAX].map(|ordinal| format!("db-{ordinal}"));
        let pods = names.map(|name| draw.pod(&PodView::default(), &name));
        let view = View::new(&set, ("old", "new"), &pods, at(1_000));
        let created = plan(&view).create;
        assert!(created.len() <= BURST_REPLICAS, "seed {seed}");
        assert!(created.iter().all(|(it, _)| view.ordinals().contains(it)), "seed {seed}");
        assert_eq!(status(&view, true).replicas, 5, "seed {seed}");
    }
}
