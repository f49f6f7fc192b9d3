//! The Actions page: one row per user command, newest first, with the command that undoes it.

use maud::{Html, html};

use super::changes::{colour, entry, with_objects};
use super::layout::{Page, badge, command};
use crate::history_api::{Change, Changes, Filter};
use crate::{limits, times};

/// How many changes of an action are listed, and how many of those show a diff.
const LISTED_MAX: usize = 20;
const DIFFERENCES_MAX: usize = 3;

pub(super) async fn list(page: &Page<'_>, filter: Filter) -> anyhow::Result<Html> {
    let extent = page.extent.as_ref().map_err(|error| anyhow::anyhow!("{error:#}"))?;
    let brief =
        Filter { without_objects: true, ..filter.clone().omitting("status,events,programs") };
    let (mut changes, mut actions) =
        (Changes::new(&page.session, brief), Vec::<Vec<Change>>::new());
    changes.budget = limits::CHANGES_READ_FOR_PAGE;
    let (mut reached, mut is_full) = (extent.begins, false);
    while !is_full && let Some(change) = changes.next().await? {
        reached = change.time;
        if !page.route.matches_search(&[
            &change.object(),
            &change.namespace,
            &change.user,
            change.action(),
        ]) {
            continue;
        }
        match actions
            .iter()
            .position(|it| !change.action_id.is_empty() && it[0].action_id == change.action_id)
        {
            Some(at) => actions[at].push(change),
            None if actions.len() < limits::CHANGES_SHOWN => actions.push(vec![change]),
            None => is_full = true,
        }
    }
    for action in &mut actions {
        // Deletions first, and Helm's records last.
        action.sort_by_key(|it| (it.name.starts_with("sh.helm."), colour(it), it.time));
        for change in action.iter_mut().take(DIFFERENCES_MAX) {
            *change = with_objects(page, &filter, change.clone()).await?;
        }
    }
    let older = (is_full || changes.has_more()).then_some(reached);
    Ok(html! {
        @for gap in extent.gaps_in(older.unwrap_or(extent.begins), page.now()) { p.warning { (gap.text()) } }
        @for action in &actions { (line(page, action)) }
        @if actions.is_empty() { p.pager { "No recent actions that you may see." } }
        @if older.is_some() { p.pager { a href=(page.route.at(older).link()) { "Older" } } }
    })
}

fn line(page: &Page<'_>, action: &[Change]) -> Html {
    let first = &action[0];
    let end = action.iter().map(|it| it.time).max().unwrap_or(first.time);
    let others = action.iter().map(Change::key).collect::<std::collections::HashSet<_>>().len() - 1;
    html! {
        details.row.action data-key=(first.resource_version) {
            summary {
                span.time { (times::local(end).strftime("%b %-d %H:%M:%S").to_string()) }
                span.state { (badge(colour(first), if first.is_deletion() { "deleted" } else { first.action() })) }
                span.scope { (first.namespace) }
                span.headline { (first.object()) @if others > 0 { span.faint { " and " (others) " more" } } }
                b { (first.author()) }
                @if let Some(line) = first.undo_command() { (command(&line)) }
            }
            @for change in action.iter().take(LISTED_MAX) { (entry(page, change, false)) }
            @if action.len() > LISTED_MAX { p.pager { "and " (action.len() - LISTED_MAX) " more changes" } }
        }
    }
}
