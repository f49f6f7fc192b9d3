//! The root causes found by `kijabi why`. Its verdicts also colour the other pages.

use std::sync::Arc;

use kijabi_common::clock::{self, Instant};
use maud::{Html, html};
use tokio::sync::Mutex;

use super::layout::{Page, badge, class, command};
use crate::limits;
use crate::objects::Health;
use crate::why::{Finding, Reason, Survey};

/// Caches the last survey, keyed by namespace and time, with its expiry.
#[derive(Default)]
pub(super) struct Surveys(Mutex<Option<(String, Instant, Arc<Survey>)>>);

impl Surveys {
    pub(super) async fn get(&self, page: &Page<'_>) -> anyhow::Result<Arc<Survey>> {
        let (mut last, key) = (self.0.lock().await, page.route.view("").link());
        let began = clock::now();
        if let Some((.., survey)) = last.as_ref().filter(|it| it.0 == key && began < it.1) {
            return Ok(survey.clone());
        }
        let catalog = page.catalog().await?;
        let survey =
            Arc::new(Box::pin(Survey::run(&page.session, &catalog, &page.route.namespace)).await?);
        // Cache it in proportion to its cost, which may also have been that of a hung cluster.
        let age = (2 * began.elapsed()).min(limits::SURVEY_AGE);
        *last = Some((key, clock::now() + age, survey.clone()));
        Ok(survey)
    }
}

pub(super) fn reason(reason: &Reason) -> Html {
    let line = reason.command.as_deref().unwrap_or_default();
    html! {
        p { (reason.text.strip_suffix(line).unwrap_or(&reason.text)) @if !line.is_empty() { (command(line)) } }
        @if !reason.details.is_empty() { pre { (reason.first_details().join("\n")) } }
    }
}

pub(super) async fn list(page: &Page<'_>) -> anyhow::Result<Html> {
    let (survey, route) = (page.survey().await?, &page.route);
    let (diagnosis, (findings, pager)) = (survey.diagnosis(), page.paged(&survey.findings));
    Ok(html! {
        div class={ "verdict causes " (class(diagnosis.health())) } {
            strong {
                @if route.namespace.is_empty() { "The cluster" } @else { "Namespace " (route.namespace) }
                " " (diagnosis.summary)
            }
            @for it in findings { (line(page, it, if it.outage { (Health::Bad, "Outage") } else { (Health::Waiting, "Fault") })) }
            @if survey.findings.len() > findings.len() { (pager) }
            @for it in survey.hints.iter().take(limits::ROWS) { (line(page, it, (Health::Done, "Hint"))) }
            @for note in survey.notes.iter().map(|it| &it.text).chain(&diagnosis.coverage()) { p.faint { (note) } }
        }
    })
}

/// A row that expands to the cause's details.
fn line(page: &Page<'_>, finding: &Finding, (health, word): (Health, &str)) -> Html {
    let Finding { namespace, affects, .. } = finding;
    html! {
        details.row data-key={ (namespace) " " (finding.key) } {
            summary {
                span.state { (badge(health, word)) }
                span.scope title=(namespace) { @if namespace.is_empty() { span.faint { "cluster" } } @else { (namespace) } }
                span.headline { (finding.reason.text) }
                span.faint {
                    @if let Some(other) = affects.iter().rfind(|it| !finding.reason.text.starts_with(&it.to_string())) {
                        "affects " (other) @if affects.len() > 1 { " and " (affects.len() - 1) " more" }
                    }
                }
            }
            div {
                @if let Some(line) = &finding.reason.command { p { (command(line)) } }
                @if !finding.reason.details.is_empty() { pre { (finding.reason.first_details().join("\n")) } }
                p.affects {
                    span.faint { "Affects" }
                    @for it in affects.iter().take(limits::DETAILS) {
                        a href=(page.route.object(&it.resource.id(), &it.namespace, &it.name)) { (it) }
                    }
                    @if affects.len() > limits::DETAILS { "and " (affects.len() - limits::DETAILS) " more" }
                }
                @for it in &finding.past { (reason(it)) }
            }
        }
    }
}
