//! The Trash page, newest first. Secret data is never requested.

use std::collections::HashSet;

use jiff::SignedDuration;
use kijabi_common::size::binary_size;
use maud::{Html, html};

use super::layout::{Page, badge, command};
use crate::objects::Health;
use crate::resources::VOLUMES;
use crate::trash::{Contents, Item, turn_on};
use crate::{suggested, terminal, times};

fn object(item: &Item) -> String {
    if item.resource == VOLUMES {
        format!("pvc/{}", item.claim)
    } else {
        format!("secret/{}", item.name)
    }
}

pub(super) async fn view(page: &Page<'_>) -> anyhow::Result<Html> {
    anyhow::ensure!(page.session.at.is_none(), "the trash exists only in the present");
    let mut contents =
        Contents::fetch(&page.session, &[("namespace", &page.route.namespace)]).await?;
    contents.items.retain(|it| page.route.matches_search(&[&object(it), &it.namespace, &it.node]));
    contents.items.sort_by_key(|it| std::cmp::Reverse(it.time));
    let (namespaces, mut seen) = (page.list("v1", "", "namespaces").await, HashSet::new());
    let rows: Vec<_> =
        contents.items.iter().map(|it| (it, seen.insert((&it.namespace, object(it))))).collect();
    let (rows, pager) = page.paged(&rows);
    let way_back = |item: &Item, is_newest: bool| {
        let arguments = format!("{} -n {}", terminal::quoted(&object(item)), item.namespace);
        match &namespaces {
            Ok(all) if all.iter().all(|it| it.name() != item.namespace) => {
                Some(suggested::undo(format!("namespace/{}", item.namespace)))
            }
            _ if is_newest => Some(suggested::undo(arguments)),
            _ => (item.resource != VOLUMES).then(|| {
                suggested::undo(format!("{arguments} --to {:.3}", times::shifted(item.time, -1)))
            }),
        }
    };
    Ok(html! {
        table {
            thead { tr { th { "Object" } th { "Namespace" } th { "State" } th.number { "Size" } th.number { "Since" } th.number { "Expires in" } th { "To restore it" } } }
            tbody { @for (item, is_newest) in rows { tr {
                td { (object(item)) @if !item.node.is_empty() { " " span.faint { "on " (item.node) } } }
                td { (item.namespace) }
                td { @if item.overwritten { (badge(Health::Waiting, "overwritten")) } @else { (badge(Health::Bad, "deleted")) } }
                td.number { (binary_size(item.bytes)) }
                td.number { (page.age(Some(item.time))) }
                td.number { (times::length(item.expires.duration_since(page.now()))) }
                td { @if let Some(line) = way_back(item, *is_newest) { (command(&line)) } }
            } } }
        }
        (pager)
        p.pager {
            @if contents.is_on() {
                "Secrets and local volumes are kept for " (times::length(SignedDuration::from_secs(contents.retention_seconds)))
                ". Other objects come back from the history: see Changes."
            } @else { "The trash is off, or this cluster has none. To turn it on: " (command(&turn_on())) }
        }
    })
}
