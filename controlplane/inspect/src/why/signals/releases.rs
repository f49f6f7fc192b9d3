//! Detects Helm releases whose last operation failed or is stuck, from the labels of their records.

use kijabi_model::look::Look as _;
use serde_json::Value;

use super::{Facts, MINUTE, Reason, Report, Severity};
use crate::objects::{self, meta};
use crate::session::{core_path, with_query};
use crate::suggested;

/// Helm's default timeout, in seconds.
const TIMEOUT: i64 = 5 * MINUTE;

/// The metadata of the records that no later one has superseded.
pub(in crate::why) fn records(facts: &Facts) -> anyhow::Result<&[Value]> {
    let selector = [("labelSelector", "owner=helm,status!=superseded")];
    Ok(facts.list_metadata(&with_query(&core_path(&facts.scope, "secrets", ""), &selector))?)
}

fn label<'a>(record: &'a Value, key: &str) -> &'a str {
    record["metadata"]["labels"].text(key)
}

/// For an object of a release, or one of its records.
pub(super) fn check(facts: &Facts, object: &Value, report: &mut Report) {
    let name = object["metadata"]["annotations"]["meta.helm.sh/release-name"].as_str();
    let Some(name) =
        name.or_else(|| (label(object, "owner") == "helm").then(|| label(object, "name")))
    else {
        return;
    };
    let namespace = meta(object, "namespace");
    let all = report.read("Helm releases", records(facts)).unwrap_or_default().iter();
    let own = all.filter(|it| label(it, "name") == name && meta(it, "namespace") == namespace);
    let Some(latest) = own.max_by_key(|it| label(it, "version").parse::<u64>().ok()) else {
        return;
    };
    let (status, revision) = (label(latest, "status"), label(latest, "version"));
    let (severity, text) = if status.starts_with("pending-") {
        let is_overdue =
            facts.age(objects::time(&latest["metadata"]["creationTimestamp"])) > TIMEOUT;
        (
            Severity::Fault.when(is_overdue, Severity::Hint),
            format!("revision {revision} is {status}, which blocks further upgrades"),
        )
    } else if ["failed", "uninstalling"].contains(&status) {
        (Severity::Hint, format!("revision {revision} has the status {status}"))
    } else {
        return;
    };
    let details = [format!(
        "it began at {}; see: {}",
        meta(latest, "creationTimestamp"),
        suggested::helm(format!("history {name} -n {namespace}"))
    )];
    report.signals.push((severity, format!("Helm release {name}"), Reason::with(text, details)));
}
