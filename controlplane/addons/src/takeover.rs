//! Takes over the manifests and HelmCharts of a k3s server. Its files are only read, and each step
//! is idempotent.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use anyhow::Result;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use kijabi_client::errors::{code_of, message_of};
use serde_json::{Value, json};

use crate::api::{self, ADDONS, JSON, MERGE, ignore_codes, items, send, text};
use crate::helm::plan::OWN_SERVER;
use crate::helm::{FINALIZER, MANAGED_BY, MANAGER};
use crate::manifests::addon::OBJECTS;
use crate::manifests::files;

/// The manifests that k3s writes itself at each start.
const PACKAGED: [&str; 16] = [
    "ccm",
    "coredns",
    "gateway-api-crd",
    "gateway-api-crd/standard-install",
    "local-storage",
    "metrics-server",
    "metrics-server/aggregated-metrics-reader",
    "metrics-server/auth-delegator",
    "metrics-server/auth-reader",
    "metrics-server/metrics-apiservice",
    "metrics-server/metrics-server-deployment",
    "metrics-server/metrics-server-service",
    "metrics-server/resource-reader",
    "rolebindings",
    "runtimes",
    "traefik",
];
/// The largest archive whose base64 fits into a ConfigMap.
const ARCHIVE_BYTES_MAX: u64 = 750_000;

/// Copies the user's manifests from the server's directory into `target`, and returns how many.
pub fn copy_manifests(server: &Path, target: &Path) -> Result<usize, String> {
    let (source, mut count) = (server.join("manifests"), 0);
    for (path, stamp) in files::find(&source).map_err(|error| error.to_string())? {
        let relative = path.strip_prefix(&source).unwrap_or(&path);
        let copy = target.join(relative);
        if stamp.is_none() || is_packaged(relative) || copy.exists() {
            continue;
        }
        let write = || {
            std::fs::create_dir_all(copy.parent().unwrap_or(target))?;
            kijabi_files::replace(&copy, &std::fs::read(&path)?, path.metadata()?.mode() & 0o777)
        };
        write().map_err(|error| format!("cannot copy {}: {error}", path.display()))?;
        count += 1;
    }
    Ok(count)
}

fn is_packaged(relative: &Path) -> bool {
    relative.to_string_lossy().strip_suffix(".yaml").is_some_and(|it| PACKAGED.contains(&it))
}

/// The user's manifests on a server, relative to their directory.
pub fn users_manifests(server: &Path) -> Vec<PathBuf> {
    let source = server.join("manifests");
    let all = files::find(&source).unwrap_or_default().into_keys();
    all.filter_map(|it| Some(it.strip_prefix(&source).ok()?.to_owned()))
        .filter(|it| !is_packaged(it))
        .collect()
}

/// Whether `--disable NAME` covers one of [`users_manifests`] here, but not in k3s.
pub fn is_disabled_only_here(relative: &Path, name: &str) -> bool {
    let root = Path::new("");
    files::is_named(root, relative, name) && !files::is_named_in_k3s(root, relative, name)
}

/// Gives the files that [`copy_manifests`] will copy the objects that k3s applied for them.
pub async fn adopt_objects(
    client: &kube::Client,
    server: &Path,
    target: &Path,
) -> Result<(), String> {
    adopt_all(client, server, target).await.map_err(|error| error.to_string())
}

async fn adopt_all(client: &kube::Client, server: &Path, target: &Path) -> Result<()> {
    let source = server.join("manifests");
    for path in files::find(&source)?.keys() {
        let relative = path.strip_prefix(&source).unwrap_or(path);
        let old = get(
            client,
            &api::path("k3s.cattle.io/v1", "addons", "kube-system", files::name_in_k3s(path)),
        )
        .await?;
        let copy = target.join(relative);
        if is_packaged(relative)
            || copy.exists()
            || !Path::new(text(&old["spec"]["source"])).ends_with(relative)
        {
            continue;
        }
        let mut owned = serde_json::Map::new();
        let kinds = text(&old["metadata"]["annotations"]["addon.k3s.cattle.io/gvks"]).split(';');
        for (version, kind) in
            kinds.filter_map(|it| it.trim_start_matches('/').split_once(", Kind="))
        {
            // A kind that needs a webhook or an extension server cannot be listed before pods run.
            match owned_objects(client, path, version, kind).await {
                Ok(found) => owned.extend(found),
                Err(error) => {
                    let error = error.to_string();
                    tracing::warn!(kind, error, "objects that have left their manifest will stay");
                }
            }
        }
        let name = files::name(path);
        let addon = json!({
            "apiVersion": "k3s.cattle.io/v1", "kind": "Addon",
            "metadata": {"name": name, "annotations": {OBJECTS: json!(owned).to_string()}},
            "spec": {"source": copy.to_string_lossy()},
        });
        if old["metadata"]["name"] == name {
            ignore_codes(
                &[],
                send(client, Method::PATCH, &format!("{ADDONS}/{name}"), Some((MERGE, &addon)))
                    .await,
            )?;
        } else {
            ignore_codes(&[409], send(client, Method::POST, ADDONS, Some((JSON, &addon))).await)?;
        }
    }
    Ok(())
}

/// The UIDs and paths of a file's objects of one kind.
async fn owned_objects(
    client: &kube::Client,
    file: &Path,
    version: &str,
    kind: &str,
) -> Result<Vec<(String, Value)>> {
    let root = api::root(version);
    let served = get(client, &root).await?;
    let names = items(&served["resources"]).iter().filter(|it| it["kind"] == kind);
    let Some(plural) = names.map(|it| text(&it["name"])).find(|it| !it.contains('/')) else {
        return Ok(Vec::new());
    };
    let all = get(client, &format!("{root}/{plural}?labelSelector=objectset.rio.cattle.io%2Fhash"))
        .await?;
    let owned = items(&all["items"])
        .iter()
        .map(|it| &it["metadata"])
        .filter(|it| files::was_owner_in_k3s(file, it));
    let entry = |it: &Value| {
        (
            text(&it["uid"]).to_owned(),
            api::path(version, plural, text(&it["namespace"]), text(&it["name"])).into(),
        )
    };
    Ok(owned.map(entry).collect())
}

/// Null for what is not found.
async fn get(client: &kube::Client, path: &str) -> Result<Value> {
    ignore_codes(&[404], send(client, Method::GET, path, None).await).map(Option::unwrap_or_default)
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
