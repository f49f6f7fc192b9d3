//! Finds why a pod was created: a change to one of its owners, or the end of the pod it replaces.

use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::steps::{Stage, Step};
use crate::history_api::{Change, Changes, Filter, Operation};
use crate::objects::{self, meta};
use crate::resources::Catalog;
use crate::session::Session;
use crate::{diff, limits, times};

/// A pod that ended longer ago than this is not what a new one replaces.
const REPLACEMENT_MILLIS: i64 = 600_000;

/// Steps before the pod's creation. What the user may not read is left out.
pub(super) async fn steps(
    session: &Session,
    catalog: &Catalog,
    pod: &Value,
    created: Timestamp,
) -> Vec<Step> {
    let mut chain: Vec<Change> = Vec::new();
    let mut reference = objects::controller(pod).cloned();
    while chain.len() < limits::OWNERS
        && let Some(owner) = reference.and_then(|it| catalog.owner(meta(pod, "namespace"), &it))
    {
        let until = Some(chain.last().map_or(created, |change| change.time));
        let mut changes = Changes::new(session, Filter { until, ..Filter::of(&owner) });
        changes.budget = limits::CHANGES_READ_FOR_PAGE;
        let Ok(Some(change)) = changes.find(changes_spec).await else { break };
        reference = change.after.as_ref().and_then(objects::controller).cloned();
        chain.push(change);
    }
    let Some(nearest) = chain.first() else { return Vec::new() };
    if let Some(ended) = predecessor(session, pod, nearest.time, created).await {
        let text = format!("{}: {}{}", ended.object(), ended.action(), ended.by());
        return vec![Step::new(ended.time, Stage::Request, text)];
    }
    chain.iter().rev().map(step).collect()
}

fn changes_spec(change: &Change) -> bool {
    let Some(after) = &change.after else { return false };
    change.before.as_ref().is_none_or(|before| before["spec"] != after["spec"])
}

fn step(change: &Change) -> Step {
    let is_owned = change.after.as_ref().and_then(objects::controller).is_some();
    let (stage, by) =
        if is_owned { (Stage::Controller, String::new()) } else { (Stage::Request, change.by()) };
    let mut text = format!("{} {}{by}", change.object(), change.action());
    if let (Some(before), Some(after)) = (&change.before, &change.after) {
        let mut fields = diff::fields(before, after);
        fields.retain(|field| field.starts_with("spec."));
        text = format!("{text}: {}", objects::abbreviated_list(&fields));
    }
    Step::new(change.time, stage, text)
}

/// The deletion of a pod of the same owner, after that owner last changed.
async fn predecessor(
    session: &Session,
    pod: &Value,
    since: Timestamp,
    created: Timestamp,
) -> Option<Change> {
    let filter = Filter {
        namespace: meta(pod, "namespace").to_owned(),
        resource: "pods".to_owned(),
        since: Some(since.max(times::shifted(created, -REPLACEMENT_MILLIS))),
        until: Some(created),
        ..Filter::default()
    };
    let owner = objects::controller(pod)?.text("uid");
    let is_it = |change: &Change| {
        let before = change.before.as_ref().filter(|before| !objects::is_terminating(before));
        change.is_deletion()
            && change.operation != Operation::Erased
            && before.and_then(objects::controller).is_some_and(|it| it.text("uid") == owner)
    };
    let mut changes = Changes::new(session, filter);
    changes.budget = limits::CHANGES_READ_FOR_PAGE;
    changes.find(is_it).await.ok()?
}
