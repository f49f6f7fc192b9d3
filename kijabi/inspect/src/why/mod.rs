//! `kijabi why`: what an object is waiting for. It needs only the Kubernetes API; where there is a
//! history, it adds the last change. Whatever the user may not read is left out of the answer.

mod claim;
mod nodes;
mod pod;
mod service;
mod workload;

use anyhow::bail;
use kijabi_model::look::Look as _;
use serde::Serialize;
use serde_json::Value;

use crate::cli::Subject;
use crate::objects::{self, condition};
use crate::past::{Change, Changes, Filter, Operation};
use crate::resources::{self, Target};
use crate::session::Session;
use crate::terminal::{self, Screen, Tone};
use crate::undo::essence::{begins_deletion, essence, is_edit};
use crate::{diff, limits, moment};

#[derive(Serialize)]
pub(crate) struct Reason {
    pub(crate) text: String,
    pub(crate) details: Vec<String>,
}

impl Reason {
    fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), details: Vec::new() }
    }

    fn with(text: impl Into<String>, details: impl IntoIterator<Item = String>) -> Self {
        Self { text: text.into(), details: details.into_iter().collect() }
    }

    /// As many details as a reader takes in.
    pub(crate) fn first_details(&self) -> Vec<String> {
        let more = self.details.len().saturating_sub(limits::DETAILS);
        let more = (more > 0).then(|| format!("and {more} more"));
        self.details.iter().take(limits::DETAILS).cloned().chain(more).collect()
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Answer {
    pub(crate) healthy: bool,
    /// Continues the object's name to a sentence.
    pub(crate) summary: String,
    pub(crate) reasons: Vec<Reason>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) last_change: Option<Reason>,
}

impl Answer {
    fn fine(summary: impl Into<String>) -> Self {
        Self { healthy: true, summary: summary.into(), reasons: Vec::new(), last_change: None }
    }

    fn waiting(summary: impl Into<String>, reasons: Vec<Reason>) -> Self {
        Self { healthy: false, reasons, ..Self::fine(summary) }
    }
}

pub(crate) async fn run(args: Subject) -> anyhow::Result<()> {
    let (session, _, target) = resources::open(&args).await?;
    let object = session.find(&target.path()).await?;
    let answer = of(&session, &target, object.as_ref()).await?;
    if args.display.is_json() {
        let mut all = serde_json::to_value(&answer)?;
        all["object"] = target.to_string().into();
        all["namespace"] = target.namespace.into();
        return terminal::print_json(&all);
    }
    let mut screen = Screen::new(&args.display);
    screen.put(Tone::Bold, format!("{target} "));
    screen.line(if answer.healthy { Tone::Green } else { Tone::Red }, &answer.summary);
    for reason in answer.reasons.iter().chain(&answer.last_change) {
        screen.line(Tone::Plain, format!("- {}", reason.text));
        for detail in reason.first_details() {
            screen.line(Tone::Faint, format!("    {detail}"));
        }
    }
    screen.flush()
}

/// The answer for `target`, which is `object` or does not exist.
pub(crate) async fn of(
    session: &Session,
    target: &Target,
    object: Option<&Value>,
) -> anyhow::Result<Answer> {
    let Some(object) = object else { return deleted(session, target).await };
    let mut answer = match target.resource.id().as_str() {
        "pods" => pod::explain(session, object).await,
        "persistentvolumeclaims" => claim::explain(session, object).await,
        _ if objects::is_terminating(object) => terminating(object),
        "services" => service::explain(session, target, object).await,
        "deployments.apps" | "replicasets.apps" | "statefulsets.apps" | "daemonsets.apps"
        | "jobs.batch" => workload::explain(session, target, object).await,
        _ => any(session, object).await,
    };
    if !answer.healthy {
        answer.last_change = last_change(session, target).await;
    }
    Ok(answer)
}

async fn deleted(session: &Session, target: &Target) -> anyhow::Result<Answer> {
    let mut changes = Changes::new(session, Filter::of(target));
    changes.budget = limits::CHANGES_PAGE;
    let Ok(Some(change)) = changes.find(begins_deletion).await else {
        bail!("found no {}", target.in_full());
    };
    let summary = format!("was deleted{} at {}", change.by(), moment::show(change.time));
    let hint = match change.before.as_ref().map(objects::controller) {
        Some(Some(owner)) => format!("it belonged to {}", objects::referred(owner)),
        Some(None) => format!("to bring it back: kijabi undo {}", target.arguments()),
        None => "the history does not have its content".to_owned(),
    };
    Ok(Answer::waiting(summary, vec![Reason::new(hint)]))
}

async fn last_change(session: &Session, target: &Target) -> Option<Reason> {
    let mut changes = Changes::new(session, Filter::of(target));
    changes.budget = limits::CHANGES_PAGE;
    let is_it = |change: &Change| change.operation != Operation::Updated || is_edit(change);
    let change = changes.find(is_it).await.ok()??;
    let fields = diff::fields(&essence(change.before.as_ref()?), &essence(change.after.as_ref()?));
    let (by, at) = (change.by(), moment::show(change.time));
    let text = format!("last changed{by} at {at}; to go back: kijabi undo {}", target.arguments());
    Some(Reason::with(text, change.gap().into_iter().chain(fields)))
}

fn terminating(object: &Value) -> Answer {
    let finalizers = object["metadata"].list("finalizers").iter().filter_map(Value::as_str);
    let mut reasons: Vec<_> =
        finalizers.map(|name| Reason::new(format!("finalizer {name} is still set"))).collect();
    let conditions = object["status"].list("conditions").iter();
    let remaining = conditions
        .filter(|it| it.text("type").starts_with("Namespace") && it.text("status") == "True");
    reasons.extend(remaining.map(|it| Reason::new(it.text("message"))));
    Answer::waiting("is being deleted", reasons)
}

/// The newest warning of each reason, oldest first.
async fn warnings(session: &Session, object: &Value) -> Vec<Reason> {
    let mut events = objects::events(session, object).await;
    let mut seen = std::collections::HashSet::new();
    events.reverse();
    events.retain(|it| it.text("type") == "Warning" && seen.insert(it.text("reason").to_owned()));
    events.iter().rev().map(|event| Reason::new(objects::reason(event))).collect()
}

/// A kind without rules of its own: its conditions and warnings.
async fn any(session: &Session, object: &Value) -> Answer {
    let (status, kinds) = (&object["status"], ["Ready", "Available", "Established"]);
    if let Some(kind) = kinds.iter().find(|kind| condition(status, kind, "True").is_some()) {
        return Answer::fine(format!("is {}", kind.to_lowercase()));
    }
    let unmet = status.list("conditions").iter().filter(|it| kinds.contains(&it.text("type")));
    let text = |it: &Value| {
        Reason::new(format!(
            "{} is {}: {}",
            it.text("type"),
            it.text("status"),
            objects::reason(it)
        ))
    };
    let mut reasons: Vec<_> = unmet.map(text).collect();
    let summary = if reasons.is_empty() { "has warnings" } else { "is not ready" };
    reasons.extend(warnings(session, object).await);
    if reasons.is_empty() {
        return Answer::fine("exists, and has neither a condition of readiness nor warnings");
    }
    Answer::waiting(summary, reasons)
}
