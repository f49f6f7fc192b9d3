//! Plain Deployments, with the Services and network policies that every real node is sent.
//!
//! The Service and the policy of a number select the pods of that number's Deployment, if there is one.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kube::Client;
use serde_json::{Value, json};

use super::{Options, RUN_LABEL};

const AT_ONCE: usize = 16;
/// With 150 pods each, a namespace has the 3,000 that Kubernetes supports.
const IN_NAMESPACE: u32 = 20;

pub(super) struct Deployments<'a> {
    pub(super) options: &'a Options,
    pub(super) run: &'a str,
}

impl Deployments<'_> {
    /// Creates the namespaces, Services and policies.
    pub(super) async fn prepare(&self, client: &Client) -> anyhow::Result<()> {
        let namespaces =
            (0..self.options.deployments).step_by(IN_NAMESPACE as usize).map(|number| {
                let labels = (number > 0).then(|| json!({RUN_LABEL: self.run}));
                let metadata = json!({"name": self.namespace(number), "labels": labels});
                ("/api/v1/namespaces".to_owned(), json!({"metadata": metadata}))
            });
        post(client, namespaces).await?;
        let services = (0..self.options.services).map(|number| {
            let spec = json!({"selector": {"app": name(number)}, "ports": [{"port": 80}]});
            self.object("api/v1", "services", number, &spec)
        });
        let policies = (0..self.options.policies).map(|number| {
            let pods = json!({"matchLabels": {"app": name(number)}});
            let spec = json!({"podSelector": pods, "ingress": [{"from": [{"podSelector": pods}]}]});
            self.object("apis/networking.k8s.io/v1", "networkpolicies", number, &spec)
        });
        post(client, services.chain(policies)).await
    }

    pub(super) async fn create(&self, client: &Client) -> anyhow::Result<()> {
        let Options { pods, deployments, nodes, image, .. } = self.options;
        let container = json!({"name": "pause", "image": image,
            "resources": {"requests": {"cpu": "10m", "memory": "10Mi"}}});
        let all = (0..*deployments).map(|number| {
            let labels = json!({"app": name(number), RUN_LABEL: self.run});
            let spec = json!({
                "replicas": pods / deployments + u32::from(number < pods % deployments),
                "selector": {"matchLabels": {"app": name(number)}},
                "template": {"metadata": {"labels": labels}, "spec": {
                    "containers": [container],
                    "terminationGracePeriodSeconds": 0,
                    "nodeSelector": (*nodes > 0).then(|| json!({RUN_LABEL: self.run})),
                    "tolerations": [{"key": RUN_LABEL, "value": self.run}],
                }},
            });
            self.object("apis/apps/v1", "deployments", number, &spec)
        });
        post(client, all).await
    }

    fn object(&self, api: &str, plural: &str, number: u32, spec: &Value) -> (String, Value) {
        let path = format!("/{api}/namespaces/{}/{plural}", self.namespace(number));
        (path, json!({"metadata": {"name": name(number)}, "spec": spec}))
    }

    fn namespace(&self, number: u32) -> String {
        match number % self.options.deployments / IN_NAMESPACE {
            0 => self.run.to_owned(),
            later => format!("{}-{later}", self.run),
        }
    }
}

fn name(number: u32) -> String {
    if number == 0 { "bench".to_owned() } else { format!("other-{number}") }
}

async fn post(client: &Client, all: impl Iterator<Item = (String, Value)>) -> anyhow::Result<()> {
    let post = async |(path, object): (String, Value)| {
        let request = http::Request::post(path).header("content-type", "application/json");
        client.request_text(request.body(serde_json::to_vec(&object)?)?).await?;
        anyhow::Ok(())
    };
    stream::iter(all).map(&post).buffer_unordered(AT_ONCE).try_collect().await
}
