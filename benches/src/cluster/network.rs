//! Services and network policies, which every node with the network's watches is sent.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kube::Client;
use serde_json::{Value, json};

const AT_ONCE: usize = 16;

/// Creates them in `namespace`. The first of each selects the pods of the rollout.
pub(super) async fn create(
    client: &Client,
    namespace: &str,
    services: u32,
    policies: u32,
) -> anyhow::Result<()> {
    let app = |number| if number == 0 { "bench".to_owned() } else { format!("other-{number}") };
    let services = (0..services).map(|number| {
        let spec = json!({"selector": {"app": app(number)}, "ports": [{"port": 80}]});
        (format!("/api/v1/namespaces/{namespace}/services"), app(number), spec)
    });
    let policies = (0..policies).map(|number| {
        let pods = json!({"matchLabels": {"app": app(number)}});
        let spec = json!({"podSelector": pods, "ingress": [{"from": [{"podSelector": pods}]}]});
        let path = format!("/apis/networking.k8s.io/v1/namespaces/{namespace}/networkpolicies");
        (path, app(number), spec)
    });
    let post = async |(path, name, spec): (String, String, Value)| {
        let body = serde_json::to_vec(&json!({"metadata": {"name": name}, "spec": spec}))?;
        let request = http::Request::post(path).header("content-type", "application/json");
        client.request_text(request.body(body)?).await?;
        anyhow::Ok(())
    };
    stream::iter(services.chain(policies)).map(&post).buffer_unordered(AT_ONCE).try_collect().await
}
