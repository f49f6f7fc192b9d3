//! Decides what `undo` would write. Writes nothing.

use std::collections::BTreeMap;

use anyhow::ensure;
use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::earlier::Earlier;
use super::essence::{self, begins_deletion, essence};
use super::volumes::{self, Rescue, Volumes};
use crate::objects::{self, meta};
use crate::past::{Changes, Extent, Filter, Operation};
use crate::resources::{CLAIMS, Catalog, DEFINITIONS, Resource, Target};
use crate::session::{Session, code_of};

/// What the history does not keep, and what is not worth bringing back.
const LEFT_OUT: [&str; 4] =
    ["secrets", "leases.coordination.k8s.io", "events", "events.events.k8s.io"];
/// What pods need or are restricted by comes before them.
const FIRST: [&str; 10] = [
    DEFINITIONS,
    "namespaces",
    "serviceaccounts",
    "roles.rbac.authorization.k8s.io",
    "rolebindings.rbac.authorization.k8s.io",
    "networkpolicies.networking.k8s.io",
    "configmaps",
    "limitranges",
    CLAIMS,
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
    /// These come first, and nothing else is written unless all succeed.
    pub(super) rescues: Vec<Rescue>,
    pub(super) writes: Vec<Write>,
    pub(super) notes: Vec<String>,
    /// Whether a note names a difference that the writes leave.
    pub(super) is_partial: bool,
    /// While the object is still being deleted: what to do once its volumes are safe.
    pub(super) next: Option<String>,
}

impl Plan {
    /// Notes something that may still differ afterwards.
    pub(super) fn leave(&mut self, note: String) {
        self.is_partial = true;
        self.notes.push(note);
    }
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
    let mut plan = Plan::default();
    let to = to.map(|text| extent.moment(text)).transpose()?;
    if let Some(current) = current.as_ref().filter(|it| objects::is_terminating(it)) {
        plan.summary = format!("{target} as it was before its deletion, step 1 of 2");
        let mut volumes = Volumes { session, catalog, plan: &mut plan };
        let next = volumes.during_deletion(target, current).await?;
        return Ok(Plan { next: Some(next), ..plan });
    }
    let earlier = match to {
        Some(time) => Earlier::at(session, target, time, &mut plan).await?,
        None => Earlier::before_last_change(session, target, &extent, &mut plan).await?,
    };
    let (time, is_whole) = (earlier.time, earlier.edited.is_none());
    plan.notes.extend(extent.warnings(time));
    itself(session, catalog, target, current, &earlier, &mut plan).await?;
    if is_whole && target.is("namespaces") {
        contents(session, catalog, &target.name, time, &mut plan).await?;
        lost_secrets(session, &target.name, time, &mut plan).await;
    } else if is_whole && target.is(DEFINITIONS) {
        custom_objects(session, &earlier, &mut plan).await?;
    }
    let mut volumes = Volumes { session, catalog, plan: &mut plan };
    if target.is(CLAIMS) {
        volumes.restore_claim(target.clone(), earlier.object, time).await?;
    } else if is_whole || !target.namespace.is_empty() && earlier.object.has("spec") {
        volumes.restore_claims_of(target, &earlier.object, time).await?;
    }
    plan.writes.sort_by_cached_key(|write| {
        let id = write.target.resource.id();
        let first = FIRST.iter().position(|first| *first == id).unwrap_or(FIRST.len());
        // Owners come first, but not those of claims, which would create empty ones.
        let is_dependent = write.earlier["metadata"].has("ownerReferences")
            && ![CLAIMS, DEFINITIONS, "namespaces"].contains(&id.as_str());
        // A new quota refuses everything until its use has been counted.
        (id == "resourcequotas", is_dependent, first)
    });
    Ok(plan)
}

/// Adds the write of the named object. A missing claim is left to [`Volumes`].
async fn itself(
    session: &Session,
    catalog: &Catalog,
    target: &Target,
    current: Option<Value>,
    earlier: &Earlier,
    plan: &mut Plan,
) -> anyhow::Result<()> {
    if current.is_none() && target.is(CLAIMS) {
        return Ok(());
    }
    if let Some(owner) = objects::controller(current.as_ref().unwrap_or(&earlier.object)) {
        let owner = objects::referred(owner);
        ensure!(current.is_some(), "{target} belonged to {owner}, which makes its own: undo that");
        plan.notes.push(format!("{owner} controls it, and may change it again"));
    }
    // The history has it in the version in which it was stored.
    let versioned = catalog.in_version(target, earlier.object.text("apiVersion"))?;
    let current = match current {
        Some(_) if versioned.path() != target.path() => session.find(&versioned.path()).await?,
        current => current,
    };
    let mut wanted = earlier.object.clone();
    if let Some(current) = &current {
        wanted = earlier.applied_to(session, target, current, plan).await?;
        if let Some(note) = volumes::spare_data(target, current, &mut wanted) {
            plan.leave(note);
        }
    }
    if current.as_ref().is_none_or(|it| essence(&essence::update(it, &wanted)) != essence(it)) {
        plan.writes.push(Write { target: versioned, current, earlier: wanted });
    }
    Ok(())
}

/// Adds the objects that a definition had and lacks now. Without it they cannot be listed as they were.
async fn custom_objects(
    session: &Session,
    definition: &Earlier,
    plan: &mut Plan,
) -> anyhow::Result<()> {
    let mut resource = Resource::defined_by(&definition.object);
    let filter =
        Filter { resource: resource.id(), since: Some(definition.time), ..Filter::default() };
    let (mut changes, mut then) = (Changes::new(session, filter), BTreeMap::new());
    while let Some(change) = changes.next().await? {
        let place = (change.namespace.clone(), change.name.clone());
        if change.time > definition.time && (begins_deletion(&change) || then.contains_key(&place))
        {
            then.insert(place, change.before);
        }
    }
    if changes.has_more() {
        plan.notes.push(
            "there are too many changes to find all its objects: use `undo namespace/NAME --to`"
                .into(),
        );
    }
    let mut generated = 0;
    for ((namespace, name), earlier) in then {
        let Some(earlier) = earlier else { continue };
        earlier.text("apiVersion").clone_into(&mut resource.api_version);
        let target = resource.target(&namespace, &name);
        if essence::is_generated(&earlier) {
            generated += 1;
        } else if session.find(&target.path()).await?.is_none() {
            plan.writes.push(Write { target, current: None, earlier });
        }
    }
    plan.notes
        .extend((generated > 0).then(|| format!("left to their controllers: {generated} objects")));
    Ok(())
}

/// Adds the objects that a namespace had at `time` and lacks now, except for claims.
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
        if resource.id() == CLAIMS || LEFT_OUT.contains(&resource.id().as_str()) {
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
    let (mut changes, mut last) = (Changes::new(session, filter), BTreeMap::new());
    while let Ok(Some(change)) = changes.next().await {
        last.entry(change.name).or_insert(change.operation);
    }
    last.retain(|_, operation| *operation == Operation::Deleted);
    if !last.is_empty() {
        let names: Vec<String> = last.into_keys().collect();
        plan.notes.push(format!("Secrets that you must create again: {}", names.join(", ")));
    }
}
