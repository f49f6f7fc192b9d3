//! The first page: what is wrong, a row of cards, the workloads, and the newest changes.

use anyhow::Context as _;
use kijabi_common::size::binary_size;
use kijabi_model::look::Look as _;
use maud::{Html, html};
use serde_json::Value;

use super::item::Item;
use super::layout::{Page, class, or_error, section};
use super::lists::Items;
use super::tables::{self, Running};
use super::{causes, changes};
use crate::history_api::Filter;
use crate::objects::{self, Health, meta};
use crate::session::code_of;
use crate::times;

const WORKLOADS: usize = 8;
const CHANGES: usize = 5;

/// Its colour, its figure, and a line below.
type Card = anyhow::Result<(Health, String, String)>;

pub(super) async fn view(page: &Page<'_>) -> Html {
    let filter = Filter { namespace: page.route.namespace.clone(), ..Filter::default() };
    let (causes, running, nodes, components, changes) = tokio::join!(
        causes::list(page),
        Running::fetch(page),
        page.list("v1", "", "nodes"),
        components(page),
        changes::list(page, filter, CHANGES),
    );
    let cards = [
        ("Pods", borrowed(&running).map(|running| count(&running.pods, "ready"))),
        ("Nodes", borrowed(&nodes).map(|nodes| count(nodes, "ready"))),
        ("Control plane", borrowed(&nodes).map(|nodes| masters(nodes, &components))),
        ("Store", borrowed(&components).and_then(|components| store(components))),
        ("History", history(page)),
    ];
    let workloads = borrowed(&running).map(|running| {
        let all = running.workloads();
        html! {
            (tables::workloads(page, &running.usage, &all[..all.len().min(WORKLOADS)]))
            @if all.is_empty() { p.pager { "Nothing here." } }
            @if all.len() > WORKLOADS {
                p.pager { a href=(page.route.view("workloads").link()) { "All " (all.len()) " workloads" } }
            }
        }
    });
    html! {
        (or_error(causes))
        div.cards { @for (title, card) in cards {
            @let (health, figure, line) =
                card.unwrap_or_else(|error| (Health::Done, "Unknown".to_owned(), error.to_string()));
            div class={ "card " (class(health)) } { h2 { (title) } strong { (figure) } p { (line) } }
        } }
        (section("Workloads", workloads))
        (section("Newest changes", changes))
    }
}

fn borrowed<T>(result: &anyhow::Result<T>) -> anyhow::Result<&T> {
    result.as_ref().map_err(|error| match code_of(error) {
        Some(403) => anyhow::anyhow!("you lack the right to list this"),
        _ => anyhow::anyhow!("{error}"),
    })
}

async fn components(page: &Page<'_>) -> anyhow::Result<Vec<Value>> {
    anyhow::ensure!(page.session.at.is_none(), "not kept in the history");
    page.session.list("/api/v1/componentstatuses", &[]).await
}

fn count(items: &Items, good: &str) -> (Health, String, String) {
    let of = |health: Health| items.iter().filter(|item| item.health == health).count();
    let others =
        [(Health::Bad, "in trouble"), (Health::Waiting, "waiting"), (Health::Done, "completed")];
    let others = others.into_iter().filter(|(health, _)| of(*health) > 0);
    let mut line: Vec<String> =
        others.map(|(health, word)| format!("{} {word}", of(health))).collect();
    if line.is_empty() && !items.is_empty() {
        line.push(format!("all {good}"));
    }
    let worst = items.iter().map(|item| item.health).min().unwrap_or(Health::Done);
    let figure = format!("{} / {}", of(Health::Good), items.len() - of(Health::Done));
    (worst, figure, line.join(", "))
}

fn is_healthy(component: &Value) -> bool {
    objects::condition(component, "Healthy", "True").is_some()
}

fn masters(nodes: &Items, components: &anyhow::Result<Vec<Value>>) -> (Health, String, String) {
    let is_master = |node: &Item| node.machine.as_ref().is_some_and(|machine| machine.is_master);
    let masters: Vec<&Item> = nodes.iter().map(|node| &**node).filter(|it| is_master(it)).collect();
    let lost = masters.iter().filter(|node| node.health == Health::Bad).map(|node| node.name());
    let mut down: Vec<&str> = lost.collect();
    let figure = format!("{} / {}", masters.len() - down.len(), masters.len());
    down.extend(
        components.iter().flatten().filter(|it| !is_healthy(it)).map(|it| meta(it, "name")),
    );
    let names: Vec<&str> = masters.iter().map(|node| node.name()).collect();
    match (names.is_empty(), down.is_empty()) {
        (_, false) => (Health::Bad, figure, format!("down: {}", objects::abbreviated_list(&down))),
        (true, _) if components.is_ok() => {
            (Health::Good, "Up".to_owned(), "runs on no node".to_owned())
        }
        (true, _) => (Health::Done, "Unknown".to_owned(), "runs on no node".to_owned()),
        (false, _) => (Health::Good, figure, objects::abbreviated_list(&names)),
    }
}

fn store(components: &[Value]) -> Card {
    let store = components.iter().find(|it| meta(it, "name").starts_with("etcd"));
    let store = store.context("the API server does not tell")?;
    Ok(if is_healthy(store) {
        (Health::Good, "Healthy".to_owned(), "passes the API server's check".to_owned())
    } else {
        let why = &store["conditions"][0];
        (Health::Bad, "Down".to_owned(), format!("{} {}", why.text("message"), why.text("error")))
    })
}

fn history(page: &Page<'_>) -> Card {
    let extent = page.extent.as_ref().map_err(|error| anyhow::anyhow!("{error}"))?;
    if let Some(reason) = &extent.stopped {
        return Ok((Health::Bad, "Stopped".to_owned(), reason.clone()));
    }
    let used = binary_size(extent.bytes as i64);
    let budget = binary_size(extent.budget_bytes as i64);
    let gaps = match extent.gaps.len() {
        0 => "no gaps".to_owned(),
        gaps => format!("gaps: {gaps}"),
    };
    let length = times::length(extent.now.duration_since(extent.begins));
    Ok((Health::Good, length, format!("{used} of {budget}, {gaps}")))
}
