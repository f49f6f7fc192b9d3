//! GET and LIST of ComponentStatus, for `kubectl get cs`.

use http::StatusCode;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::options::ListOptions;
use super::{Call, Handlers, managed, meta};
use crate::backend::objects::{ObjectAt, Objects as _};
use crate::base::exchange::Response;
use crate::base::status::ApiError;
use crate::endpoints::negotiate::{Items, ListMeta};

/// Whether the request is for this kind.
pub(super) fn is_asked(call: &Call) -> bool {
    call.kind.group.is_empty() && call.kind.plural == "componentstatuses"
}

impl Handlers {
    pub(super) async fn component_statuses(&self, call: &Call) -> Result<Response, ApiError> {
        let mut items = Vec::new();
        for name in ["controller-manager", "scheduler"] {
            items.push(status(name, self.check_leader(&format!("kube-{name}")).await));
        }
        let store = self.registry().client().check_health().await;
        items.push(status("etcd-0", store.map_err(Into::into)));
        if call.info.verb == "get" {
            let item = items.iter().find(|item| meta(item, "name") == call.name);
            return call.output.object(
                StatusCode::OK,
                &call.kind,
                item.ok_or_else(|| call.not_found())?,
            );
        }
        let selection = ListOptions::parse(&call.kind, "", &call.info.query, false)?.selection;
        items.retain(|item| {
            let field = |field: &str| meta(item, field.trim_start_matches("metadata."));
            selection.labels.matches(|_| None) && selection.fields.matches(field)
        });
        call.output.send_list(&call.kind, &ListMeta::default(), Items::made(items)).await
    }

    // Differs from Kubernetes: the leader lease is checked, not a port on the server's own machine.
    async fn check_leader(&self, name: &str) -> anyhow::Result<()> {
        let at = ObjectAt {
            group: "coordination.k8s.io",
            plural: "leases",
            namespace: "kube-system",
            name,
        };
        let lease = self.registry().get(at).await?;
        let expiry = lease.and_then(|lease| {
            let spec = &lease["spec"];
            let renewed: Timestamp = spec["renewTime"].as_str()?.parse().ok()?;
            renewed.as_second().checked_add(spec["leaseDurationSeconds"].as_i64()?)
        });
        if expiry.is_some_and(|expiry| expiry >= managed::now().as_second()) {
            return Ok(());
        }
        anyhow::bail!("the leader election Lease kube-system/{name} has no holder")
    }
}

fn status(name: &str, health: anyhow::Result<()>) -> Value {
    let (status, message) =
        health.map_or_else(|why| ("False", why.to_string()), |()| ("True", "ok".into()));
    json!({
        "kind": "ComponentStatus",
        "apiVersion": "v1",
        "metadata": {"name": name},
        "conditions": [{"type": "Healthy", "status": status, "message": message}],
    })
}
