//! Maintains the mandatory and suggested flow control objects, and the `Dangling` condition of
//! FlowSchemas.
//!
//! A suggested object is left alone if its auto-update annotation is false, or is missing and the
//! object was edited. Every API server does this, with identical results.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kijabi_common::clock;
use kijabi_common::tasks::Shutdown;
use kijabi_kinds::kinds::flowcontrol::defaults::{self, AUTOUPDATE, EXEMPT};
use serde_json::{Value, json};

use super::{GROUP, LEVELS, SCHEMAS};
use crate::backend::cache::{Selection, Start, WatchCache, WatchItem, Watcher};
use crate::backend::registry::Registry;
use crate::backend::storage::{Client, Revision};
use crate::base::loopback::{Loopback, Refused};
use crate::base::retry;
use crate::base::status::ApiError;
use crate::base::system_fields::timestamp;
use crate::controllers::seed::Seed;

/// How often the default objects are restored.
const PERIOD: Duration = Duration::from_secs(60);
/// The minimum time between two passes.
const RETRY: Duration = Duration::from_millis(500);
/// The conditions of new objects wait so long, which leaves the processor to a server's start.
const CONDITIONS_AFTER: Duration = Duration::from_millis(200);
/// The field managers of the default objects and of the Dangling condition.
const PRODUCER: &str = "api-priority-and-fairness-config-producer-v1";
const CONSUMER: &str = "api-priority-and-fairness-config-consumer-v1";

pub(super) async fn run(registry: &Arc<Registry>, client: &Loopback, shutdown: Shutdown) {
    let keep = retry::forever("priority levels", || follow(registry, client));
    tokio::select! {
        () = shutdown.wait() => {}
        () = keep => {}
    }
}

/// Acts on every change until a watch ends.
async fn follow(registry: &Registry, client: &Loopback) -> Result<(), ApiError> {
    let cache = |plural: &str| {
        let kind = Registry::kind(GROUP, "v1", plural).ok_or_else(ApiError::unknown_resource)?;
        registry.cache(kind)
    };
    let (schemas, levels) = (cache(SCHEMAS)?, cache(LEVELS)?);
    schemas.wait_fresh(Revision(0)).await?;
    levels.wait_fresh(Revision(0)).await?;
    let mut of_schemas = schemas.watch(Start::Now, Selection::default())?;
    let mut of_levels = levels.watch(Start::Now, Selection::default())?;
    let mut synced_at = None;
    loop {
        if synced_at.is_none_or(|at| clock::now().duration_since(at) >= PERIOD) {
            ensure(client, registry.client()).await.map_err(ApiError::internal)?;
            tokio::time::sleep(CONDITIONS_AFTER).await;
            synced_at = Some(clock::now());
        }
        update_conditions(&schemas, &levels, client).await?;
        // Delay, so that a lagging server and this one do not undo each other in a tight loop.
        tokio::time::sleep(RETRY).await;
        let goes_on = tokio::select! {
            goes_on = changed(&mut of_schemas) => goes_on?,
            goes_on = changed(&mut of_levels) => goes_on?,
            () = tokio::time::sleep(PERIOD) => true,
        };
        if !goes_on {
            return Ok(());
        }
    }
}

/// Waits for a change; `false` if the watch has ended.
async fn changed(watcher: &mut Watcher) -> Result<bool, ApiError> {
    match watcher.next().await {
        WatchItem::Events(_) | WatchItem::InitialEnd => Ok(true),
        WatchItem::Failed(error) => Err(error),
        WatchItem::Ended => Ok(false),
    }
}

/// Creates missing default objects and resets the auto-updated ones.
async fn ensure(client: &Loopback, store: &Client) -> Result<(), Refused> {
    let levels = [(true, defaults::mandatory_levels()), (false, defaults::suggested_levels())];
    let schemas = [(true, defaults::mandatory_schemas()), (false, defaults::suggested_schemas())];
    // Levels first, because a schema without its level is ignored.
    for (plural, all) in [(LEVELS, levels), (SCHEMAS, schemas)] {
        let collection = format!("/apis/{GROUP}/v1/{plural}");
        let (collection, present) = (&collection, &client.list(&collection).await?);
        let objects = all.iter().flat_map(|(_, wanted)| wanted);
        if present.is_empty()
            && let Some(kind) = Registry::kind(GROUP, "v1", plural)
            && let Some(seed) = Seed::new(PRODUCER, objects.map(|one| (kind, one.clone())))
            && seed.write(store).await
        {
            continue;
        }
        let writes = all.iter().flat_map(|(is_mandatory, wanted)| {
            wanted.iter().map(|one| ensure_one(client, collection, present, one, *is_mandatory))
        });
        let writes: Vec<_> = writes.collect();
        join_all(writes).await.into_iter().collect::<Result<(), _>>()?;
    }
    Ok(())
}

async fn ensure_one(
    client: &Loopback,
    collection: &str,
    present: &[Value],
    wanted: &Value,
    is_mandatory: bool,
) -> Result<(), Refused> {
    let name = wanted["metadata"]["name"].as_str().unwrap_or_default();
    let Some(present) = present.iter().find(|one| one["metadata"]["name"] == name) else {
        return client.ensure(&format!("{collection}?fieldManager={PRODUCER}"), wanted).await;
    };
    let Some(reconciled) = reconciled(present, wanted, is_mandatory) else { return Ok(()) };
    match client.update(&format!("{collection}/{name}?fieldManager={PRODUCER}"), &reconciled).await
    {
        // A concurrent change is handled in the next pass.
        Err(error) if !matches!(error.code, 404 | 409) => Err(error),
        _ => Ok(()),
    }
}

/// The updated object, if `present` needs an update.
fn reconciled(present: &Value, wanted: &Value, is_mandatory: bool) -> Option<Value> {
    let is_own = match present["metadata"]["annotations"][AUTOUPDATE].as_str() {
        Some(said) => said == "true",
        // Never edited.
        None => present["metadata"]["generation"] == 1,
    };
    let mut reconciled = present.clone();
    if is_mandatory || is_own {
        reconciled["spec"] = wanted["spec"].clone();
    }
    if is_mandatory && !is_own && wanted["metadata"]["name"] == EXEMPT {
        // Administrators may tune the exempt level's shares.
        reconciled["spec"]["exempt"] = present["spec"]["exempt"].clone();
    }
    let said = if is_own { "true" } else { "false" };
    if !reconciled["metadata"]["annotations"].is_object() {
        reconciled["metadata"]["annotations"] = json!({});
    }
    reconciled["metadata"]["annotations"][AUTOUPDATE] = said.into();
    if let Some(spec) = reconciled["spec"].as_object_mut() {
        spec.retain(|_, value| !value.is_null());
    }
    (reconciled != *present).then_some(reconciled)
}

/// Updates each FlowSchema's `Dangling` condition.
async fn update_conditions(
    schemas: &WatchCache,
    levels: &WatchCache,
    client: &Loopback,
) -> Result<(), ApiError> {
    let there = levels.snapshot(&Selection::default())?;
    let there: BTreeSet<&str> = there.entries.iter().map(|entry| entry.name()).collect();
    for entry in schemas.snapshot(&Selection::default())?.entries {
        let mut schema = entry.object();
        if !set_dangling(&mut schema, &there) {
            continue;
        }
        let path = format!("/apis/{GROUP}/v1/{SCHEMAS}/{}/status", entry.name());
        let dangling = schema["status"]["conditions"].as_array().and_then(|all| all.last());
        let config = json!({"apiVersion": schema["apiVersion"], "kind": "FlowSchema",
            "metadata": {"name": entry.name()}, "status": {"conditions": [dangling]}});
        if let Err(refused) = client.apply(&path, CONSUMER, &config).await {
            // It may have been deleted meanwhile.
            tracing::debug!(%refused, schema = entry.name(), "the condition stays as it was");
        }
    }
    Ok(())
}

/// Sets `Dangling` as the last condition. Returns whether it changed.
fn set_dangling(schema: &mut Value, levels: &BTreeSet<&str>) -> bool {
    let level = schema["spec"]["priorityLevelConfiguration"]["name"].as_str().unwrap_or_default();
    let head =
        format!("This FlowSchema references the PriorityLevelConfiguration object named {level:?}");
    let (status, reason, message) = if levels.contains(level) {
        ("False", "Found", format!("{head} and it exists"))
    } else {
        ("True", "NotFound", format!("{head} but there is no such object"))
    };
    let mut all = schema["status"]["conditions"].as_array().cloned().unwrap_or_default();
    let same = |one: &Value| {
        one["type"] == "Dangling"
            && one["status"] == status
            && one["reason"] == reason
            && one["message"] == message
    };
    if all.iter().any(same) {
        return false;
    }
    all.retain(|one| one["type"] != "Dangling");
    all.push(json!({"type": "Dangling", "status": status, "lastTransitionTime": timestamp(),
        "reason": reason, "message": message}));
    schema["status"] = json!({"conditions": all});
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn administrators_keep_what_they_have_changed() {
        let wanted = defaults::suggested_levels().remove(0);
        assert_eq!(reconciled(&wanted, &wanted, false), None);
        let mut present = wanted.clone();
        present["spec"]["limited"]["nominalConcurrencyShares"] = 1.into();
        assert_eq!(reconciled(&present, &wanted, false), Some(wanted.clone()));
        present["metadata"] = json!({"name": "system", "generation": 2});
        let kept = reconciled(&present, &wanted, false).unwrap();
        assert_eq!(kept["spec"], present["spec"]);
        assert_eq!(kept["metadata"]["annotations"][AUTOUPDATE], "false");
        assert_eq!(reconciled(&kept, &wanted, false), None);
    }

    #[test]
    fn schemas_know_whether_their_level_exists() {
        let mut schema = json!({"spec": {"priorityLevelConfiguration": {"name": "x"}}});
        assert!(set_dangling(&mut schema, &BTreeSet::new()));
        assert_eq!(schema["status"]["conditions"][0]["reason"], "NotFound");
        assert!(!set_dangling(&mut schema, &BTreeSet::new()));
        assert!(set_dangling(&mut schema, &BTreeSet::from(["x"])));
        let text = "This FlowSchema references the PriorityLevelConfiguration object named \"x\" and \
                    it exists";
        assert_eq!(schema["status"]["conditions"][0]["message"], text);
    }
}
