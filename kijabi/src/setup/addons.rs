//! The DaemonSet `kube-proxy` and the Deployment `coredns`, with kubeadm's names and labels. Agents
//! report their own service proxy and DNS server as those pods (`kijabi_agent::components`).

use std::path::Path;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Service;
use kijabi_addons::takeover;
use kijabi_agent::components::{AGENT_LABEL, DESCRIPTION, DNS, PROXY};
use kijabi_common::terminal::say;
use kijabi_lifecycle::machine::settings::Settings;
use kijabi_lifecycle::machine::{disabled, layout};
use kijabi_network::dns::{POD_IMAGE, STANDBY_PORT};
use kube::Client;
use kube::api::{Api, Patch, PatchParams};
use serde_json::{Value, json};

use crate::process::postpone;

/// Takes over the manifests and HelmCharts of the k3s server in this directory.
pub(crate) async fn take_over(
    client: &Client,
    server: &Path,
    data: &Path,
    settings: &Settings,
) -> anyhow::Result<()> {
    if !settings.disable.has(disabled::HELM) {
        match takeover::adopt_charts(client, server).await {
            Ok(count) => say(format_args!("[takeover] adopted {count} HelmCharts")),
            Err(why) => postpone("not all HelmCharts are adopted", &why),
        }
    }
    // A second copy would bring back the manifests that were removed since.
    let copied = data.join(layout::STORE_DIR).join("k3s-manifests-copied");
    if copied.exists() {
        return Ok(());
    }
    let target = data.join(layout::MANIFESTS_DIR);
    if let Err(why) = takeover::adopt_objects(client, server, &target).await {
        postpone("the manifests are not copied", &why);
        return Ok(());
    }
    let count = takeover::copy_manifests(server, &target).map_err(anyhow::Error::msg)?;
    kijabi_pki::write_private(&copied, b"")?;
    say(format_args!("[takeover] copied {count} manifests to {}", target.display()));
    Ok(())
}

/// Creates the workloads that `is_wanted` accepts by their names in `--disable`, unless they exist.
pub(crate) async fn create(
    client: &Client,
    settings: &Settings,
    is_wanted: impl Fn(&str) -> bool,
) -> anyhow::Result<()> {
    let mut proxy = workload(PROXY, "kube-proxy", "system-node-critical");
    let pod = &mut proxy["spec"]["template"]["spec"];
    pod["hostNetwork"] = json!(true);
    pod["tolerations"] = json!([{"operator": "Exists"}]);
    if is_wanted(disabled::PROXY) {
        post(client, "daemonsets", &proxy)
            .await
            .context("cannot create the DaemonSet kube-proxy")?;
    }
    if !is_wanted(disabled::DNS) {
        return Ok(());
    }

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
    if settings.cni.is_some() {
        use_node_addresses(client, &mut dns).await.context("cannot change the Service kube-dns")?;
    }
    post(client, "deployments", &dns).await.context("cannot create the Deployment coredns")
}

/// With another CNI plugin the endpoints of `kube-dns` are nodes, whose port 53 is not ours to take.
async fn use_node_addresses(client: &Client, dns: &mut Value) -> kube::Result<()> {
    let both = [("dns", "UDP"), ("dns-tcp", "TCP")];
    let own = both
        .map(|(name, over)| json!({"name": name, "protocol": over, "containerPort": STANDBY_PORT}));
    dns["spec"]["template"]["spec"]["containers"][0]["ports"] = json!(own);
    let ports = both.map(
        |(name, over)| json!({"name": name, "protocol": over, "port": 53, "targetPort": name}),
    );
    let patch = Patch::Merge(json!({"spec": {"ports": ports}}));
    let services = Api::<Service>::namespaced(client.clone(), "kube-system");
    kijabi_client::errors::ignore_not_found(
        services.patch("kube-dns", &PatchParams::default(), &patch).await,
    )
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
                    "containers": [{"name": name, "image": POD_IMAGE}],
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
