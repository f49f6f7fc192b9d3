//! A list of any kind, with the columns of the API's own table, as `kubectl get` shows it.

use std::collections::BTreeMap;

use kijabi_model::look::Look as _;
use maud::{Html, html};
use serde_json::Value;

use super::layout::{Page, badge, section};
use super::route::Route;
use crate::limits;
use crate::objects::{Health, meta};
use crate::resources::Resource;
use crate::session::with_query;

const TABLE: &str = "application/json;as=Table;g=meta.k8s.io;v=v1";

pub(super) async fn view(page: &Page<'_>) -> anyhow::Result<Html> {
    let catalog = page.catalog().await?;
    if !page.route.tab.is_empty() {
        let resource = catalog.named(&page.route.tab)?;
        return Ok(section(&resource.kind, table(page, resource).await));
    }
    let mut groups = BTreeMap::<&str, Vec<&Resource>>::new();
    for resource in
        catalog.stored().into_iter().filter(|it| page.route.matches_search(&[&it.id(), &it.kind]))
    {
        groups.entry(&resource.group).or_default().push(resource);
    }
    let link = |it: &Resource| Route { tab: it.id(), ..page.route.view("kinds") }.link();
    Ok(section(
        "All kinds",
        Ok(html! {
            table { tbody { @for (group, resources) in groups { tr {
                td.faint { @if group.is_empty() { "core" } @else { (group) } }
                td { p.affects { @for it in resources { a href=(link(it)) { (it.kind) } } } }
            } } } }
        }),
    ))
}

fn text(cell: &Value) -> String {
    match cell {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

pub(super) fn word(health: Health) -> &'static str {
    match health {
        Health::Bad => "Failing",
        Health::Waiting => "Waiting",
        Health::Good => "Healthy",
        Health::Done => "Not examined",
    }
}

async fn table(page: &Page<'_>, resource: &Resource) -> anyhow::Result<Html> {
    let path = resource.target(&page.route.namespace, "").path();
    let path = with_query(&path, &[("limit", &limits::OBJECTS_LISTED.to_string())]);
    let (table, survey) = tokio::join!(page.session.bytes(&path, TABLE), page.survey());
    let (table, survey): (Value, _) =
        (serde_json::from_slice(&table?)?, survey.unwrap_or_default());
    let columns = table.list("columnDefinitions").iter().enumerate();
    let columns: Vec<_> = columns.filter(|(_, it)| it.int("priority") == 0).collect();
    let verdict = |row: &Value| survey.verdicts.get(meta(&row["object"], "uid"));
    let is_found = |row: &&Value| {
        page.route.matches_search(&[&row["cells"].to_string(), meta(&row["object"], "namespace")])
    };
    let mut rows: Vec<_> = table.list("rows").iter().filter(is_found).collect();
    rows.sort_by_key(|row| verdict(row).map_or(Health::Good, |it| it.0.min(Health::Good)));
    let (rows, pager) = page.paged(&rows);
    Ok(html! {
        table {
            thead { tr {
                @if resource.namespaced { th { "Namespace" } }
                @for (_, column) in &columns { th { (column.text("name")) } }
                th {}
            } }
            tbody { @for row in rows { tr {
                @let [namespace, name] = ["namespace", "name"].map(|it| meta(&row["object"], it));
                @if resource.namespaced { td { (namespace) } }
                @for (index, _) in &columns { td {
                    @let cell = text(&row["cells"][index]);
                    @if *index == 0 { a href=(page.route.object(&resource.id(), namespace, name)) { (cell) } } @else { (cell) }
                } }
                td title=[verdict(row).map(|it| &it.1)] { @if let Some((health, _)) = verdict(row) { (badge(*health, word(*health))) } }
            } } }
        }
        (pager)
        @if !table["metadata"].text("continue").is_empty() {
            p.warning { "Only the first " (limits::OBJECTS_LISTED) " are listed: choose a namespace." }
        }
    })
}
