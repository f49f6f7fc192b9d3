//! The client of the resource, custom and external metrics APIs. Only the first exists in every
//! cluster.

use std::time::Duration;

use http::Request;
use k8s_openapi::api::autoscaling::v2::{MetricIdentifier, MetricSpec, ObjectMetricSource};
use k8s_openapi::jiff::Timestamp;
use kijabi_client::message_of;
use kijabi_model::quantity::Quantity;
use kijabi_model::selector::LabelSelector;
use kube::Client;
use kube::core::GroupVersionKind;
use serde_json::{Value, json};

use super::metric::Measured;
use super::replicas::{PodValue, PodValues};
use crate::error::code_of;

const CUSTOM: &str = "custom.metrics.k8s.io";
/// The window of a custom metric that names none.
const CUSTOM_WINDOW: Duration = Duration::from_secs(60);

/// Fetches metrics for one scale target.
pub(super) struct Source<'a> {
    pub(super) client: &'a Client,
    pub(super) namespace: &'a str,
    /// Selects the pods.
    pub(super) selector: &'a str,
}

impl Source<'_> {
    /// One result per metric. The errors are Kubernetes' messages, for conditions and events.
    pub(super) async fn measure(&self, metrics: &[MetricSpec]) -> Vec<Result<Measured, String>> {
        let is_resource =
            |it: &MetricSpec| it.resource.is_some() || it.container_resource.is_some();
        let is_used = metrics.iter().any(is_resource);
        let usage = if is_used { self.usage().await } else { Ok(Vec::new()) };
        let mut all = Vec::with_capacity(metrics.len());
        for metric in metrics {
            all.push(if let Some(source) = &metric.resource {
                usage.clone().map(|pods| resource(&pods, &source.name, ""))
            } else if let Some(source) = &metric.container_resource {
                usage.clone().map(|pods| resource(&pods, &source.name, &source.container))
            } else if let Some(source) = &metric.pods {
                self.of_pods(&source.metric).await
            } else if let Some(source) = &metric.object {
                self.of_object(source).await
            } else if let Some(source) = &metric.external {
                self.external(&source.metric).await
            } else {
                Ok(Measured::Total(0))
            });
        }
        all
    }

    /// The PodMetrics of the pods.
    async fn usage(&self) -> Result<Vec<Value>, String> {
        let path = format!("/apis/metrics.k8s.io/v1beta1/namespaces/{}/pods", self.namespace);
        let found = self.get(&path, &[("labelSelector", self.selector)]).await;
        let name = "resource metrics API";
        items(found.map_err(|error| failed(name, &message_of(&error)))?, name)
    }

    async fn of_pods(&self, metric: &MetricIdentifier) -> Result<Measured, String> {
        let place = format!("pods/*/{}", metric.name);
        let found = self.custom(&place, metric, &[("labelSelector", self.selector)]).await?;
        let values = found.iter().filter_map(|item| {
            let name = item["describedObject"]["name"].as_str()?.to_owned();
            let window = item["windowSeconds"].as_u64().map(Duration::from_secs);
            let milli = milli(&item["value"]);
            let value = PodValue { milli, at: at(item), window: window.unwrap_or(CUSTOM_WINDOW) };
            Some((name, value))
        });
        Ok(Measured::Pods(values.collect()))
    }

    async fn of_object(&self, source: &ObjectMetricSource) -> Result<Measured, String> {
        let object = &source.described_object;
        let version = object.api_version.as_deref().unwrap_or("v1");
        let (group, version) = version.split_once('/').unwrap_or(("", version));
        let place = if (group, object.kind.as_str()) == ("", "Namespace") {
            format!("metrics/{}", source.metric.name)
        } else {
            let kind = GroupVersionKind::gvk(group, version, &object.kind);
            let found = kube::discovery::pinned_kind(self.client, &kind).await;
            let (resource, _) =
                found.map_err(|error| failed("custom metrics API", &message_of(&error)))?;
            let dot = if group.is_empty() { "" } else { "." };
            format!("{}{dot}{group}/{}/{}", resource.plural, object.name, source.metric.name)
        };
        let found = self.custom(&place, &source.metric, &[]).await?;
        Ok(Measured::Total(found.first().map_or(0, |item| milli(&item["value"]))))
    }

    /// The values at a path of the custom metrics API.
    async fn custom(
        &self,
        place: &str,
        metric: &MetricIdentifier,
        query: &[(&str, &str)],
    ) -> Result<Vec<Value>, String> {
        let name = "custom metrics API";
        let group = match self.get(&format!("/apis/{CUSTOM}"), &[]).await {
            Ok(group) => group,
            Err(error) if code_of(&error) == 404 => {
                let why = format!("no custom metrics API ({CUSTOM}) registered");
                return Err(failed(name, &why));
            }
            Err(error) => return Err(failed(name, &message_of(&error))),
        };
        let versions = group["versions"].as_array().into_iter().flatten();
        let is_new = versions.into_iter().any(|it| it["version"] == "v1beta2");
        let version = if is_new { "v1beta2" } else { "v1beta1" };
        let path = format!("/apis/{CUSTOM}/{version}/namespaces/{}/{place}", self.namespace);
        let selector = selector(metric);
        let mut query = query.to_vec();
        if !selector.is_empty() {
            query.push(("metricLabelSelector", &selector));
        }
        let found = self.get(&path, &query).await;
        items(found.map_err(|error| failed(name, &message_of(&error)))?, name)
    }

    async fn external(&self, metric: &MetricIdentifier) -> Result<Measured, String> {
        let place = format!("namespaces/{}/{}", self.namespace, metric.name);
        let path = format!("/apis/external.metrics.k8s.io/v1beta1/{place}");
        let selector = selector(metric);
        let query = [("labelSelector", selector.as_str())];
        let found = self.get(&path, if selector.is_empty() { &[] } else { &query }).await;
        let name = "external metrics API";
        let found = items(found.map_err(|error| failed(name, &message_of(&error)))?, name)?;
        let total = found.iter().map(|item| milli(&item["value"])).fold(0, i64::saturating_add);
        Ok(Measured::Total(total))
    }

    async fn get(&self, path: &str, query: &[(&str, &str)]) -> kube::Result<Value> {
        let mut target = path.to_owned();
        if !query.is_empty() {
            let mut pairs = form_urlencoded::Serializer::new(String::new());
            pairs.extend_pairs(query);
            target = format!("{path}?{}", pairs.finish());
        }
        let request = Request::get(target).body(Vec::new()).map_err(kube::Error::HttpError)?;
        self.client.request(request).await
    }
}

fn failed(api: &str, why: &str) -> String {
    format!("unable to fetch metrics from {api}: {why}")
}

fn items(mut list: Value, api: &str) -> Result<Vec<Value>, String> {
    match list.get_mut("items").map(Value::take) {
        Some(Value::Array(items)) if !items.is_empty() => Ok(items),
        _ => Err(format!("no metrics returned from {api}")),
    }
}

fn selector(metric: &MetricIdentifier) -> String {
    let selector = metric.selector.as_ref().map(|it| json!(it));
    LabelSelector::from_object(selector.as_ref()).map(|it| it.to_string()).unwrap_or_default()
}

fn milli(quantity: &Value) -> i64 {
    Quantity::parse(quantity.as_str().unwrap_or_default()).map_or(0, Quantity::milli)
}

fn at(item: &Value) -> Timestamp {
    item["timestamp"].as_str().and_then(|text| text.parse().ok()).unwrap_or_default()
}

/// The pods' usage of a resource, in one container or all. Partly measured pods are left out.
fn resource(pods: &[Value], name: &str, container: &str) -> Measured {
    let value = |pod: &Value| {
        let containers = pod["containers"].as_array()?;
        let mut wanted = containers
            .iter()
            .filter(|it| container.is_empty() || it["name"] == container)
            .peekable();
        wanted.peek()?;
        let milli = wanted.try_fold(0i64, |sum, it| {
            let used = it["usage"].get(name)?;
            Some(sum.saturating_add(milli(used)))
        })?;
        let window = kijabi_duration::parse(pod["window"].as_str()?).ok()?;
        let name = pod["metadata"]["name"].as_str()?.to_owned();
        Some((name, PodValue { milli, at: at(pod), window }))
    };
    Measured::Pods(pods.iter().filter_map(value).collect::<PodValues>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_uses_what_all_its_containers_use_or_one_of_them() {
        let pod = json!({"metadata": {"name": "p"}, "timestamp": "2026-01-01T00:00:00Z", "window": "1m0.5s",
            "containers": [{"name": "a", "usage": {"cpu": "1500000n"}}, {"name": "b", "usage": {"cpu": "3m"}}]});
        for (container, want) in [("", Some(5)), ("b", Some(3)), ("c", None)] {
            let Measured::Pods(values) = resource(std::slice::from_ref(&pod), "cpu", container)
            else {
                panic!()
            };
            assert_eq!(values.get("p").map(|it| it.milli), want, "{container}");
            assert!(values.values().all(|it| it.window == Duration::from_millis(60_500)));
        }
    }

    #[test]
    fn an_answer_that_is_no_list_is_an_error() {
        for answer in [json!([]), json!("text"), json!({"items": 1})] {
            assert!(items(answer, "an adapter").is_err());
        }
    }
}
