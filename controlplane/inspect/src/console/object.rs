//! The page of one object: what it waits for, its pods, trace, log, history and manifest.

use anyhow::{Context as _, ensure};
use jiff::SignedDuration;
use kijabi_model::look::Look as _;
use maud::{Html, html};
use serde_json::Value;

use super::layout::{Page, class, or_error, section};
use super::route::Route;
use super::{causes, changes, tables};
use crate::history_api::Filter;
use crate::objects::{self, meta};
use crate::resources::{Catalog, Target};
use crate::trace::{self, Step};
use crate::{limits, times, why, yaml_lines};

pub(super) async fn view(page: &Page<'_>) -> anyhow::Result<Html> {
    let (route, session) = (&page.route, &page.session);
    let mut parts = route.object.splitn(3, '/').map(str::to_owned);
    let [resource, namespace, name] = std::array::from_fn(|_| parts.next().unwrap_or_default());
    let catalog = page.catalog().await?;
    let target = catalog.target(&namespace, &[resource, name])?;
    let is_pod = target.is("pods");
    // The console has no use for a Secret's content, so it does not ask for it.
    let is_secret = target.is("secrets");
    let object = if is_secret { None } else { session.find(&target.path()).await? };
    let object = object.as_ref();
    let history = changes::list(page, Filter::of(&target), limits::CHANGES_SHOWN);
    let content = match route.tab.as_str() {
        _ if is_secret => section("History", history.await),
        "log" => section("Log", log(page, object).await),
        "manifest" => section("Manifest", object.map(manifest).context("it does not exist")),
        _ => html! {
            (or_error(verdict(page, &catalog, &target, object).await))
            @if is_pod { (section("Trace", timeline(page, &catalog, &target).await)) }
            @if let Some(object) = object.filter(|_| !is_pod) {
                (or_error(pods(page, &target, object).await))
            }
            (section("History", history.await))
        },
    };
    let tabs =
        [("", "Summary", true), ("log", "Log", is_pod), ("manifest", "Manifest", !is_secret)];
    let owner = object.and_then(objects::controller).and_then(|it| catalog.owner(&namespace, it));
    Ok(html! {
        div.title {
            h1 { (target.name) }
            span.faint {
                (target.resource.kind)
                @if !target.namespace.is_empty() { " in " (target.namespace) }
                @if let Some(owner) = owner {
                    ", of " a href=(route.object(&owner.resource.id(), &owner.namespace, &owner.name)) { (owner) }
                }
            }
            nav { @for (tab, title, is_shown) in tabs { @if is_shown {
                @let link = Route { tab: tab.to_owned(), search: String::new(), ..route.clone() }.link();
                a.current[route.tab == tab] href=(link) { (title) }
            } } }
        }
        (content)
    })
}

async fn verdict(
    page: &Page<'_>,
    catalog: &Catalog,
    target: &Target,
    object: Option<&Value>,
) -> anyhow::Result<Html> {
    let diagnosis = Box::pin(why::diagnose(&page.session, catalog, target, object)).await?;
    Ok(html! {
        div class={ "verdict " (class(diagnosis.health())) } {
            strong { (target) " " (diagnosis.summary) }
            @for reason in diagnosis.all_reasons() { (causes::reason(reason)) }
            @if let Some(line) = diagnosis.coverage() { p.faint { (line) } }
        }
    })
}

async fn pods(page: &Page<'_>, target: &Target, object: &Value) -> anyhow::Result<Html> {
    let mut rows;
    if target.is("nodes") {
        rows = page.list("v1", &page.route.namespace, "pods").await?;
        rows.retain(|pod| pod.node == target.name);
    } else if target.is("cronjobs.batch") {
        let mut jobs = page.list("batch/v1", &target.namespace, "jobs").await?;
        jobs.retain(|job| job.owner == meta(object, "uid"));
        rows = page.list("v1", &target.namespace, "pods").await?;
        rows.retain(|pod| jobs.iter().any(|job| job.uid() == pod.owner));
    } else {
        let own = why::read(&page.session, target, |it| it.pods_of(target, object)).await?;
        let own: std::collections::HashSet<&str> = own.iter().map(|pod| meta(pod, "uid")).collect();
        if own.is_empty() {
            return Ok(html! {});
        }
        rows = page.list("v1", &target.namespace, "pods").await?;
        rows.retain(|pod| own.contains(pod.uid()));
    }
    Ok(section("Pods", Ok(tables::pods(page, rows).await)))
}

/// A waterfall chart. The scale is logarithmic, or a day of running would hide the startup.
async fn timeline(page: &Page<'_>, catalog: &Catalog, target: &Target) -> anyhow::Result<Html> {
    let trace =
        trace::trace_pod(&page.session, catalog, target, limits::CHANGES_READ_FOR_PAGE).await?;
    let width = |step: &Step| (step.took_millis as f64 / 50.0).ln_1p();
    let all: f64 = trace.steps.iter().map(width).sum::<f64>().max(1.0);
    let bars = trace.steps.iter().scan(0.0, |end, step| {
        let (from, length) = (*end, width(step) / all * 99.0);
        *end += length;
        Some((step, format!("{from:.2}%"), format!("{:.2}%", length.max(1.0))))
    });
    Ok(html! {
        table.trace { tbody { @for (step, from, length) in bars {
            tr.bad[step.warning] {
                td { a.time href=(page.route.at(Some(step.time)).link()) { (times::show(step.time)) } }
                td.faint { (step.stage_name()) }
                td.text { (step.text) }
                td.number { "+" (times::length(SignedDuration::from_millis(step.took_millis))) }
                td.bar { svg { rect class=(step.stage_name()) x=(from) width=(length) height="100%" rx="3" {} } }
            }
        } } }
        p.pager {
            @if let Some(length) = trace.until_ready() { "Ready after " (length) ". " }
            "A bar is the time since the step before, on a logarithmic scale."
            @for note in &trace.notes { " Note: " (note) "." }
        }
    })
}

async fn log(page: &Page<'_>, pod: Option<&Value>) -> anyhow::Result<Html> {
    ensure!(page.session.at.is_none(), "logs are not kept in the history");
    let pod = pod.context("the pod does not exist")?;
    let names: Vec<&str> = objects::containers(pod).map(|it| it.text("name")).collect();
    let chosen = Some(page.route.log.as_str()).filter(|log| !log.is_empty());
    let chosen = chosen.or(names.first().copied()).unwrap_or_default();
    let (name, previous) = chosen.strip_prefix('-').map_or((chosen, false), |name| (name, true));
    let extent = if page.route.search.is_empty() { limits::LOG_TAIL } else { limits::LOG_SEARCHED };
    let text = page.session.log(pod, name, previous, extent).await;
    let choices = names.iter().flat_map(|name| {
        [
            ((*name).to_owned(), (*name).to_owned()),
            (format!("-{name}"), format!("{name}, previous")),
        ]
    });
    Ok(html! {
        nav { @for (log, title) in choices {
            @let is_current = log == chosen;
            @let link = Route { log, ..page.route.clone() }.link();
            a.current[is_current] href=(link) { (title) }
        } }
        (or_error(text.map(|text| log_lines(&text, &page.route.search))))
    })
}

/// The last lines that contain `search`, ignoring case.
fn log_lines(log: &str, search: &str) -> Html {
    // Only ASCII, so that positions stay the same.
    let wanted = search.to_ascii_lowercase();
    let found: Vec<_> = log
        .lines()
        .filter_map(|line| Some((line, line.to_ascii_lowercase().find(&wanted)?)))
        .collect();
    let shown = &found[found.len().saturating_sub(limits::LOG_TAIL.0)..];
    html! {
        div.log { pre { @for &(line, at) in shown {
            (line[..at]) @if !search.is_empty() { mark { (line[at..at + search.len()]) } } (line[at + search.len()..]) "\n"
        } } }
        @if !search.is_empty() {
            p.pager { (found.len()) " of " (log.lines().count()) " lines match" @if shown.len() < found.len() { "; these are the last" } "." }
        }
    }
}

fn manifest(object: &Value) -> Html {
    let lines = yaml_lines::lines(Some(object));
    html! {
        pre.manifest {
            @for line in lines.iter().take(limits::LINES_SHOWN) { (line.text) "\n" }
            @if lines.len() > limits::LINES_SHOWN { "…" }
        }
    }
}
