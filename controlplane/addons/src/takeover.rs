//! Goes on with the manifests and HelmCharts of a k3s server. Its files are only read, and each step can
//! be repeated.

use std::path::{Component, Path};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use kijabi_client::errors::{code_of, message_of};
use serde_json::{Value, json};

use crate::api::{self, MERGE, items, send, text};
use crate::helm::plan::OWN_SERVER;
use crate::helm::{FINALIZER, MANAGED_BY, MANAGER};
use crate::manifests::files;

/// The manifests that k3s writes itself at each start.
const PACKAGED: [&str; 8] = [
    "ccm",
    "coredns",
    "gateway-api-crd",
    "local-storage",
    "metrics-server",
    "rolebindings",
    "runtimes",
    "traefik",
];
/// The largest archive whose base64 fits into a ConfigMap.
const ARCHIVE_BYTES_MAX: u64 = 750_000;

/// Copies the user's manifests from the server's directory into `target`, and returns how many.
pub fn copy_manifests(server: &Path, target: &Path) -> Result<usize, String> {
    let (source, mut count) = (server.join("manifests"), 0);
    for (path, stamp) in files::find(&source)? {
        let relative = path.strip_prefix(&source).unwrap_or(&path);
        let top = relative.iter().next().unwrap_or_default().to_string_lossy();
        let is_packaged = top
            .strip_suffix(".yaml")
            .map_or(["metrics-server", "gateway-api-crd"].contains(&&*top), |it| {
                PACKAGED.contains(&it)
            });
        let copy = target.join(relative);
        if stamp.is_none() || is_packaged || copy.exists() {
            continue;
        }
        let draft = copy.with_file_name(".copying");
        std::fs::create_dir_all(copy.parent().unwrap_or(target))
            .and_then(|()| std::fs::copy(&path, &draft))
            .and_then(|_| std::fs::rename(&draft, &copy))
            .map_err(|error| format!("cannot copy {}: {error}", path.display()))?;
        count += 1;
    }
    Ok(count)
}

/// Hands the HelmCharts of k3s' controller to ours, and returns how many. One whose archive k3s served
/// itself gets it as `chartContent`.
pub async fn adopt_charts(client: &kube::Client, server: &Path) -> Result<usize, String> {
    let all = match send(client, Method::GET, "/apis/helm.cattle.io/v1/helmcharts", None).await {
        Err(error) if code_of(&error) == 404 => return Ok(0),
        listed => listed.map_err(|error| message_of(&error))?,
    };
    let mut count = 0;
    for chart in items(&all["items"]) {
        let metadata = &chart["metadata"];
        if metadata["annotations"][MANAGED_BY] != "helm-controller" {
            continue;
        }
        let mut finalizers: Vec<_> = items(&metadata["finalizers"]).iter().map(text).collect();
        finalizers.retain(|it| !it.starts_with("wrangler.cattle.io/"));
        finalizers.extend(metadata["deletionTimestamp"].is_null().then_some(FINALIZER));
        let mut patch =
            json!({"metadata": {"annotations": {MANAGED_BY: MANAGER}, "finalizers": finalizers}});
        if let Some(archive) = archive(server, &chart["spec"]) {
            patch["spec"]["chartContent"] = STANDARD.encode(archive).into();
        }
        let path = api::path(
            "helm.cattle.io/v1",
            "helmcharts",
            text(&metadata["namespace"]),
            text(&metadata["name"]),
        );
        send(client, Method::PATCH, &path, Some((MERGE, &patch)))
            .await
            .map_err(|error| message_of(&error))?;
        count += 1;
    }
    Ok(count)
}

fn archive(server: &Path, spec: &Value) -> Option<Vec<u8>> {
    let relative = Path::new(text(&spec["chart"]).split_once(OWN_SERVER)?.1);
    let is_inside = relative.components().all(|part| matches!(part, Component::Normal(_)));
    let file = server.join("static").join(relative);
    let fits = file.metadata().is_ok_and(|it| it.is_file() && it.len() <= ARCHIVE_BYTES_MAX);
    (is_inside && fits && text(&spec["chartContent"]).is_empty())
        .then(|| std::fs::read(file).ok())?
}
