//! Observes a benchmark through the API. Only the needed fields are decoded, because the benchmark
//! shares the machine with the cluster.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;
use futures::StreamExt as _;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Taint;
use kijabi_common::clock::Instant;
use kube::api::WatchEvent;
use kube::{Api, Client};
use serde::Deserialize;
use serde_json::Value;

use super::report::Rollout;
use super::{POLL, RUN_LABEL};

/// A Pod, a Node, a Lease or a Deployment.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct Object {
    metadata: Metadata,
    spec: Spec,
    status: Status,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct Metadata {
    name: String,
    generation: i64,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    node_name: String,
    taints: Vec<Taint>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    observed_generation: i64,
    replicas: u32,
    updated_replicas: u32,
    available_replicas: u32,
    conditions: Vec<Condition>,
}

#[derive(Clone, Deserialize)]
struct Condition {
    r#type: String,
    status: String,
    #[serde(rename = "lastTransitionTime")]
    since: Option<String>,
}

impl Object {
    fn is_ready(&self) -> bool {
        self.status.conditions.iter().any(|one| one.r#type == "Ready" && one.status == "True")
    }
}

pub(super) async fn get(client: &Client, path: &str) -> anyhow::Result<String> {
    Ok(client.request_text(http::Request::get(path).body(Vec::new())?).await?)
}

/// Server-side apply of the object at `path`.
pub(super) async fn apply(client: &Client, path: &str, object: &Value) -> anyhow::Result<()> {
    let request = http::Request::patch(format!("{path}?fieldManager=bench"))
        .header("content-type", "application/apply-patch+yaml")
        .body(serde_json::to_vec(object)?)?;
    client.request_text(request).await.map(drop).with_context(|| format!("cannot apply {path}"))
}

/// Watches until `is_done` returns true. After a broken watch, all objects are delivered again.
async fn watch(
    client: &Client,
    path: &str,
    mut is_done: impl FnMut(Object) -> bool,
) -> anyhow::Result<()> {
    loop {
        // Any state will do. The most recent one needs progress reports that an old etcd lacks.
        let request = http::Request::get(format!("{path}&resourceVersion=0")).body(Vec::new())?;
        let events = client.request_events::<Object>(request).await?;
        let mut events = std::pin::pin!(events);
        while let Some(Ok(event)) = events.next().await {
            if let WatchEvent::Added(object) | WatchEvent::Modified(object) = event
                && is_done(object)
            {
                return Ok(());
            }
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Waits until `count` nodes of the run are Ready and have lost their startup taints.
pub(super) async fn nodes_ready(client: &Client, run: &str, count: usize) -> anyhow::Result<()> {
    let mut ready = BTreeSet::new();
    let path = format!("/api/v1/nodes?watch=true&labelSelector={RUN_LABEL}%3D{run}");
    watch(client, &path, |node| {
        if node.is_ready() && node.spec.taints.iter().all(|taint| taint.key == RUN_LABEL) {
            ready.insert(node.metadata.name);
        }
        ready.len() >= count
    })
    .await
}

/// When the Ready condition of each of the cluster's `count` nodes last changed.
pub(super) async fn ready_since(
    client: &Client,
    count: usize,
) -> anyhow::Result<BTreeMap<String, Option<String>>> {
    let mut all = BTreeMap::new();
    watch(client, "/api/v1/nodes?watch=true", |node| {
        let ready = node.status.conditions.into_iter().find(|it| it.r#type == "Ready");
        all.insert(node.metadata.name, ready.and_then(|it| it.since));
        all.len() >= count
    })
    .await?;
    Ok(all)
}

/// Waits until `count` nodes have renewed their Leases.
pub(super) async fn leases_renewed(client: &Client, count: usize) -> anyhow::Result<()> {
    let (mut listed, mut renewed) = (BTreeSet::new(), BTreeSet::new());
    let path = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases?watch=true";
    watch(client, path, |lease| {
        renewed.extend(listed.replace(lease.metadata.name));
        renewed.len() >= count
    })
    .await
}

/// Waits until `count` Deployments of the watch `path` have rolled out a change to `replicas` pods.
pub(super) async fn updated(
    client: &Client,
    path: &str,
    count: usize,
    replicas: u32,
) -> anyhow::Result<()> {
    let mut done = BTreeSet::new();
    watch(client, path, |Object { metadata, status, .. }| {
        let counts = [status.replicas, status.updated_replicas, status.available_replicas];
        let is_current =
            metadata.generation > 1 && status.observed_generation == metadata.generation;
        if is_current && counts == [replicas; 3] {
            done.insert(metadata.name);
        }
        done.len() >= count
    })
    .await
}

/// Waits until `count` pods of the watch `path` have been Ready. Rates count from `start`.
pub(super) async fn rollout(
    client: &Client,
    path: &str,
    count: usize,
    start: Instant,
    progress: impl Fn(&str),
) -> anyhow::Result<Rollout> {
    // Seconds at which each pod was first seen in that state.
    let [mut created, mut bound, mut ready]: [BTreeMap<String, f64>; 3] = Default::default();
    let mut reported = 0.0;
    watch(client, path, |pod| {
        let now = start.elapsed().as_secs_f64();
        if !pod.spec.node_name.is_empty() {
            bound.entry(pod.metadata.name.clone()).or_insert(now);
        }
        if pod.is_ready() {
            ready.entry(pod.metadata.name.clone()).or_insert(now);
        }
        created.entry(pod.metadata.name).or_insert(now);
        if now - reported >= 5.0 {
            reported = now;
            progress(&format!(
                "{now:.0} s: {} created, {} bound, {} Ready",
                created.len(),
                bound.len(),
                ready.len()
            ));
        }
        ready.len() >= count
    })
    .await?;
    let rate =
        |seen: &BTreeMap<String, f64>| count as f64 / seen.values().copied().fold(0.0, f64::max);
    let mut startup: Vec<f64> = ready.iter().map(|(name, at)| at - created[name]).collect();
    startup.sort_by(f64::total_cmp);
    Ok(Rollout {
        created_per_s: rate(&created),
        bound_per_s: rate(&bound),
        ready_per_s: rate(&ready),
        startup_p50_s: startup[count / 2],
        startup_p99_s: startup[count * 99 / 100],
        extra_pods: created.len() - count,
    })
}

/// Identifies the current terms of the scheduler and the controller manager, where readable.
pub(super) async fn leaders(client: &Client) -> Vec<Option<String>> {
    let leases: Api<Lease> = Api::namespaced(client.clone(), "kube-system");
    let mut terms = Vec::new();
    for name in ["kube-scheduler", "kube-controller-manager"] {
        let spec = leases.get(name).await.ok().and_then(|lease| lease.spec);
        terms.push(spec.map(|spec| format!("{:?} {:?}", spec.holder_identity, spec.acquire_time)));
    }
    terms
}

/// `apiserver_request_total` by "verb resource code"; empty if `/metrics` cannot be read.
pub(super) async fn requests(client: &Client) -> BTreeMap<String, u64> {
    parse_requests(&get(client, "/metrics").await.unwrap_or_default())
}

/// The watches that are open, by resource.
pub(super) async fn open_watches(client: &Client) -> BTreeMap<String, u64> {
    let metrics = get(client, "/metrics").await.unwrap_or_default();
    let mut counts = BTreeMap::new();
    for (labels, count) in series(&metrics, "apiserver_longrunning_requests") {
        if let (Some(&"WATCH"), Some(&resource)) = (labels.get("verb"), labels.get("resource")) {
            *counts.entry(resource.to_owned()).or_default() += count as u64;
        }
    }
    counts
}

/// The highest 99th percentile among the kinds of calls for one object, and among those for lists.
pub(super) async fn slowest_p99(client: &Client) -> Option<[f64; 2]> {
    let metrics = get(client, "/metrics").await.ok()?;
    let mut kinds = BTreeMap::<_, Vec<(f64, f64)>>::new();
    for (mut labels, count) in series(&metrics, "apiserver_request_duration_seconds_bucket") {
        let bound = labels.remove("le").and_then(|it| it.parse().ok()).unwrap_or(f64::INFINITY);
        let is_call = labels.get("resource").is_some_and(|it| !it.is_empty());
        if is_call && !matches!(labels.get("verb"), Some(&("WATCH" | "CONNECT"))) {
            kinds.entry(labels).or_default().push((bound, count));
        }
    }
    let mut slowest = [0.0_f64; 2];
    for (labels, buckets) in kinds {
        let all = buckets.last().map_or(0.0, |it| it.1);
        let p99 = buckets.iter().find(|it| it.1 >= all * 0.99).map_or(0.0, |it| it.0);
        let slowest = &mut slowest[usize::from(labels.get("verb") == Some(&"LIST"))];
        *slowest = slowest.max(p99);
    }
    Some(slowest)
}

/// The labels and the value of each series of this name.
fn series<'a>(
    metrics: &'a str,
    name: &'a str,
) -> impl Iterator<Item = (BTreeMap<&'a str, &'a str>, f64)> {
    metrics.lines().filter_map(move |line| {
        let (labels, value) = line.strip_prefix(name)?.strip_prefix('{')?.split_once("} ")?;
        let pairs = labels.split(',').filter_map(|pair| pair.split_once('='));
        Some((
            pairs.map(|(key, text)| (key, text.trim_matches('"'))).collect(),
            value.parse().ok()?,
        ))
    })
}

fn parse_requests(metrics: &str) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for (labels, value) in series(metrics, "apiserver_request_total") {
        let label = |name: &str| labels.get(name).copied().unwrap_or_default();
        if !label("resource").is_empty() {
            let resource = format!("{}/{}", label("resource"), label("subresource"));
            let key = format!(
                "{} {} {}",
                label("verb").to_lowercase(),
                resource.trim_end_matches('/'),
                label("code")
            );
            *counts.entry(key).or_default() += value as u64;
        }
    }
    counts
}
