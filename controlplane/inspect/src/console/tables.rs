//! The tables of workloads, pods and nodes, with unhealthy objects first.

use std::collections::HashMap;
use std::sync::Arc;

use futures::future::join_all;
use kijabi_common::size::binary_size;
use kijabi_model::look::Look as _;
use kijabi_model::pod_resources::amount;
use maud::{Html, html};

use super::item::Item;
use super::kinds::word;
use super::layout::{Page, badge, class};
use super::lists::Items;
use super::usage::{Usage, amounts};
use crate::limits;
use crate::objects::Health;
use crate::session::code_of;
use crate::why::Survey;

/// API version, plural and kind.
type Kind = (&'static str, &'static str, &'static str);
const KINDS: [Kind; 6] = [
    ("apps/v1", "deployments", "Deployment"),
    ("apps/v1", "statefulsets", "StatefulSet"),
    ("apps/v1", "daemonsets", "DaemonSet"),
    ("apps/v1", "replicasets", "ReplicaSet"),
    ("batch/v1", "cronjobs", "CronJob"),
    ("batch/v1", "jobs", "Job"),
];

/// A top-level workload and all its pods.
pub(super) struct Workload<'a> {
    pub(super) kind: Kind,
    /// By the rules of `kijabi why`.
    health: Health,
    has_hint: bool,
    pub(super) item: &'a Item,
    pods: Vec<&'a Item>,
}

impl Workload<'_> {
    /// Its health, with a matching status word from its worst pod or from the workload itself.
    pub(super) fn state(&self) -> (Health, &str) {
        if self.has_hint && self.health == Health::Done {
            return (self.health, "Hint");
        }
        let pod =
            self.pods.first().filter(|pod| pod.health < Health::Good && pod.health == self.health);
        let own = match (self.item.health, self.health) {
            (Health::Done, Health::Good | Health::Waiting) => true,
            (own, verdict) => own == verdict && self.kind.2 != "CronJob",
        };
        (self.health, pod.or(own.then_some(&self.item)).map_or(word(self.health), |it| &it.state))
    }
}

/// The pods of the page's namespace, and its workloads of each kind that the user may list.
pub(super) struct Running {
    pub(super) pods: Items,
    pub(super) usage: Usage,
    survey: Arc<Survey>,
    owners: Vec<(Kind, Items)>,
}

impl Running {
    pub(super) async fn fetch(page: &Page<'_>) -> anyhow::Result<Self> {
        let namespace = &page.route.namespace;
        let lists = KINDS.map(|(version, plural, _)| page.list(version, namespace, plural));
        let (pods, lists, usage, survey) = tokio::join!(
            page.list("v1", namespace, "pods"),
            join_all(lists),
            Usage::fetch(page, namespace, "pods"),
            page.survey()
        );
        let mut owners = Vec::new();
        for (kind, list) in KINDS.into_iter().zip(lists) {
            match list {
                Err(error) if code_of(&error) == Some(403) => {}
                list => owners.push((kind, list?)),
            }
        }
        Ok(Self { pods: pods?, usage, survey: survey?, owners })
    }

    pub(super) fn workloads(&self) -> Vec<Workload<'_>> {
        let all =
            self.owners.iter().flat_map(|(kind, items)| items.iter().map(move |it| (*kind, &**it)));
        let parents: HashMap<&str, &str> =
            all.clone().map(|(_, it)| (it.uid(), &*it.owner)).collect();
        let mut pods: HashMap<&str, Vec<&Item>> = HashMap::new();
        for pod in &self.pods {
            let above = parents.get(&*pod.owner).filter(|above| parents.contains_key(**above));
            pods.entry(above.copied().unwrap_or(&pod.owner)).or_default().push(pod);
        }
        let mut found = Vec::new();
        for (kind, item) in all.filter(|(_, item)| !parents.contains_key(&*item.owner)) {
            let mut pods = pods.remove(item.uid()).unwrap_or_default();
            pods.sort_by_key(|pod| pod.health);
            let health = self.survey.verdicts.get(item.uid()).map_or(Health::Done, |it| it.0);
            let mut hinted = self.survey.hints.iter().flat_map(|it| &it.affects);
            let has_hint = hinted.any(|it| {
                (&*it.resource.kind, &*it.namespace, &*it.name)
                    == (kind.2, item.namespace(), item.name())
            });
            found.push(Workload { kind, health, has_hint, item, pods });
        }
        found.sort_by_key(|it| (it.state().0, it.item.namespace(), it.item.name()));
        found
    }
}

pub(super) async fn workloads_view(page: &Page<'_>) -> anyhow::Result<Html> {
    let running = Running::fetch(page).await?;
    let mut rows = running.workloads();
    rows.retain(|it| {
        page.route.matches_search(&[it.item.name(), it.item.namespace(), it.kind.2, it.state().1])
    });
    let (rows, pager) = page.paged(&rows);
    Ok(html! { section { h2 { "Workloads" } (workloads(page, &running.usage, rows)) (pager) } })
}

pub(super) fn workloads(page: &Page<'_>, usage: &Usage, rows: &[Workload<'_>]) -> Html {
    html! {
        table {
            thead { tr {
                th { "Name" } th { "Namespace" } th { "State" } th.number { "Ready" } th { "Pods" }
                th.number { "CPU" } th.number { "Memory" } th.number { "Restarts" } th.number { "Age" }
            } }
            tbody { @for row in rows {
                @let item = row.item;
                @let group = row.kind.0.trim_end_matches("/v1");
                @let resource = format!("{}.{group}", row.kind.1);
                tr {
                    td {
                        a href=(page.route.object(&resource, item.namespace(), item.name())) { (item.name()) }
                        " " span.faint { (row.kind.2) @if row.kind.2 == "CronJob" { ", " (item.state) } }
                    }
                    td { (item.namespace()) }
                    td { (badge(row.state().0, row.state().1)) }
                    td.number { @if item.ready.1 > 0 { (item.ready.0) "/" (item.ready.1) } }
                    td { div.cells {
                        @for pod in row.pods.iter().take(limits::POD_CELLS) {
                            a class=(class(pod.health)) title={ (pod.name()) ": " (pod.state) }
                                href=(page.route.object("pods", pod.namespace(), pod.name())) {}
                        }
                        @if row.pods.len() > limits::POD_CELLS {
                            span.faint { "+" (row.pods.len() - limits::POD_CELLS) }
                        }
                    } }
                    (usage.cells(&row.pods))
                    td.number { (row.pods.iter().map(|pod| pod.restarts).sum::<i64>()) }
                    td.number { (page.age(item.created)) }
                }
            } }
        }
    }
}

pub(super) async fn pods_view(page: &Page<'_>) -> anyhow::Result<Html> {
    let mut rows = page.list("v1", &page.route.namespace, "pods").await?;
    rows.retain(|it| page.route.matches_search(&[it.name(), it.namespace(), &it.node, &it.state]));
    Ok(html! { section { h2 { "Pods" } (pods(page, rows).await) } })
}

pub(super) async fn pods(page: &Page<'_>, mut rows: Items) -> Html {
    let usage = Usage::fetch(page, &page.route.namespace, "pods").await;
    rows.sort_by_key(|pod| pod.health);
    let (rows, pager) = page.paged(&rows);
    html! {
        table {
            thead { tr {
                th { "Name" } th { "Namespace" } th { "State" } th.number { "Ready" }
                th.number { "CPU" } th.number { "Memory" }
                th.number { "Restarts" } th { "Node" } th.number { "Age" }
            } }
            tbody { @for pod in rows { tr {
                td { a href=(page.route.object("pods", pod.namespace(), pod.name())) { (pod.name()) } }
                td { (pod.namespace()) }
                td { (badge(pod.health, &pod.state)) }
                td.number { (pod.ready.0) "/" (pod.ready.1) }
                (usage.cells(&[pod]))
                td.number { (pod.restarts) }
                td { @if !pod.node.is_empty() {
                    a href=(page.route.object("nodes", "", &pod.node)) { (pod.node) }
                } }
                td.number { (page.age(pod.created)) }
            } } }
        }
        (pager)
    }
}

pub(super) async fn nodes_view(page: &Page<'_>) -> anyhow::Result<Html> {
    let mut rows = page.list("v1", "", "nodes").await?;
    rows.retain(|it| page.route.matches_search(&[it.name(), &it.state]));
    rows.sort_by_key(|it| (it.health, !it.machine.as_ref().is_some_and(|it| it.is_master)));
    let (pods, usage, survey) =
        tokio::join!(page.list("v1", "", "pods"), Usage::fetch(page, "", "nodes"), page.survey());
    let (pods, survey) = (pods.ok(), survey.unwrap_or_default());
    let mut counts: HashMap<&str, i64> = HashMap::new();
    for pod in pods.iter().flatten().filter(|pod| pod.health != Health::Done) {
        *counts.entry(&pod.node).or_default() += 1;
    }
    let (rows, pager) = page.paged(&rows);
    Ok(html! { section {
        h2 { "Nodes" }
        table {
            thead { tr {
                th { "Name" } th { "State" } th { "Address" } th { "Pods" } th.number { "CPU" }
                th.number { "Memory" } th { "Version" } th.number { "Age" }
            } }
            tbody { @for node in rows { @if let Some(machine) = &node.machine { tr {
                @let units = |name: &str| amount(&machine.allocatable[name]).map_or(0, |it| it.units());
                @let count = counts.get(node.name()).copied().unwrap_or(0);
                td {
                    a href=(page.route.object("nodes", "", node.name())) { (node.name()) }
                    @if machine.is_master { " " span.faint { "control plane" } }
                }
                td { (badge(survey.verdicts.get(node.uid()).map_or(node.health, |it| it.0), &node.state)) }
                td { (machine.address) }
                td { @if pods.is_some() {
                    meter value=(count) max=(units("pods")) {} " " (count) "/" (units("pods"))
                } }
                @let (cpu, memory) = amounts(&machine.allocatable);
                td.number {
                    @if let Some((used, _)) = usage.get(&[node]) { meter value=(used) max=(cpu) high=(cpu - cpu / 10) {} " " (used) "m of " }
                    (machine.allocatable.text("cpu"))
                }
                td.number {
                    @if let Some((_, used)) = usage.get(&[node]) { meter value=(used) max=(memory) high=(memory - memory / 10) {} " " (binary_size(used)) " of " }
                    (binary_size(memory))
                }
                td { (machine.version) }
                td.number { (page.age(node.created)) }
            } } } }
        }
        (pager)
    } })
}
