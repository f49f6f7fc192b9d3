//! Scrapes the kubelets for `metrics.k8s.io`, on demand and at most every 15 seconds. An
//! unreachable node keeps its last sample for a minute.

mod reading;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use futures::StreamExt as _;
use http_body_util::{BodyExt as _, Limited};
use kijabi_common::clock::{self, Instant};
use kijabi_common::tasks;
use kijabi_model::quantity::{Format, Quantity};
use serde_json::{Value, json};

use self::reading::{Reading, Sample};
use crate::backend::cache::Selection;
use crate::backend::registry::Registry;
use crate::base::limits::{NODES_ASKED_MAX, SUMMARY_BYTES_MAX};
use crate::base::status::ApiError;
use crate::endpoints::nodes::Nodes;

/// How long a scrape is reused.
const SCRAPE_TTL: Duration = Duration::from_secs(15);
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long an unreachable node's last sample is served.
const STALE_MAX: Duration = Duration::from_secs(60);
const SUMMARY: &str = "/stats/summary?only_cpu_and_memory=true";

/// Each node's last reading and its time.
type Readings = BTreeMap<String, (Instant, Arc<Reading>)>;

/// The time and result of the last scrape.
type Round = (Instant, Arc<Readings>);

/// Returns the stats summary of an in-process node, which has no address.
#[allow(clippy::type_complexity, reason = "this is its name")]
pub(crate) struct SummaryOf(pub(crate) Box<dyn Fn(&str) -> Option<Vec<u8>> + Send + Sync>);

pub(crate) type LocalNodes = Arc<OnceLock<SummaryOf>>;

/// The resource metrics of nodes and pods.
#[derive(Clone)]
pub(crate) struct Usage {
    registry: Arc<Registry>,
    nodes: Nodes,
    local: LocalNodes,
    last: Arc<tokio::sync::Mutex<Option<Round>>>,
}

impl Usage {
    /// Scrapes the nodes in `registry`.
    pub(crate) fn new(registry: Arc<Registry>, nodes: Nodes) -> Self {
        Self { registry, nodes, local: Arc::default(), last: Arc::default() }
    }

    pub(crate) fn local_nodes(&self) -> LocalNodes {
        self.local.clone()
    }

    /// NodeMetrics of the selected nodes that have a sample.
    pub(crate) async fn of_nodes(&self, selection: &Selection) -> Result<Vec<Value>, ApiError> {
        let readings = self.readings().await?;
        let now = timestamp();
        let items = self.objects("nodes", selection).await?;
        let items = items.iter().filter_map(|node| {
            let sample = readings.get(node["metadata"]["name"].as_str()?)?.1.node?;
            let mut item = item("NodeMetrics", node, &sample, now);
            item["usage"] = usage(&sample);
            Some(item)
        });
        Ok(items.collect())
    }

    /// PodMetrics of the selected pods whose containers all have a sample.
    pub(crate) async fn of_pods(&self, selection: &Selection) -> Result<Vec<Value>, ApiError> {
        let readings = self.readings().await?;
        let now = timestamp();
        let items = self.objects("pods", selection).await?;
        let items = items.iter().filter(|pod| pod["status"]["phase"] == "Running");
        let items = items.filter_map(|pod| {
            let node = pod["spec"]["nodeName"].as_str()?;
            let uid = pod["metadata"]["uid"].as_str()?;
            let known = readings.get(node).and_then(|(_, reading)| reading.pods.get(uid));
            let parts: Option<Vec<(&Value, Sample)>> = containers(pod)
                .map(|it| Some((&it["name"], *known?.get(it["name"].as_str()?)?)))
                .collect();
            let parts = parts.filter(|parts| !parts.is_empty())?;
            let (_, first) = parts.first()?;
            let mut item = item("PodMetrics", pod, first, now);
            let containers =
                parts.iter().map(|(name, it)| json!({"name": name, "usage": usage(it)}));
            item["containers"] = containers.collect();
            Some(item)
        });
        Ok(items.collect())
    }

    async fn objects(&self, plural: &str, selection: &Selection) -> Result<Vec<Value>, ApiError> {
        let kind = Registry::kind("", "v1", plural).ok_or_else(ApiError::unknown_resource)?;
        let snapshot = self.registry.cache(kind)?.snapshot(selection)?;
        Ok(snapshot.objects().await)
    }

    /// The latest readings, scraped again if they are stale. Concurrent callers share one scrape.
    async fn readings(&self) -> Result<Arc<Readings>, ApiError> {
        let mut last = self.last.clone().lock_owned().await;
        if let Some((_, readings)) = last.as_ref().filter(|(at, _)| at.elapsed() < SCRAPE_TTL) {
            return Ok(readings.clone());
        }
        let before = last.as_ref().map(|(_, readings)| readings.clone()).unwrap_or_default();
        let nodes = self.objects("nodes", &Selection::default()).await?;
        // Detached, or one unreachable node would starve all clients with short timeouts.
        let this = self.clone();
        let round = tasks::detach("node-usage", async move {
            let readings = Arc::new(this.scrape_all(nodes, &before).await);
            *last = Some((clock::now(), readings.clone()));
            readings
        });
        round.await.map_err(ApiError::internal)
    }

    async fn scrape_all(&self, nodes: Vec<Value>, before: &Readings) -> Readings {
        let scrapes = futures::stream::iter(nodes).map(|node| {
            let name = node["metadata"]["name"].as_str().unwrap_or_default().to_owned();
            let before = before.get(&name).cloned();
            async move {
                let known = before.as_ref().map(|(_, reading)| &**reading);
                match self.scrape(&name, &node, known).await {
                    Ok(reading) => Some((name, (clock::now(), Arc::new(reading)))),
                    Err(why) => {
                        let why = why.to_string();
                        tracing::debug!(node = name, why, "a node does not say what it uses");
                        Some((name, before.filter(|(at, _)| at.elapsed() < STALE_MAX)?))
                    }
                }
            }
        });
        let scrapes = scrapes.buffer_unordered(NODES_ASKED_MAX).filter_map(std::future::ready);
        scrapes.collect().await
    }

    async fn scrape(
        &self,
        name: &str,
        node: &Value,
        before: Option<&Reading>,
    ) -> anyhow::Result<Reading> {
        if let Some(summary) = self.local.get().and_then(|summary_of| summary_of.0(name)) {
            return Ok(Reading::parse(&summary, None)?);
        }
        if node["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"].as_u64().unwrap_or(0) == 0 {
            bail!("it names no port");
        }
        let conditions = node["status"]["conditions"].as_array().into_iter().flatten();
        let mut ready = conditions.filter(|it| it["type"] == "Ready");
        if ready.any(|it| it["status"] == "Unknown") {
            bail!("nobody hears of it");
        }
        let scraping = async {
            let agent = self.nodes.agent_of(node, name)?;
            let answer = self.nodes.get(&agent, SUMMARY).await?;
            if !answer.status().is_success() {
                bail!(answer.status());
            }
            let body = Limited::new(answer.into_body(), SUMMARY_BYTES_MAX);
            let body = body.collect().await.map_err(|error| anyhow!(error))?;
            Ok(Reading::parse(&body.to_bytes(), before)?)
        };
        tokio::time::timeout(SCRAPE_TIMEOUT, scraping).await.context("it does not answer")?
    }
}

fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    let spec = &pod["spec"];
    let sidecars = spec["initContainers"].as_array().into_iter().flatten();
    let sidecars = sidecars.filter(|it| it["restartPolicy"] == "Always");
    spec["containers"].as_array().into_iter().flatten().chain(sidecars)
}

/// The fields that NodeMetrics and PodMetrics share.
fn item(kind: &str, object: &Value, sample: &Sample, now: jiff::Timestamp) -> Value {
    let second = |at: jiff::Timestamp| {
        jiff::Timestamp::from_second(at.as_second()).unwrap_or(at).to_string()
    };
    let mut metadata = json!({"creationTimestamp": second(now)});
    for field in ["name", "namespace", "labels"] {
        if let Some(value) = object["metadata"].get(field) {
            metadata[field] = value.clone();
        }
    }
    json!({
        "kind": kind,
        "apiVersion": "metrics.k8s.io/v1beta1",
        "metadata": metadata,
        "timestamp": second(sample.at),
        "window": format!("{}s", sample.window.as_millis() as f64 / 1e3),
    })
}

fn usage(sample: &Sample) -> Value {
    let cpu = format!("{}n", sample.nano_cores);
    // Whole kibibytes, or the figure would be shown to the byte.
    let memory = i64::try_from(sample.memory_bytes / 1_024 * 1_024).unwrap_or(i64::MAX);
    json!({
        "cpu": Quantity::parse(&cpu).map_or(cpu, |it| it.to_string()),
        "memory": Quantity::from_units(memory, Format::Binary).to_string(),
    })
}

fn timestamp() -> jiff::Timestamp {
    jiff::Timestamp::from_millisecond(clock::wall_ms() as i64).unwrap_or_default()
}
