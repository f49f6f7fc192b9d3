//! The page layout (navigation, namespace selector, time slider) and shared widgets.

use std::sync::Arc;

use anyhow::Context as _;
use http::StatusCode;
use jiff::Timestamp;
use maud::{DOCTYPE, Html, html};

use super::lists::Items;
use super::route::Route;
use super::{Console, changes, kinds, object, overview, tables, timeline, trash};
use crate::history_api::Extent;
use crate::objects::Health;
use crate::resources::Catalog;
use crate::session::{Session, api_path, code_of};
use crate::why::Survey;
use crate::{limits, times};

const VIEWS: [(&str, &str); 8] = [
    ("", "Overview"),
    ("timeline", "Timeline"),
    ("workloads", "Workloads"),
    ("pods", "Pods"),
    ("nodes", "Nodes"),
    ("kinds", "All kinds"),
    ("changes", "Changes"),
    ("trash", "Trash"),
];
/// The slider's positions; the age grows with the square of the distance from the last.
const POSITIONS: f64 = 1_000.0;

/// One request for a page.
pub(super) struct Page<'a> {
    console: &'a Console,
    /// Reads the cluster as of the page's time.
    pub(super) session: Session,
    pub(super) route: Route,
    pub(super) extent: anyhow::Result<Extent>,
}

impl Page<'_> {
    pub(super) async fn list(
        &self,
        api_version: &str,
        namespace: &str,
        plural: &str,
    ) -> anyhow::Result<Items> {
        let path = api_path(api_version, namespace, plural, "");
        let (mut items, now) =
            (self.console.lists.get(&self.session, &path).await?, self.session.now());
        for item in
            items.iter_mut().filter(|it| it.crash_loops_until > Some(now)).map(Arc::make_mut)
        {
            (item.state, item.health) = ("Restarting".to_owned(), Health::Bad);
        }
        Ok(items)
    }

    pub(super) async fn catalog(&self) -> anyhow::Result<Catalog> {
        Catalog::discover(&self.console.session).await
    }

    /// The result of `kijabi why` for the page's namespace.
    pub(super) async fn survey(&self) -> anyhow::Result<Arc<Survey>> {
        self.console.surveys.get(self).await
    }

    /// The page's time, by the server's clock if that is known.
    pub(super) fn now(&self) -> Timestamp {
        let servers = self.extent.as_ref().ok().map(|extent| extent.now);
        self.session.at.or(servers).unwrap_or_else(|| self.session.now())
    }

    /// The time from `since` to the page's.
    pub(super) fn age(&self, since: Option<Timestamp>) -> String {
        let now = self.now();
        since.map(|since| times::length(now.duration_since(since))).unwrap_or_default()
    }

    /// This page's share of the rows, and links to the other pages.
    pub(super) fn paged<'r, T>(&self, rows: &'r [T]) -> (&'r [T], Html) {
        let last = rows.len().saturating_sub(1) / limits::ROWS;
        let page = self.route.page.min(last);
        let (from, to) = (page * limits::ROWS, rows.len().min((page + 1) * limits::ROWS));
        let link = |page: usize| Route { page, ..self.route.clone() }.link();
        let pager = html! {
            p.pager {
                @if rows.is_empty() { "Nothing here." } @else {
                    (from + 1) "–" (to) " of " (rows.len())
                }
                @if page > 0 { a href=(link(page - 1)) rel="prev" { "Previous" } }
                @if page < last { a href=(link(page + 1)) rel="next" { "Next" } }
            }
        };
        (&rows[from..to], pager)
    }
}

pub(super) fn class(health: Health) -> &'static str {
    match health {
        Health::Bad => "bad",
        Health::Waiting => "waiting",
        Health::Good => "good",
        Health::Done => "done",
    }
}

pub(super) fn badge(health: Health, text: &str) -> Html {
    html! { span class={ "badge " (class(health)) } { (text) } }
}

/// A line to copy into a terminal.
pub(super) fn command(line: &str) -> Html {
    html! { code.command title="Click to copy" { (line) } }
}

/// The markup, or an error message in its place.
pub(super) fn or_error(result: anyhow::Result<Html>) -> Html {
    result.unwrap_or_else(|error| html! { p.error { (format!("{error:#}")) } })
}

pub(super) fn section(title: &str, content: anyhow::Result<Html>) -> Html {
    html! { section { h2 { (title) } (or_error(content)) } }
}

/// With the status 503 if the cluster does not answer. The script then keeps the last page, and marks
/// it as old.
pub(super) async fn page(console: &Console, route: Route) -> (StatusCode, Html) {
    let extent = tokio::time::timeout(limits::SILENCE_TIMEOUT, Extent::fetch(&console.session));
    let silence = || format!("no answer from {}", console.session.server);
    let extent = extent.await.with_context(silence).flatten();
    if let Err(error) = &extent
        && code_of(error).is_none()
        && !error.is::<serde_json::Error>()
    {
        console.lists.forget_present();
        let content = html! { p.error { (format!("{error:#}")) } };
        let page = Page { console, session: console.session.clone(), route, extent };
        return (StatusCode::SERVICE_UNAVAILABLE, frame(&page, &Items::new(), &content));
    }
    let at = match &extent {
        _ if route.at.is_empty() => Ok(None),
        Ok(extent) => extent.moment(&route.at).map(Some),
        Err(error) => Err(anyhow::anyhow!("{error:#}")),
    };
    let session = console.session.at(at.as_ref().ok().copied().flatten());
    // Links use the absolute time, not "2h ago".
    let route = if at.is_ok() { route.at(session.at) } else { route };
    let page = Page { console, session, route, extent };
    let content = match (at, page.route.view.as_str()) {
        (Err(error), _) => Err(error),
        (_, "workloads") => tables::workloads_view(&page).await,
        (_, "pods") => tables::pods_view(&page).await,
        (_, "nodes") => tables::nodes_view(&page).await,
        (_, "changes") => Ok(changes::view(&page).await),
        (_, "timeline") => timeline::view(&page).await,
        (_, "trash") => Ok(section("Trash", trash::view(&page).await)),
        (_, "kinds") => kinds::view(&page).await,
        (_, "object") => object::view(&page).await,
        _ => Ok(overview::view(&page).await),
    };
    let namespaces = page.list("v1", "", "namespaces").await.unwrap_or_default();
    (StatusCode::OK, frame(&page, &namespaces, &or_error(content)))
}

fn frame(page: &Page<'_>, namespaces: &Items, content: &Html) -> Html {
    let route = &page.route;
    let is_past = !route.at.is_empty();
    let is_listed = namespaces.iter().any(|it| it.name() == route.namespace);
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { "Kijabi" }
                link rel="icon" href="icon.svg";
                link rel="stylesheet" href="console.css";
                script type="module" src="console.js" {}
            }
            body.past[is_past] data-link=(route.link()) {
                header {
                    a.brand href=(route.view("").link()) { img src="icon.svg" alt=""; "Kijabi" }
                    nav {
                        @for (view, title) in VIEWS {
                            a.current[route.view == view] href=(route.view(view).link()) { (title) }
                        }
                    }
                    @if !["", "object"].contains(&route.view.as_str()) || route.tab == "log" {
                        input name="search" type="search" value=(route.search) placeholder=(if route.tab == "log" { "Search the log" } else { "Filter" })
                            aria-label="Filter";
                    }
                    select name="namespace" aria-label="Namespace" {
                        option value="" selected[route.namespace.is_empty()] { "All namespaces" }
                        @if !is_listed && !route.namespace.is_empty() {
                            option value=(route.namespace) selected { (route.namespace) }
                        }
                        @for it in namespaces {
                            option value=(it.name()) selected[it.name() == route.namespace] { (it.name()) }
                        }
                    }
                }
                div.clock { (clock(page)) }
                p.error.offline { "The console does not answer: is it still running?" }
                p.error.old role="alert" { "The cluster does not answer, so this page is old." }
                main { (content) }
                footer { (page.session.server) " · " (page.session.context) " · read-only" }
            }
        }
    }
}

fn clock(page: &Page<'_>) -> Html {
    let extent = match &page.extent {
        Ok(extent) => extent,
        Err(error) => {
            // A cluster without a history is live all the same.
            let is_live = matches!(code_of(error), Some(403 | 404));
            return html! { @if is_live { span.live { "Live" } } span.faint { (error) } };
        }
    };
    let (begins, now) = (extent.begins.as_millisecond(), extent.now.as_millisecond());
    let position = |time: Timestamp| {
        let age = (now - time.as_millisecond()) as f64 / (now - begins).max(1) as f64;
        (POSITIONS * (1.0 - age.clamp(0.0, 1.0).sqrt())).round()
    };
    let at = page.session.at;
    html! {
        @if page.route.at.is_empty() {
            span.live { "Live" }
        } @else {
            a.back href=(page.route.at(None).link()) { "Back to now" }
        }
        span.faint { "from " (times::local(extent.begins).strftime("%b %-d, %H:%M").to_string()) }
        div.slider {
            input name="slider" type="range" min="0" max=(POSITIONS) aria-label="Time"
                value=(at.map_or(POSITIONS, position)) data-begins=(begins) data-now=(now);
            svg viewBox="0 0 1000 1" preserveAspectRatio="none" {
                @for gap in &extent.gaps {
                    @let width = (position(gap.to) - position(gap.from)).max(2.0);
                    rect x=(position(gap.from)) width=(width) height="1" { title { (gap.text()) } }
                }
            }
        }
        input name="at" value=(at.map_or_else(|| page.route.at.clone(), times::show))
            placeholder="2h ago, 14:30, …" aria-label="Time";
        @for warning in extent.warnings(at.unwrap_or(extent.now)) { p.warning { (warning) } }
    }
}
