//! The DaemonSet `kube-proxy` and the Deployment `coredns`, with kubeadm's names and labels. Agents
//! report their own service proxy and DNS server as those pods (`kijabi_agent::components`).

use std::path::Path;

use anyhow::Context as _;
use kijabi_addons::takeover;
use kijabi_agent::components::{ADDON_IMAGE, AGENT_LABEL, DESCRIPTION, DNS, PROXY};
use kube::Client;
use serde_json::{Value, json};

use crate::machine::settings::Settings;
use crate::machine::{disabled, layout};
use crate::process::say;

/// Goes on with the manifests and HelmCharts of the k3s server with this directory.
pub(crate) async fn take_over(
    client: &Client,
    server: &Path,
    data: &Path,
    settings: &Settings,
) -> anyhow::Result<()> {
    if !settings.disable.has(disabled::HELM) {
        let charts = takeover::adopt_charts(client, server).await.map_err(anyhow::Error::msg);
        say(format_args!("[takeover] adopted {} HelmCharts", charts.context("k3s' HelmCharts")?));
    }
    let target = data.join(layout::MANIFESTS_FOLDER);
    let count = takeover::copy_manifests(server, &target).map_err(anyhow::Error::msg)?;
    say(format_args!("[takeover] copied {count} manifests to {}", target.display()));
    Ok(())
}

/// Creates both, unless there are objects of their names.
pub(crate) async fn create(client: &Client) -> anyhow::Result<()> {
    let mut proxy = workload(PROXY, "kube-proxy", "system-node-critical");
    let pod = &mut proxy["spec"]["template"]["spec"];
    pod["hostNetwork"] = json!(true);
    pod["tolerations"] = json!([{"operator": "Exists"}]);
    post(client, "daemonsets", &proxy).await.context("cannot create the DaemonSet kube-proxy")?;

    let mut dns = workload(DNS, "kube-dns", "system-cluster-critical");
    dns["spec"]["replicas"] = json!(2);
    dns["spec"]["template"]["spec"]["tolerations"] = json!([
        {"key": "CriticalAddonsOnly", "operator": "Exists"},
        {"key": "node-role.kubernetes.io/control-plane", "effect": "NoSchedule"},
    ]);
    // Not required, or the second pod would stay pending in a cluster of one node.
    let apart = json!({"weight": 100, "podAffinityTerm": {"topologyKey": "kubernetes.io/hostname",
        "labelSelector": {"matchLabels": {"k8s-app": "kube-dns"}}}});
    dns["spec"]["template"]["spec"]["affinity"] =
        json!({"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [apart]}});
    post(client, "deployments", &dns).await.context("cannot create the Deployment coredns")
}

fn workload(name: &str, app: &str, priority_class: &str) -> Value {
    let labels = json!({"k8s-app": app});
    let (key, description) = DESCRIPTION;
    json!({
        "metadata": {
            "name": name,
            "labels": labels,
            "annotations": {key: description},
        },
        "spec": {
            "selector": {"matchLabels": labels},
            "template": {
                "metadata": {"labels": labels, "annotations": {key: description}},
                "spec": {
                    "containers": [{"name": name, "image": ADDON_IMAGE}],
                    "nodeSelector": {AGENT_LABEL: "true"},
                    "priorityClassName": priority_class,
                },
            },
        },
    })
}

async fn post(client: &Client, resource: &str, object: &Value) -> anyhow::Result<()> {
    let path = format!("/apis/apps/v1/namespaces/kube-system/{resource}?fieldManager=kijabi-init");
    let request = http::Request::post(path).header("content-type", "application/json");
    match client.request_text(request.body(object.to_string().into_bytes())?).await {
        Err(kube::Error::Api(status)) if status.reason == "AlreadyExists" => Ok(()),
        created => Ok(created.map(drop)?),
    }
}
