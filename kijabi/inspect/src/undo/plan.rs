//! Finds the earlier state and decides what `undo` would write. Writes nothing.

use anyhow::{Context as _, bail, ensure};
use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::essence::{self, begins_deletion, essence, is_edit};
use crate::moment;
use crate::objects::{self, meta};
use crate::past::{Change, Changes, Extent, Filter, Operation};
use crate::resources::{Catalog, Target};
use crate::session::{Session, code_of, core_path};

/// What the history does not keep, and what is not worth bringing back.
const LEFT_OUT: [&str; 4] =
    ["secrets", "leases.coordination.k8s.io", "events", "events.events.k8s.io"];
/// What pods need or are restricted by comes before them.
const FIRST: [&str; 9] = [
    "namespaces",
    "serviceaccounts",
    "roles.rbac.authorization.k8s.io",
    "rolebindings.rbac.authorization.k8s.io",
    "networkpolicies.networking.k8s.io",
    "configmaps",
    "limitranges",
    "persistentvolumeclaims",
    "services",
];

pub(super) struct Write {
    pub(super) target: Target,
    /// None if the object is to be created.
    pub(super) current: Option<Value>,
    pub(super) earlier: Value,
}

#[derive(Default)]
pub(super) struct Plan {
    /// Which state is brought back.
    pub(super) summary: String,
    pub(super) writes: Vec<Write>,
    pub(super) notes: Vec<String>,
}

pub(super) async fn make(
    session: &Session,
    catalog: &Catalog,
    target: &Target,
    to: Option<&str>,
) -> anyhow::Result<Plan> {
    let extent = Extent::of(session).await?;
    ensure!(!target.is("secrets"), "the history keeps no content of Secrets");
    let current = session.find(&target.path()).await?;
    ensure!(
        !current.as_ref().is_some_and(objects::is_terminating),
        "{target} is still being deleted: wait until it is gone (`kijabi why {}`)",
        target.arguments()
    );
    let mut plan = Plan::default();
    let (time, earlier, is_deletion) = if let Some(text) = to {
        let time = extent.moment(text)?;
        plan.summary = format!("{target} as it was at {}", moment::show(time));
        let earlier = session.at(Some(time)).find(&target.path()).await?;
        let absent = || format!("{} did not exist at {}", target.in_full(), moment::show(time));
        (time, earlier.with_context(absent)?, true)
    } else {
        let change = last_change(session, target, &extent).await?;
        let is_deletion = begins_deletion(&change);
        let what = if is_deletion { "deletion" } else { "change" };
        let (by, at) = (change.by(), moment::show(change.time));
        plan.summary = format!("{target} as it was before the {what}{by} at {at}");
        plan.notes.extend(change.gap());
        let time = change.missing_since.unwrap_or_else(|| moment::shifted(change.time, -1));
        (time, change.before.context("the history has no earlier state of it")?, is_deletion)
    };
    plan.notes.extend(extent.warnings(time));
    if let Some(owner) = objects::controller(current.as_ref().unwrap_or(&earlier)) {
        let owner = objects::referred(owner);
        ensure!(current.is_some(), "{target} belonged to {owner}, which makes its own: undo that");
        plan.notes.push(format!("{owner} controls it, and may change it again"));
    }
    // The history has it in the version in which it was stored.
    let versioned = catalog.in_version(target, earlier.text("apiVersion"))?;
    let current = match current {
        Some(_) if versioned.path() != target.path() => session.find(&versioned.path()).await?,
        current => current,
    };
    if current.as_ref().is_none_or(|it| essence(&essence::update(it, &earlier)) != essence(it)) {
        plan.writes.push(Write { target: versioned, current, earlier });
    }
    if target.is("namespaces") && is_deletion {
        contents(session, catalog, &target.name, time, &mut plan).await?;
        lost_secrets(session, &target.name, time, &mut plan).await;
    }
    for write in plan.writes.iter_mut().filter(|write| write.current.is_none()) {
        plan.notes.extend(keep_volume(session, write).await);
    }
    Ok(plan)
}

async fn last_change(
    session: &Session,
    target: &Target,
    extent: &Extent,
) -> anyhow::Result<Change> {
    let is_it = |change: &Change| {
        let was_alive = !change.before.as_ref().is_some_and(objects::is_terminating);
        change.operation == Operation::Erased
            || begins_deletion(change)
            || (was_alive && is_edit(change))
    };
    match Changes::new(session, Filter::of(target)).find(is_it).await? {
        Some(change) if change.operation == Operation::Erased => {
            bail!("the past of {target} was erased at {}", moment::show(change.time))
        }
        Some(change) => Ok(change),
        None => bail!("found no earlier state of {}; {}", target.in_full(), extent.text()),
    }
}

/// Adds the objects that a namespace had at `time` and lacks now.
async fn contents(
    session: &Session,
    catalog: &Catalog,
    namespace: &str,
    time: Timestamp,
    plan: &mut Plan,
) -> anyhow::Result<()> {
    let then = session.at(Some(time));
    let (mut generated, mut existing, mut ended, mut unread) = (0, 0, Vec::new(), Vec::new());
    let mut selecting = Vec::new();
    for resource in catalog.in_namespaces() {
        if LEFT_OUT.contains(&resource.id().as_str()) {
            continue;
        }
        let all = resource.target(namespace, "");
        let items = match then.list(&all.path(), &[]).await {
            Err(error) if matches!(code_of(&error), Some(400 | 403..=405)) => {
                unread.push(resource.id());
                continue;
            }
            items => items?,
        };
        for mut earlier in items.into_iter().filter(|item| !objects::is_terminating(item)) {
            earlier["apiVersion"] = resource.api_version.as_str().into();
            earlier["kind"] = resource.kind.as_str().into();
            let target = resource.target(namespace, meta(&earlier, "name"));
            if target.is("services") && earlier["spec"].size("selector") > 0 {
                selecting.push(target.name.clone());
            }
            if essence::is_generated(&earlier) {
                generated += 1;
            } else if essence::has_ended(&earlier) {
                ended.push(target.to_string());
            } else if session.find(&target.path()).await?.is_some() {
                existing += 1;
            } else {
                plan.writes.push(Write { target, current: None, earlier });
            }
        }
    }
    plan.writes.retain(|it| !(it.target.is("endpoints") && selecting.contains(&it.target.name)));
    plan.writes.sort_by_cached_key(|write| {
        let id = write.target.resource.id();
        let first = FIRST.iter().position(|first| *first == id).unwrap_or(FIRST.len());
        // A new quota refuses everything until its use has been counted.
        (id == "resourcequotas", write.earlier["metadata"].has("ownerReferences"), first)
    });
    let notes = [
        (generated, format!("left to their controllers: {generated} objects, such as pods")),
        (existing, format!("left as they are: {existing} objects that exist now")),
        (ended.len(), format!("left out, so that they do not run again: {}", ended.join(", "))),
        (unread.len(), format!("left out, as their past cannot be read: {}", unread.join(", "))),
    ];
    plan.notes.extend(notes.into_iter().filter(|(count, _)| *count > 0).map(|(_, note)| note));
    Ok(())
}

/// Names the Secrets that have been deleted since, as far as the user may see them.
async fn lost_secrets(session: &Session, namespace: &str, time: Timestamp, plan: &mut Plan) {
    let (namespace, resource) = (namespace.to_owned(), "secrets".to_owned());
    let filter = Filter { namespace, resource, since: Some(time), ..Filter::default() };
    let (mut changes, mut last) =
        (Changes::new(session, filter), std::collections::BTreeMap::new());
    while let Ok(Some(change)) = changes.next().await {
        last.entry(change.name).or_insert(change.operation);
    }
    last.retain(|_, operation| *operation == Operation::Deleted);
    if !last.is_empty() {
        let names: Vec<String> = last.into_keys().collect();
        plan.notes.push(format!("Secrets that you must create again: {}", names.join(", ")));
    }
}

/// A claim asks for its old volume if that is retained. Otherwise it forgets the volume's name.
async fn keep_volume(session: &Session, write: &mut Write) -> Option<String> {
    let name = write.earlier["spec"].text("volumeName").to_owned();
    if !write.target.is("persistentvolumeclaims") || name.is_empty() {
        return None;
    }
    let volume = session.get(&core_path("", "persistentvolumes", &name)).await.unwrap_or_default();
    if volume["spec"].text("persistentVolumeReclaimPolicy") == "Retain" {
        return Some(format!(
            "{} asks for its retained volume, and gets it after: kubectl patch pv {name} \
             -p '{{\"spec\":{{\"claimRef\":{{\"uid\":null}}}}}}'",
            write.target
        ));
    }
    crate::outline::remove(&mut write.earlier, "/spec", &["volumeName"]);
    Some(format!("{} gets a new, empty volume", write.target))
}
