//! Diagnoses Addon manifests, HelmCharts and HelmChartConfigs.

use kijabi_model::look::Look as _;
use serde_json::Value;

use super::{Diagnosis, Exemption, Facts, Reason, is_recent, written};
use crate::resources::Target;
use crate::suggested;

pub(super) fn manifest(addon: &Value) -> Diagnosis {
    match addon["metadata"]["annotations"]["kijabi.io/failure"].as_str() {
        Some(why) => Diagnosis::unhealthy("is not applied", vec![Reason::new(why)]),
        None => Diagnosis::healthy("reports no failure"),
    }
}

pub(super) fn chart(facts: &Facts, chart: &Value) -> Diagnosis {
    match chart["status"].list("conditions").iter().find(|it| it["type"] == "Failed") {
        Some(failed) if failed["status"] == "True" => Diagnosis::unhealthy(
            "has failed",
            vec![Reason::new(suggested::relayed(failed.text("message")))],
        ),
        Some(_) => Diagnosis::healthy("reports no failure"),
        None if chart["status"]["jobName"].is_string() => {
            Diagnosis::unknown("its controller reports no conditions", Vec::new())
        }
        None => unused(facts, chart, "no helm controller has taken it up"),
    }
}

pub(super) fn chart_config(facts: &Facts, target: &Target, config: &Value) -> Diagnosis {
    let Target { namespace, name, .. } = target;
    match facts.find(&format!("/apis/helm.cattle.io/v1/namespaces/{namespace}/helmcharts/{name}")) {
        Ok(Some(_)) => Diagnosis::healthy("configures the HelmChart of its name"),
        Ok(None) => {
            unused(facts, config, &format!("there is no HelmChart {name} in its namespace"))
        }
        Err(_) => Diagnosis::unknown("its HelmChart cannot be read", Vec::new()),
    }
}

fn unused(facts: &Facts, object: &Value, why: &str) -> Diagnosis {
    let mut diagnosis = Diagnosis::unhealthy("has no effect", vec![Reason::new(why)]);
    diagnosis.exemption = is_recent(facts, written(object, false)).then_some(Exemption::Transient);
    diagnosis
}
