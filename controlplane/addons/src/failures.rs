//! Records and lists the failures of manifests and HelmCharts.

use std::collections::BTreeMap;

use anyhow::Result;
use http::Method;
use kijabi_pki::approval;
use serde_json::json;

use crate::api::{ADDONS, Api, ignore_codes, items, send, text};

/// On an Addon: why its file is not applied.
const FAILURE: &str = "kijabi.io/failure";

/// A sentence for each failing manifest, and for each failing HelmChart of an administrator.
pub async fn failures(client: &kube::Client) -> Result<Vec<String>, String> {
    let list = async |path| {
        ignore_codes(&[404], send(client, Method::GET, path, None).await)
            .map(Option::unwrap_or_default)
            .map_err(|error| error.to_string())
    };
    let mut all = Vec::new();
    for addon in items(&list(ADDONS).await?["items"]) {
        let why = addon["metadata"]["annotations"][FAILURE].as_str();
        all.extend(why.map(|why| format!("a manifest is not applied: {why}")));
    }
    for chart in items(&list("/apis/helm.cattle.io/v1/helmcharts").await?["items"]) {
        let metadata = &chart["metadata"];
        let (namespace, name) = (text(&metadata["namespace"]), text(&metadata["name"]));
        let is_tenants = namespace != "kube-system"
            && matches!(text(&metadata["annotations"][approval::ANNOTATION]), "" | "false");
        let mut conditions = items(&chart["status"]["conditions"]).iter();
        let failed =
            conditions.find(|it| !is_tenants && it["type"] == "Failed" && it["status"] == "True");
        all.extend(failed.map(|it| {
            format!("the HelmChart {namespace}/{name} has failed: {}", text(&it["message"]))
        }));
    }
    for line in &mut all {
        *line = line.replace(char::is_control, " ");
    }
    Ok(all)
}

/// Writes this machine's failures, by Addon, and clears those that it reported `before`. The first report
/// clears all others, whose files may be gone; another machine repeats its own at its next retry.
pub(crate) async fn report(
    api: &Api,
    now: &BTreeMap<String, String>,
    before: Option<&BTreeMap<String, String>>,
) -> Result<()> {
    for addon in items(&api.get(ADDONS).await?.unwrap_or_default()["items"]) {
        let name = text(&addon["metadata"]["name"]);
        let wanted = now.get(name).map(String::as_str);
        let is_ours = wanted.is_some() || before.is_none_or(|it| it.contains_key(name));
        if is_ours && addon["metadata"]["annotations"][FAILURE].as_str() != wanted {
            api.merge(
                &format!("{ADDONS}/{name}"),
                &json!({"metadata": {"annotations": {FAILURE: wanted}}}),
            )
            .await?;
        }
    }
    Ok(())
}
