//! Detects failed Helm releases, and decides whether one may be reinstalled.

use anyhow::{Result, anyhow, bail};
use serde_json::Value;

use super::plan::Chart;
use crate::api::{self, Api, items, text};
use crate::definitions;
use crate::manifests::object::records;

pub(super) const REINSTALL: &str = "reinstall";
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// The newest of helm's records of a release.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Revision {
    /// 0 if there is no release.
    number: u64,
    status: String,
    /// Whether it is no newer than the HelmChart, whose Jobs therefore did not write it.
    is_adopted: bool,
}

/// The `failurePolicy` of the next Job. Unless the user has chosen one, only a release that has never
/// worked is reinstalled, because uninstalling deletes its claims.
pub(super) async fn policy(api: &Api, chart: &Chart<'_>) -> Result<String> {
    for plural in ["helmchartconfigs", "helmcharts"] {
        if let Some(policy) = chosen_policy(api, chart, plural).await? {
            return Ok(policy);
        }
    }
    Ok(if may_have_worked(api, chart).await? { "retry" } else { REINSTALL }.to_owned())
}

async fn may_have_worked(api: &Api, chart: &Chart<'_>) -> Result<bool> {
    let is_new = latest(api, chart).await?.is_some_and(|it| {
        // A release that was installed by hand may be serving although `--wait` timed out.
        !it.is_adopted
            && matches!((it.number, &*it.status), (0, _) | (1, "failed" | "pending-install"))
    });
    // Objects that a release takes over have worked before it.
    Ok(!is_new || chart.object["spec"]["takeOwnership"] == true)
}

/// Whether a failure of the next Job would uninstall a release that has worked.
pub(super) async fn would_uninstall(api: &Api, chart: &Chart<'_>) -> Result<bool> {
    Ok(may_have_worked(api, chart).await? && policy(api, chart).await? == REINSTALL)
}

/// Fails if the release has failed: under `retry` the Job succeeds whatever helm does.
pub(super) async fn check(api: &Api, chart: &Chart<'_>) -> Result<()> {
    match latest(api, chart).await? {
        Some(Revision { number, status, .. }) if status == "failed" => Err(anyhow!(
            "revision {number} of the release has failed; the log of the Job {} says why. \
             For a conflict, as after `kubectl scale`, set forceConflicts. Delete the Job to try again",
            text(&chart.job_named("install")["metadata"]["name"])
        )),
        _ => Ok(()),
    }
}

/// The Job that uninstalls succeeds whatever helm does.
pub(super) async fn has_release(api: &Api, chart: &Chart<'_>) -> Result<bool> {
    Ok(latest(api, chart).await?.is_some_and(|it| it.number > 0))
}

pub(super) async fn is_deployed(api: &Api, chart: &Chart<'_>) -> Result<bool> {
    Ok(latest(api, chart).await?.is_some_and(|it| it.status == "deployed"))
}

/// The pods of a Job.
pub(super) async fn pods(api: &Api, job: &Value) -> Result<Value> {
    let (namespace, uid) = (text(&job["metadata"]["namespace"]), text(&job["metadata"]["uid"]));
    let path = format!(
        "/api/v1/namespaces/{namespace}/pods?labelSelector=batch.kubernetes.io%2Fcontroller-uid%3D{uid}"
    );
    Ok(api.get(&path).await?.unwrap_or_default()["items"].take())
}

/// Fails while a Job retries, which it does for days before it counts as failed.
pub(super) async fn check_attempts(api: &Api, job: &Value) -> Result<()> {
    let (namespace, name) = (text(&job["metadata"]["namespace"]), text(&job["metadata"]["name"]));
    for pod in
        items(&pods(api, job).await?).iter().filter(|it| it["status"]["phase"] != "Succeeded")
    {
        let status = &pod["status"]["containerStatuses"][0];
        if status["lastState"]["terminated"].is_object() {
            bail!("helm has failed and is retried: kubectl -n {namespace} logs job/{name}");
        }
        if text(&status["state"]["waiting"]["reason"]).contains("Image") {
            bail!("the image of the Job {name} cannot be pulled");
        }
    }
    Ok(())
}

/// k3s' CRDs default every object to `reinstall`, so there it counts only if it was set explicitly.
async fn chosen_policy(api: &Api, chart: &Chart<'_>, plural: &str) -> Result<Option<String>> {
    let path = api::path("helm.cattle.io/v1", plural, chart.namespace(), chart.name());
    let object = api.get_whole(&path).await?.unwrap_or_default();
    let policy = text(&object["spec"]["failurePolicy"]);
    if policy == REINSTALL && !was_applied(&object["metadata"]) {
        let name = format!("{plural}.helm.cattle.io");
        let path = api::path("apiextensions.k8s.io/v1", "customresourcedefinitions", "", &name);
        let definition = api.get(&path).await?.unwrap_or_default();
        let fields = definition.pointer(definitions::FIELDS);
        if fields.is_some_and(|it| it["failurePolicy"]["default"] == REINSTALL) {
            return Ok(None);
        }
    }
    Ok((!policy.is_empty()).then(|| policy.to_owned()))
}

fn was_applied(metadata: &Value) -> bool {
    let by_client = serde_json::from_str::<Value>(text(&metadata["annotations"][LAST_APPLIED]));
    by_client.is_ok_and(|it| it["spec"]["failurePolicy"] == REINSTALL)
        || records(metadata).values().any(|it| !it["fields"]["spec"]["failurePolicy"].is_null())
        || items(&metadata["managedFields"]).iter().any(|it| {
            it["operation"] == "Apply" && it["fieldsV1"]["f:spec"]["f:failurePolicy"].is_object()
        })
}

/// `None` if the chart's account may not read the records: its author learns nothing of others' releases.
async fn latest(api: &Api, chart: &Chart<'_>) -> Result<Option<Revision>> {
    let (name, own, target) = (chart.name(), chart.namespace(), chart.target_namespace());
    let plural =
        if chart.object["spec"]["driver"] == "configmap" { "configmaps" } else { "secrets" };
    let all = api::path("v1", plural, target, "");
    let path = format!("{}?labelSelector=owner%3Dhelm,name%3D{name}", all.trim_end_matches('/'));
    let account = (!chart.is_privileged() && target != own)
        .then(|| format!("system:serviceaccount:{own}:helm-{name}"));
    let records = api.list_metadata(&path, account.as_deref()).await?;
    let revision = |record: &Value| {
        let label = |key: &str| text(&record["metadata"]["labels"][key]);
        Some(Revision {
            number: label("version").parse().ok()?,
            status: label("status").to_owned(),
            is_adopted: text(&record["metadata"]["creationTimestamp"])
                <= text(&chart.object["metadata"]["creationTimestamp"]),
        })
    };
    Ok(records.map(|it| items(&it["items"]).iter().filter_map(revision).max().unwrap_or_default()))
}
