//! Selects the action to undo from the arguments, and checks for conflicting newer actions.
//!
//! An undo is never selected, so running it again finds the same action.

use std::collections::{BTreeSet, HashSet};

use anyhow::{Context as _, bail, ensure};
use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::planning::Subject;
use super::planning::plan::{is_left_out, unique};
use super::report::Report;
use crate::cli::Undo;
use crate::desired::{begins_deletion, desired_state, is_generated};
use crate::history_api::{Change, Changes, Filter, Operation};
use crate::objects::is_terminating;
use crate::resources::Target;
use crate::session::{Session, code_of};
use crate::{limits, suggested, times, yaml_lines};

/// How much a change matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Impact {
    /// Status, finalizers, owners, or the end of a deletion.
    None,
    Annotations,
    Creation,
    Edit,
    Deletion,
}

pub(super) fn impact(change: &Change) -> Impact {
    let bare = |object: &Value| {
        let mut object = desired_state(object);
        yaml_lines::remove(&mut object, "/metadata", &["annotations"]);
        object
    };
    match (change.operation, change.before.as_ref().zip(change.after.as_ref())) {
        _ if is_left_out(&change.resource) || change.is_undo() => Impact::None,
        _ if begins_deletion(change) => Impact::Deletion,
        (Operation::Created, _) => Impact::Creation,
        (Operation::Deleted | Operation::Erased, _) => Impact::None,
        (_, Some((before, after))) if desired_state(before) == desired_state(after) => Impact::None,
        (_, Some((before, after))) if bare(before) == bare(after) => Impact::Annotations,
        _ => Impact::Edit,
    }
}

/// Whether an automated change is a candidate for undo, rather than an operator reconciling its
/// objects.
pub(super) fn may_be_accident(change: &Change) -> bool {
    change.is_programs()
        && impact(change) >= Impact::Edit
        && change.before.as_ref().is_none_or(|it| !it["metadata"].has("ownerReferences"))
}

/// Whether there is nothing to undo: it completed a deletion, or a controller replaces what it deleted.
fn is_futile(change: &Change) -> bool {
    let replaced = ["pods", "replicasets.apps", "endpoints", "endpointslices.discovery.k8s.io"];
    change.before.as_ref().is_some_and(|it| match impact(change) {
        Impact::None if is_terminating(it) => true,
        Impact::None | Impact::Deletion => {
            is_generated(it) && replaced.contains(&&*change.resource)
        }
        _ => false,
    })
}

fn position(change: &Change) -> (Timestamp, i64) {
    (change.time, change.revision())
}

fn describe(change: &Change) -> String {
    format!(
        "{} {}{} at {}",
        change.object(),
        change.action(),
        change.by(),
        times::show(change.time)
    )
}

/// A namespace's contents, and the Namespace itself.
fn within(name: &str) -> Vec<Filter> {
    let own = Filter { resource: "namespaces".into(), name: name.into(), ..Filter::default() };
    vec![Filter::within(name), own]
}

/// The newest matching change in any scope, and whether the search was exhaustive.
async fn search(
    session: &Session,
    scopes: impl Iterator<Item = Filter>,
    mut holds: impl FnMut(&Change) -> bool,
) -> anyhow::Result<(Option<Change>, bool)> {
    let (mut found, mut is_complete) = (Vec::new(), true);
    for (index, scope) in scopes.enumerate() {
        let mut changes = Changes::new(session, scope);
        match changes.find(&mut holds).await {
            Err(error) if index > 0 && code_of(&error) == Some(403) => {}
            Ok(None) => is_complete &= !changes.has_more(),
            change => found.extend(change?),
        }
    }
    Ok((found.into_iter().max_by_key(position), is_complete))
}

/// The changes of the action that the arguments mean.
pub(super) async fn action(
    session: &Session,
    args: &Undo,
    target: Option<&Target>,
) -> anyhow::Result<Vec<Change>> {
    let Some(id) = args.action.clone().filter(|id| !id.is_empty()) else {
        return newest(session, args, target).await;
    };
    ensure!(
        target.is_none() && args.user.is_none(),
        "an action's ID takes no object and no --user"
    );
    changes(session, &id).await
}

/// An action's changes, oldest first, after waiting a bounded time for it to become idle.
async fn changes(session: &Session, id: &str) -> anyhow::Result<Vec<Change>> {
    let (mut polls, quiet) = limits::ACTION_POLLS;
    loop {
        let now = super::gather::extent(session).await?.now;
        let mut changes = Changes::new(session, Filter { action: id.into(), ..Filter::default() });
        let mut all = changes.rest().await?;
        ensure!(!changes.has_more(), "action {id} has more than {} changes", limits::CHANGES_READ);
        all.retain(|it| {
            it.action_id == id && it.operation != Operation::Erased && !is_left_out(&it.resource)
        });
        ensure!(!all.is_empty(), "the history has no change of action {id} that you may list");
        let age = last_write(&all)
            .map_or(quiet, |it| now.duration_since(it.0).try_into().unwrap_or_default());
        if age >= quiet || polls == 0 {
            return Ok(all);
        }
        polls -= 1;
        tokio::time::sleep(quiet.saturating_sub(age)).await;
    }
}

/// Adds what a user's action has written since. An automated action is not extended: it may be
/// reacting to this undo.
pub(super) async fn has_continued(
    session: &Session,
    subject: &mut Subject,
) -> anyhow::Result<bool> {
    if let Subject::Action { changes: known, .. } = subject
        && !known.iter().any(Change::is_programs)
        && let all = changes(session, &known[0].action_id).await?
        && last_write(&all) > last_write(known)
    {
        crate::terminal::remark("The action has gone on; planning again.");
        *known = all;
        return Ok(true);
    }
    Ok(false)
}

/// When an action last wrote anything that can be undone.
fn last_write(changes: &[Change]) -> Option<(Timestamp, i64)> {
    changes.iter().rfind(|it| impact(it) > Impact::Annotations).map(position)
}

/// The latest action. An automated one is selected only if its user or an object is named.
async fn newest(
    session: &Session,
    args: &Undo,
    target: Option<&Target>,
) -> anyhow::Result<Vec<Change>> {
    let user = args.user.clone().unwrap_or_default();
    let scopes = match (target, &args.connection.namespace) {
        (Some(target), _) => vec![Filter::of(target)],
        (None, Some(name)) => within(name),
        (None, None) => vec![Filter { is_mine: user.is_empty(), ..Filter::default() }],
    };
    let scopes = scopes.into_iter().map(|it| Filter { user: user.clone(), ..it });
    let mut skipped = Vec::new();
    let mut matters = |it: &Change| {
        let is_skipped = target.is_none() && is_futile(it);
        skipped.extend(is_skipped.then(|| (it.time, it.action_id.clone())));
        !is_skipped && it.operation != Operation::Erased
    };
    let manual = scopes.clone().map(|it| it.omitting("status,events,programs"));
    let (mut last, _) = search(session, manual, &mut matters).await?;
    let is_named = target.is_some() || !user.is_empty();
    if is_named || last.is_none() {
        let after = last.as_ref().map(position);
        let omit = if target.is_some() { "status" } else { "status,events,automatic" };
        let scopes = scopes.map(|it| Filter { since: after.map(|it| it.0), ..it.omitting(omit) });
        let counts = |it: &Change| {
            Some(position(it)) > after
                && (it.is_programs() && impact(it) >= Impact::Creation
                    || target.is_some() && impact(it) == Impact::Deletion)
                && matters(it)
        };
        if let (Some(newer), _) = search(session, scopes, counts).await? {
            let (what, id) = (describe(&newer), &newer.action_id);
            if let Some(target) = target.filter(|_| !newer.is_programs()) {
                bail!(
                    "the last change is the cluster's own ({what}): undo what caused it, or run: {}",
                    suggested::undo(target.arguments())
                );
            }
            ensure!(
                is_named,
                "found no action of a person to undo. For the last one of a program ({what}): {}",
                suggested::undo_action(id)
            );
            last = Some(newer);
        }
    }
    let change = last.with_context(|| {
        format!("found no action to undo; `{}` shows their IDs", suggested::kijabi("history"))
    })?;
    ensure!(
        !change.action_id.is_empty(),
        "the last change was recorded without its action: name an object"
    );
    let (id, all) = (&change.action_id, changes(session, &change.action_id).await?);
    // Without confirmation, a pod's deletion must not lead to undoing its installation or last
    // week's edit.
    let creates = all.iter().any(|it| it.operation == Operation::Created);
    let latest = times::shifted(change.time, if creates { 0 } else { limits::INCIDENT_MILLIS });
    ensure!(
        !args.yes || args.dry_run || skipped.iter().all(|it| it.0 <= latest || it.1 == *id),
        "the last action left nothing to take back. For the one before ({}): {}",
        describe(&change),
        suggested::undo_action(id)
    );
    Ok(all)
}

/// The actions that came after `action` in its namespaces, each beginning with its ID. Fails if one
/// of them may be the one that the user means.
pub(super) async fn newer_actions(
    session: &Session,
    args: &Undo,
    action: &[Change],
    report: &mut Report,
) -> anyhow::Result<Vec<String>> {
    let Some(first) = action.first() else { return Ok(Vec::new()) };
    let place =
        |it: &Change| if it.resource == "namespaces" { &it.name } else { &it.namespace }.clone();
    let places: BTreeSet<_> = action.iter().map(place).collect();
    let objects: HashSet<_> = action.iter().map(Change::key).collect();
    let scopes = if places.contains("") || places.len() > limits::NAMESPACES_READ_SINGLY {
        vec![Filter::default()]
    } else {
        places.iter().flat_map(|name| within(name)).collect()
    };
    let scopes = scopes
        .into_iter()
        .map(|it| Filter { since: Some(first.time), ..it.omitting("status,events,automatic") });
    let is_implied = args.words.is_empty()
        && args.user.is_none()
        && args.action.as_ref().is_none_or(String::is_empty);
    let (id, mut seen, mut newer) = (&first.action_id, HashSet::new(), Vec::new());
    let stops = |it: &Change| {
        let is_newer = position(it) > position(first) && !["", id].contains(&it.action_id.as_str());
        if !is_newer || !places.contains(&place(it)) || impact(it) == Impact::None {
            return false;
        }
        let is_routine = it.is_programs() && !may_be_accident(it);
        if seen.insert((it.action_id.clone(), is_routine)) {
            let text = format!("{} ({} {}{})", it.action_id, it.object(), it.action(), it.by());
            newer.push((is_routine, it.action_id.clone(), text));
        }
        let is_related = objects.contains(&it.key())
            || it.resource == "namespaces" && it.is_deletion()
            || args.connection.namespace == Some(place(it));
        is_implied && is_related && may_be_accident(it)
    };
    let (obstacle, is_complete) = search(session, scopes, stops).await?;
    let older = format!(
        "For the last one of a person ({}): {}",
        describe(first),
        suggested::undo_action(id)
    );
    if let Some(it) = obstacle {
        let (what, id) = (describe(&it), &it.action_id);
        report
            .remark(&format!("For the program's action ({what}): {}", suggested::undo_action(id)));
        report.remark(&older);
        bail!("nothing was written, because a program's action is newer: choose one");
    }
    ensure!(is_complete || !is_implied, "there are too many newer changes to check. {older}");
    // Only the first few are shown.
    newer.sort_by_key(|it| it.0);
    unique(&mut newer, |it| it.1.clone());
    let mut newer: Vec<_> = newer.into_iter().map(|it| it.2).collect();
    newer.extend((!is_complete).then(|| "others that were not read".to_owned()));
    Ok(newer)
}
