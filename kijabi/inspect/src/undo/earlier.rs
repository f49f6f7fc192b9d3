//! Finds the state to go back to. What controllers and autoscalers have set since stays.

use anyhow::{Context as _, bail};
use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::plan::{Plan, is_left_out};
use super::revert::revert;
use super::secrets;
use crate::essence::{begins_deletion, essence, is_users_edit};
use crate::objects::{self, meta};
use crate::past::{Change, Changes, Extent, Filter, Operation};
use crate::resources::Target;
use crate::session::Session;
use crate::{limits, moment};

pub(super) struct Earlier {
    pub(super) time: Timestamp,
    pub(super) object: Value,
    /// If one edit is taken back, the object after it.
    pub(super) edited: Option<Value>,
}

impl Earlier {
    pub(super) async fn at(
        session: &Session,
        target: &Target,
        time: Timestamp,
        plan: &mut Plan,
    ) -> anyhow::Result<Self> {
        plan.summary = format!("{target} as it was at {}", moment::show(time));
        let object = if target.is("secrets") {
            secrets::at(session, &plan.trash, target, time).await?
        } else {
            session.at(Some(time)).find(&target.path()).await?
        };
        let absent = || format!("{} did not exist at {}", target.in_full(), moment::show(time));
        Ok(Self { time, object: object.with_context(absent)?, edited: None })
    }

    /// Before the last deletion, or the last edit by a user.
    pub(super) async fn before_last_change(
        session: &Session,
        target: &Target,
        extent: &Extent,
        plan: &mut Plan,
    ) -> anyhow::Result<Self> {
        let mut change = last_change(session, target, extent).await?;
        let is_deletion = begins_deletion(&change);
        if target.is("secrets") {
            change.before =
                Some(secrets::before(session, &plan.trash, target, change.revision()).await?);
        }
        plan.notes.extend(wider_action(session, &change).await);
        let what = if is_deletion { "deletion" } else { "change" };
        let (by, at) = (change.by(), moment::show(change.time));
        plan.summary = format!("{target} as it was before the {what}{by} at {at}");
        plan.notes.extend(change.gap());
        Ok(Self {
            time: change.missing_since.unwrap_or_else(|| moment::shifted(change.time, -1)),
            object: change.before.context("the history has no earlier state of it")?,
            edited: change.after.filter(|_| !is_deletion),
        })
    }

    /// What `current` is to become.
    pub(super) async fn applied_to(
        &self,
        session: &Session,
        target: &Target,
        current: &Value,
        plan: &mut Plan,
    ) -> anyhow::Result<Value> {
        let (mut wanted, mut kept) = (self.object.clone(), Vec::new());
        let is_comparable = |after: &&Value| {
            after["apiVersion"] == current["apiVersion"]
                && meta(after, "uid") == meta(current, "uid")
        };
        if let Some(after) = self.edited.as_ref().filter(is_comparable) {
            (wanted, kept) = revert(&essence(&self.object), &essence(after), &essence(current));
            let [before, after, now] =
                [&self.object, after, current].map(|it| &it["metadata"]["managedFields"]);
            wanted["metadata"]["managedFields"] = revert(before, after, now).0;
        } else if replicas(&wanted).zip(replicas(current)).is_some_and(|(then, now)| then != now) {
            let filter = Filter { since: Some(self.time), ..Filter::of(target).omitting("status") };
            let scales =
                |it: &Change| it.before.as_ref().map(replicas) != it.after.as_ref().map(replicas);
            if Changes::new(session, filter).find(scales).await?.is_some_and(|it| it.automatic) {
                wanted["spec"]["replicas"] = current["spec"]["replicas"].clone();
                kept.push("spec.replicas".to_owned());
            }
        }
        if !kept.is_empty() && plan.is_action {
            plan.leave(format!("left as it was set since: {} of {target}", kept.join(", ")));
        } else if !kept.is_empty() {
            plan.leave(format!("left as a controller has set it since: {}", kept.join(", ")));
        }
        Ok(wanted)
    }
}

pub(super) fn replicas(object: &Value) -> Option<i64> {
    object["spec"].int_opt("replicas")
}

/// A note if the command that made a change also changed other objects.
async fn wider_action(session: &Session, change: &Change) -> Option<String> {
    let line = change.undo_line()?;
    let filter =
        Filter { action: change.action_id.clone(), without_objects: true, ..Filter::default() };
    let is_other = |it: &Change| !is_left_out(&it.resource) && it.object() != change.object();
    let other = Changes::new(session, filter).find(is_other).await.ok()??;
    Some(format!(
        "the same action also changed others, such as {}; for all of it: {line}",
        other.object()
    ))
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
            || (was_alive && is_users_edit(change))
    };
    let (mut changes, name) =
        (Changes::new(session, Filter::of(target).omitting("status")), target.in_full());
    match changes.find(is_it).await? {
        Some(change) if change.operation == Operation::Erased => {
            bail!("the past of {target} was erased at {}", moment::show(change.time))
        }
        Some(change) => Ok(change),
        None if changes.has_more() => {
            bail!(
                "none of the last {} changes of {name} is a user's: use --to",
                limits::CHANGES_READ
            )
        }
        None if target.is("namespaces") => bail!(
            "found no earlier state of {name} that a user changed; for the last action in it: kijabi undo -n {}",
            target.name
        ),
        None => bail!("found no earlier state of {name} that a user changed; {}", extent.text()),
    }
}
