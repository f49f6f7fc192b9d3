//! Type-checks ValidatingAdmissionPolicies and writes the warnings to their status.
//!
//! Kubernetes does this in the controller manager. Here every API server does, because it has the
//! schemas.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kijabi_common::backoff::Backoff;
use kijabi_common::tasks::Shutdown;
use kijabi_kinds::policy::type_warnings;
use serde_json::{Value, json};

use crate::backend::cache::{Selection, Start, WatchCache, WatchItem};
use crate::backend::registry::Registry;
use crate::backend::storage::Revision;
use crate::base::loopback::Loopback;
use crate::base::offload;
use crate::base::retry;
use crate::base::status::ApiError;

const PATH: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies";
/// The backoff while a status cannot be written.
const STATUS_BACKOFF: Backoff = Backoff { max: Duration::from_secs(10), ..retry::BACKOFF };

/// Checks all policies until `shutdown`. `client` writes their status.
pub(crate) async fn run(registry: Arc<Registry>, client: Loopback, shutdown: Shutdown) {
    let follow = retry::forever("policies", || follow(&registry, &client));
    tokio::select! {
        () = shutdown.wait() => {}
        () = follow => {}
    }
}

/// Acts on every change until the watch ends.
async fn follow(registry: &Registry, client: &Loopback) -> Result<(), ApiError> {
    let cache = |group: &str, plural: &str| {
        let kind = Registry::kind(group, "v1", plural).ok_or_else(ApiError::unknown_resource)?;
        registry.cache(kind)
    };
    let policies = cache("admissionregistration.k8s.io", "validatingadmissionpolicies")?;
    let definitions = cache("apiextensions.k8s.io", "customresourcedefinitions")?;
    policies.wait_fresh(Revision(0)).await?;
    definitions.wait_fresh(Revision(0)).await?;
    let mut watcher = policies.watch(Start::Now, Selection::default())?;
    let mut refused = BTreeMap::new();
    let mut pause = STATUS_BACKOFF.min;
    loop {
        let pass = Box::pin(reconcile(&policies, &definitions, client, &mut refused));
        let is_settled = offload::scope(pass).await?;
        tokio::select! {
            step = watcher.next() => match step {
                WatchItem::Events(_) | WatchItem::InitialEnd => pause = STATUS_BACKOFF.min,
                WatchItem::Failed(error) => return Err(error),
                WatchItem::Ended => return Ok(()),
            },
            () = tokio::time::sleep(pause), if !is_settled => pause = STATUS_BACKOFF.after(pause),
        }
    }
}

/// Checks the changed policies. Returns false if it must be retried. `refused` holds the versions
/// whose status update was permanently rejected.
async fn reconcile(
    policies: &WatchCache,
    definitions: &WatchCache,
    client: &Loopback,
    refused: &mut BTreeMap<String, Value>,
) -> Result<bool, ApiError> {
    let all = policies.snapshot(&Selection::default())?.objects().await;
    let is_due = |policy: &Value| {
        policy["metadata"]["generation"].as_i64() > policy["status"]["observedGeneration"].as_i64()
    };
    let version = |policy: &Value| policy["metadata"]["resourceVersion"].clone();
    let was_refused = |policy: &Value| refused.get(name(policy)) == Some(&version(policy));
    let due = all.into_iter().filter(|one| is_due(one) && !was_refused(one));
    let due: Vec<Value> = due.collect();
    refused.retain(|known, _| policies.get("", known).is_ok_and(|found| found.is_some()));
    if due.is_empty() {
        return Ok(true);
    }
    let definitions = definitions.snapshot(&Selection::default())?.objects().await;
    let mut is_settled = true;
    for mut policy in due {
        let warnings: Vec<Value> = type_warnings(&policy, &definitions)
            .into_iter()
            .map(|(field, warning)| json!({"fieldRef": field, "warning": warning}))
            .collect();
        let checked =
            if warnings.is_empty() { json!({}) } else { json!({"expressionWarnings": warnings}) };
        policy["status"]["typeChecking"] = checked;
        policy["status"]["observedGeneration"] = policy["metadata"]["generation"].clone();
        let name = name(&policy);
        if let Err(error) = client.update(&format!("{PATH}/{name}/status"), &policy).await {
            match error.code {
                // After a conflict or a deletion, the watch triggers another pass.
                404 | 409 => {}
                429 | 500.. => is_settled = false,
                _ => drop(refused.insert(name.to_owned(), version(&policy))),
            }
            tracing::debug!(%error, policy = name, "the status stays as it was");
        }
    }
    Ok(is_settled)
}

fn name(policy: &Value) -> &str {
    policy["metadata"]["name"].as_str().unwrap_or_default()
}
