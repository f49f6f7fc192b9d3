//! Reconciles the bootstrap RBAC roles and bindings.
//!
//! Missing rules and subjects are added and none is removed, except that a binding with another
//! `roleRef` is recreated.

use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kijabi_common::tasks;
use kijabi_kinds::catalogue;
use serde_json::Value;
use tokio::task::{JoinError, JoinHandle};
use tokio_util::task::AbortOnDropHandle;

use crate::backend::storage::Client;
use crate::base::limits::BOOTSTRAP_WRITES;
use crate::base::loopback::{Loopback, PROGRAM, Refused};
use crate::controllers::seed::Seed;
use crate::security::authz::defaults::{self, AUTOUPDATE, GROUP};
use crate::security::authz::rule::{Rule, missing};

#[derive(Debug, PartialEq)]
pub(super) enum ReconcileStep {
    Create,
    Update(Value),
    Recreate,
}

#[derive(Debug)]
pub(super) enum Plan {
    /// There is no role and no binding at all.
    NewCluster { seed: JoinHandle<Option<Seed>>, with_extras: bool },
    /// Each step with the desired object.
    Steps(Vec<(ReconcileStep, Value)>),
}

/// Objects that Kubernetes does not have count only `with_extras`.
fn wanted(with_extras: bool) -> Vec<Value> {
    let mut wanted = defaults::objects();
    wanted.retain(|object| with_extras || !defaults::is_extra(object));
    wanted
}

fn seed(objects: Vec<Value>) -> Option<Seed> {
    let with_kind =
        |one: Value| Some((catalogue::by_kind(GROUP, "v1", one["kind"].as_str()?)?, one));
    Seed::new(PROGRAM, objects.into_iter().map(with_kind).collect::<Option<Vec<_>>>()?)
}

/// Compares the desired policy with the stored one.
pub(super) async fn plan(client: &Loopback, with_extras: bool) -> Result<Plan, Refused> {
    // Encoded in parallel with the first read, since the store may still be starting.
    let seed = tasks::blocking(move || seed(wanted(with_extras)));
    let paths = ["clusterroles", "roles", "clusterrolebindings", "rolebindings"]
        .map(|plural| format!("/apis/{GROUP}/v1/{plural}"));
    let present = try_join_all(paths.iter().map(|path| client.list(path))).await?;
    if present.iter().all(Vec::is_empty) {
        return Ok(Plan::NewCluster { seed, with_extras });
    }
    let steps = wanted(with_extras).into_iter().filter_map(|wanted| {
        let there = present.iter().flatten().find(|one| is_at(one, &wanted));
        Some((step(there, &wanted)?, wanted))
    });
    Ok(Plan::Steps(steps.collect()))
}

pub(super) async fn reconcile(
    client: &Loopback,
    store: &Client,
    plan: Plan,
) -> Result<(), Refused> {
    let steps = match plan {
        Plan::Steps(steps) => steps,
        Plan::NewCluster { seed, with_extras } => {
            if let Ok(Some(seed)) = seed.await
                && seed.write(store).await
            {
                return Ok(());
            }
            wanted(with_extras).into_iter().map(|one| (ReconcileStep::Create, one)).collect()
        }
    };
    // Concurrent tasks use all cores, and let the store batch its syncs.
    let writes = stream::iter(steps).map(|(step, wanted)| {
        let client = client.clone();
        let write = async move { execute(&client, &wanted, step).await };
        AbortOnDropHandle::new(tasks::detach("bootstrap-write", write))
    });
    let panicked = |error: JoinError| Err(Refused { code: 500, message: error.to_string() });
    let written = writes.buffer_unordered(BOOTSTRAP_WRITES).map(|it| it.unwrap_or_else(panicked));
    written.try_collect().await
}

fn is_at(one: &Value, other: &Value) -> bool {
    let is_same = |field: &&str| one["metadata"][field] == other["metadata"][field];
    one["kind"] == other["kind"] && ["name", "namespace"].iter().all(is_same)
}

async fn execute(client: &Loopback, wanted: &Value, step: ReconcileStep) -> Result<(), Refused> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let plural = format!("{}s", text(&wanted["kind"]).to_lowercase());
    let collection = match text(&wanted["metadata"]["namespace"]) {
        namespace if namespace.is_empty() => format!("/apis/{GROUP}/v1/{plural}"),
        namespace => format!("/apis/{GROUP}/v1/namespaces/{namespace}/{plural}"),
    };
    let path = format!("{collection}/{}", text(&wanted["metadata"]["name"]));
    match step {
        ReconcileStep::Create => client.ensure(&collection, wanted).await,
        ReconcileStep::Update(object) => client.update(&path, &object).await.map(drop),
        ReconcileStep::Recreate => {
            client.delete(&path).await?;
            client.ensure(&collection, wanted).await
        }
    }
}

/// The step that makes `present` cover `wanted`, if one is needed.
fn step(present: Option<&Value>, wanted: &Value) -> Option<ReconcileStep> {
    let Some(present) = present else { return Some(ReconcileStep::Create) };
    if present["metadata"]["annotations"][AUTOUPDATE] == "false" {
        return None;
    }
    if present["roleRef"] != wanted["roleRef"] {
        return Some(ReconcileStep::Recreate);
    }
    let mut object = present.clone();
    for field in ["labels", "annotations"] {
        for (key, value) in wanted["metadata"][field].as_object().into_iter().flatten() {
            let there = &mut object["metadata"][field][key];
            if there.is_null() {
                *there = value.clone();
            }
        }
    }
    if let Ok(lacking) = missing(&Rule::all_of(present), &Rule::all_of(wanted)) {
        add(&mut object["rules"], lacking.iter().map(Rule::to_value));
    }
    let new = |list: &Value, there: &Value| -> Vec<Value> {
        let there = there.as_array().map(Vec::as_slice).unwrap_or_default();
        let all = list.as_array().into_iter().flatten();
        all.filter(|one| !there.contains(one)).cloned().collect()
    };
    add(&mut object["subjects"], new(&wanted["subjects"], &present["subjects"]));
    let selectors = |object: &Value| object["aggregationRule"]["clusterRoleSelectors"].clone();
    if wanted["aggregationRule"].is_null() {
        object["aggregationRule"] = Value::Null;
    } else {
        let lacking = new(&selectors(wanted), &selectors(present));
        add(&mut object["aggregationRule"]["clusterRoleSelectors"], lacking);
    }
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|field, value| !value.is_null() || present.get(field).is_some());
    }
    (object != *present).then_some(ReconcileStep::Update(object))
}

/// Appends to a list that may not be there yet.
fn add(list: &mut Value, more: impl IntoIterator<Item = Value>) {
    for one in more {
        match list {
            Value::Array(all) => all.push(one),
            _ => *list = Value::Array(vec![one]),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn named(name: &str) -> Value {
        let all = defaults::objects();
        all.into_iter().find(|one| one["metadata"]["name"] == name).unwrap()
    }

    #[test]
    fn up_to_date_default_objects_are_not_rewritten() {
        for object in defaults::objects() {
            assert_eq!(step(Some(&object), &object), None);
            assert_eq!(step(None, &object), Some(ReconcileStep::Create));
        }
    }

    #[test]
    fn reconciliation_restores_missing_rules_and_keeps_added_ones() {
        let wanted = named("system:kube-dns");
        let mut present = wanted.clone();
        let own = json!({"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]});
        present["rules"] = json!([own]);
        present["metadata"]["labels"] = json!({"mine": "yes"});
        let Some(ReconcileStep::Update(mended)) = step(Some(&present), &wanted) else {
            panic!("no update")
        };
        let rules = Rule::all_of(&mended);
        assert_eq!(mended["rules"][0], own);
        assert_eq!(missing(&rules, &Rule::all_of(&wanted)), Ok(Vec::new()));
        let labels = json!({"mine": "yes", "kubernetes.io/bootstrapping": "rbac-defaults"});
        assert_eq!(mended["metadata"]["labels"], labels);
        assert_eq!(step(Some(&mended), &wanted), None);

        present["metadata"]["annotations"][AUTOUPDATE] = "false".into();
        assert_eq!(step(Some(&present), &wanted), None);
    }

    #[test]
    fn a_binding_keeps_its_subjects_but_not_another_role() {
        let wanted = defaults::objects();
        let of_admin =
            |one: &&Value| one["metadata"]["name"] == "cluster-admin" && one["roleRef"].is_object();
        let wanted = wanted.iter().find(of_admin).unwrap();
        let mut present = wanted.clone();
        present["subjects"] = json!([{"kind": "User", "name": "alice"}]);
        let Some(ReconcileStep::Update(mended)) = step(Some(&present), wanted) else {
            panic!("no update")
        };
        assert_eq!(mended["subjects"].as_array().unwrap().len(), 2);
        present["roleRef"]["name"] = "view".into();
        assert_eq!(step(Some(&present), wanted), Some(ReconcileStep::Recreate));
    }
}
