//! Diagnoses Addon manifests, HelmCharts and HelmChartConfigs.

use kijabi_model::look::Look as _;
use serde_json::Value;

use super::{Answer, Excuse, Facts, Reason, is_recent, written};
use crate::resources::Target;

pub(super) fn manifest(addon: &Value) -> Answer {
    match addon["metadata"]["annotations"]["kijabi.io/failure"].as_str() {
        Some(why) => Answer::waiting("is not applied", vec![Reason::new(why)]),
        None => Answer::fine("reports no failure"),
    }
}

pub(super) fn chart(facts: &Facts, chart: &Value) -> Answer {
    match chart["status"].list("conditions").iter().find(|it| it["type"] == "Failed") {
        Some(failed) if failed["status"] == "True" => {
            Answer::waiting("has failed", vec![Reason::new(failed.text("message"))])
        }
        Some(_) => Answer::fine("reports no failure"),
        None if chart["status"]["jobName"].is_string() => {
            Answer::unknown("its controller reports no conditions", Vec::new())
        }
        None => unused(facts, chart, "no helm controller has taken it up"),
    }
}

pub(super) fn chart_config(facts: &Facts, target: &Target, config: &Value) -> Answer {
    let Target { namespace, name, .. } = target;
    match facts.find(&format!("/apis/helm.cattle.io/v1/namespaces/{namespace}/helmcharts/{name}")) {
        Ok(Some(_)) => Answer::fine("configures the HelmChart of its name"),
        Ok(None) => {
            unused(facts, config, &format!("there is no HelmChart {name} in its namespace"))
        }
        Err(_) => Answer::unknown("its HelmChart cannot be read", Vec::new()),
    }
}

fn unused(facts: &Facts, object: &Value, why: &str) -> Answer {
    let mut answer = Answer::waiting("has no effect", vec![Reason::new(why)]);
    answer.excuse = is_recent(facts, written(object, false)).then_some(Excuse::Passing);
    answer
}
