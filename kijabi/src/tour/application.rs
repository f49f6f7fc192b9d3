//! Deploys an application, breaks it, and repairs it with `why` and `undo`.

use anyhow::{Context as _, ensure};
use k8s_openapi::api::apps::v1::Deployment;
use kijabi_common::clock;
use kijabi_common::terminal::say;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::{passed, prompt, until};

const NAME: &str = "web";
const REPLICAS: i32 = 3;

pub(super) async fn deploy(client: &Client) -> anyhow::Result<()> {
    prompt(&format!(
        "kubectl apply -f web.yaml    # a Deployment: {REPLICAS} pods with 500m of CPU"
    ));
    let began = clock::now();
    apply(client, "500m").await?;
    wait_for_ready(client, REPLICAS).await?;
    passed(&format!("{REPLICAS} pods are Ready after {:.1?}", began.elapsed()));
    Ok(())
}

pub(super) async fn break_and_repair(cluster: &Cluster, client: &Client) -> anyhow::Result<()> {
    prompt("sed -i s/500m/500/ web.yaml && kubectl apply -f web.yaml");
    apply(client, "500").await?;
    wait_for_ready(client, 0).await?;
    until("the scheduler's verdict", async || {
        let request = http::Request::get("/api/v1/namespaces/default/pods").body(Vec::new())?;
        let pods: Value = client.request(request).await?;
        let pods = pods["items"].as_array().into_iter().flatten();
        let refused = pods.filter(|it| it["status"]["conditions"][0]["reason"] == "Unschedulable");
        ensure!(refused.count() == REPLICAS as usize, "not all pods have one");
        Ok(())
    })
    .await?;
    say(format_args!("0 of {REPLICAS} pods are Ready."));
    let cause = cluster.kijabi("why deploy/web").await?;
    ensure!(cause.contains("cpu"), "`why` did not name the request for CPU");
    cluster.kijabi("undo deploy/web --yes").await?;
    wait_for_ready(client, REPLICAS).await?;
    passed(&format!("{REPLICAS} pods are Ready again"));
    Ok(())
}

async fn apply(client: &Client, cpu: &str) -> anyhow::Result<()> {
    let container =
        json!({"name": NAME, "image": "nginx", "resources": {"requests": {"cpu": cpu}}});
    let manifest = Patch::Apply(json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": NAME},
        "spec": {
            "replicas": REPLICAS,
            "strategy": {"type": "Recreate"},
            "selector": {"matchLabels": {"app": NAME}},
            "template": {"metadata": {"labels": {"app": NAME}}, "spec": {"containers": [container]}},
        },
    }));
    let (api, manager) = (deployments(client), PatchParams::apply("kijabi-demo"));
    until("the API", async || Ok(api.patch(NAME, &manager, &manifest).await?)).await.map(drop)
}

/// Waits until all pods are of the current template, and `wanted` of them are Ready.
async fn wait_for_ready(client: &Client, wanted: i32) -> anyhow::Result<()> {
    until("the Deployment", async || {
        let Deployment { metadata, status, .. } = deployments(client).get(NAME).await?;
        let status = status.filter(|it| it.observed_generation == metadata.generation);
        let status = status.context("its controller has not seen it")?;
        let [new, ready] =
            [status.updated_replicas, status.ready_replicas].map(|it| it.unwrap_or(0));
        ensure!((new, ready) == (REPLICAS, wanted), "{new} pods are new, and {ready} Ready");
        Ok(())
    })
    .await
}

fn deployments(client: &Client) -> Api<Deployment> {
    Api::namespaced(client.clone(), "default")
}
