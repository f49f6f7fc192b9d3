//! Finds an action, which is all the writes of one command, and plans the way back from it.

use std::collections::HashMap;

use anyhow::{Context as _, ensure};
use serde_json::Value;

use super::earlier::Earlier;
use super::plan::{ADMISSION, Plan, RBAC, is_left_out};
use super::planner::Planner;
use super::selection;
use crate::cli::Undo;
use crate::essence;
use crate::objects::{is_terminating, meta};
use crate::past::{Change, Changes, Extent, Filter, Operation};
use crate::resources::{CLAIMS, Target, VOLUMES};
use crate::session::Session;
use crate::{limits, moment};

/// The groups of which it is known what a deletion takes with it.
const KNOWN_GROUPS: [&str; 11] = [
    "",
    "apps",
    "batch",
    "autoscaling",
    "policy",
    "networking.k8s.io",
    "discovery.k8s.io",
    "scheduling.k8s.io",
    "apiregistration.k8s.io",
    RBAC,
    ADMISSION,
];

/// The changes of the action that the arguments mean, oldest first.
pub(super) async fn find(
    session: &Session,
    args: &Undo,
    target: Option<&Target>,
) -> anyhow::Result<Vec<Change>> {
    let id = match args.action.clone().filter(|id| !id.is_empty()) {
        Some(id) => {
            ensure!(
                target.is_none() && args.user.is_none(),
                "an action's ID takes no object and no --user"
            );
            id
        }
        None => selection::newest(session, args, target).await?,
    };
    let mut changes = Changes::new(session, Filter { action: id.clone(), ..Filter::default() });
    let mut all = changes.rest().await?;
    ensure!(!changes.has_more(), "action {id} has more than {} changes", limits::CHANGES_READ);
    all.retain(|it| {
        it.action_id == id && it.operation != Operation::Erased && !is_left_out(&it.resource)
    });
    ensure!(!all.is_empty(), "the history has no change of action {id} that you may list");
    Ok(all)
}

impl Planner<'_> {
    pub(super) async fn of_action(
        mut self,
        extent: &Extent,
        changes: &[Change],
    ) -> anyhow::Result<Plan> {
        let start = changes.first().context("the action changed nothing")?;
        let program = if start.client.is_empty() { "" } else { &format!(" with {}", start.client) };
        let (id, by, at) = (&start.action_id, start.by(), moment::show(start.time));
        self.plan.summary = format!("the state before action {id}{by}{program} at {at}");
        self.plan.is_action = true;
        self.plan.notes.extend(extent.warnings(start.time));
        let mut lasts: HashMap<_, _> = changes.iter().map(|it| (it.key(), it)).collect();
        for first in changes {
            let Some(last) = lasts.remove(&first.key()) else { continue };
            match self.catalog.named(&first.resource) {
                Ok(resource) => {
                    self.take_back(resource.target(&first.namespace, &first.name), first, last)
                        .await?;
                }
                Err(error) => {
                    self.plan.unresolved(format!("{} cannot be restored: {error}", first.object()));
                }
            }
        }
        self.warn_of_changes_since(moment::shifted(start.time, -1)).await;
        self.finish().await
    }

    /// Plans for one object, given the action's first and last change of it.
    async fn take_back(
        &mut self,
        target: Target,
        first: &Change,
        last: &Change,
    ) -> anyhow::Result<()> {
        let current = self.session.find(&target.path()).await?;
        let (mut before, mut after) = (first.before.clone(), last.after.clone());
        if target.is("secrets") {
            before = self.secret(&target, first.revision()).await?;
            after = match &current {
                Some(now) if meta(now, "resourceVersion") == last.resource_version => {
                    current.clone()
                }
                _ => self.secret(&target, last.revision() + 1).await?,
            };
        }
        if first.operation == Operation::Created {
            if let Some(current) = current.filter(|it| !is_terminating(it) && !last.is_deletion()) {
                self.remove(target, current, after.as_ref());
            }
            return Ok(());
        }
        let Some(object) = before else {
            let why = if target.is("secrets") {
                self.plan.trash.absence()
            } else {
                "its past cannot be read"
            };
            let note = format!("{target} cannot be restored: {why}");
            match &current {
                None if target.is("secrets") => self.plan.lose_secrets(vec![target], note),
                Some(now) if last.is_deletion() && !is_terminating(now) => self.plan.leave(note),
                _ => self.plan.unresolved(note),
            }
            return Ok(());
        };
        let edited = after.filter(|_| !last.is_deletion());
        let went = edited.as_ref().is_none_or(|it| meta(it, "uid") != meta(&object, "uid"));
        let has_data = target.is(CLAIMS) || target.is("secrets");
        if is_terminating(&object) && (has_data || !essence::is_generated(&object)) {
            self.plan.unresolved(format!(
                "{target} was being deleted before: kijabi undo {}",
                target.arguments()
            ));
        } else if went && !has_data && essence::is_generated(&object) {
            self.plan
                .notes
                .push(format!("left to their controllers: deleted {}", target.resource.plural));
        } else if went && self.has_finished(&target, &object).await? {
            self.plan.leave(format!("left out, so that it does not run again: {target}"));
        } else if !last.is_deletion()
            && current.as_ref().zip(edited.as_ref()).is_none_or(|(now, then)| {
                is_terminating(now) || meta(now, "uid") != meta(then, "uid")
            })
        {
            self.plan.leave(format!("{target} was deleted or replaced since, and stays so"));
        } else if let Some(current) = current.as_ref().filter(|it| is_terminating(it)) {
            self.hanging(&target, current, true).await?;
        } else {
            let earlier = Earlier { time: moment::shifted(first.time, -1), object, edited };
            if last.is_deletion() && current.is_some() && !target.is(CLAIMS) {
                self.missing(target.clone(), earlier.object.clone()).await?;
            } else {
                self.itself(&target, current, &earlier).await?;
            }
            self.belongings(&target, earlier).await?;
        }
        Ok(())
    }

    /// Adds the deletion of what the action `created`, unless data or a later change would go with it.
    fn remove(&mut self, target: Target, current: Value, created: Option<&Value>) {
        let has_data = ["namespaces", "nodes", CLAIMS, VOLUMES].iter().any(|id| target.is(id))
            || !KNOWN_GROUPS.contains(&target.resource.group.as_str())
            || current["spec"]["persistentVolumeClaimRetentionPolicy"]["whenDeleted"] == "Delete"
            || target.is("secrets") && !self.plan.trash.is_on();
        if has_data {
            self.plan.leave(format!("{target} is new, but stays: deleting it could delete data"));
        } else if essence::has_ended(&current) {
            self.plan.leave(format!("{target} has run, which cannot be taken back"));
        } else if created.is_none_or(|it| {
            meta(it, "uid") != meta(&current, "uid") || essence::differs(&current, it)
        }) {
            self.plan.leave(format!("{target} is new, but stays: it was changed since"));
        } else {
            self.plan.removals.push((target, current));
        }
    }
}
