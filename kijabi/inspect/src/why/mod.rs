//! `kijabi why`: what an object is waiting for. It needs only the Kubernetes API; where there is a
//! history, it adds the last change. Whatever the user may not read is left out of the answer.

mod change;
mod claim;
mod nodes;
mod pod;
mod policy;
mod service;
mod workload;

use anyhow::bail;
use kijabi_model::look::Look as _;
use serde::Serialize;
use serde_json::Value;

use crate::cli::Subject;
use crate::objects::{self, condition};
use crate::past::{Changes, Filter};
use crate::resources::{self, Target};
use crate::session::Session;
use crate::terminal::{self, Screen, Tone};
use crate::undo::essence::begins_deletion;
use crate::{limits, moment};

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

/// Worst first. In JSON it is `healthy`: false, null or true.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(into = "Option<bool>")]
pub(crate) enum Verdict {
    Unhealthy,
    /// Nothing wrong was found, but there is no rule or no right to tell that it works.
    NotExamined,
    Healthy,
}

impl From<Verdict> for Option<bool> {
    fn from(verdict: Verdict) -> Self {
        (verdict != Verdict::NotExamined).then_some(verdict == Verdict::Healthy)
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Answer {
    #[serde(rename = "healthy")]
    pub(crate) verdict: Verdict,
    /// Continues the object's name to a sentence.
    pub(crate) summary: String,
    pub(crate) reasons: Vec<Reason>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) last_change: Option<Reason>,
    /// Whether undoing the last change might help.
    #[serde(skip)]
    suspects_change: bool,
}

impl Answer {
    fn fine(summary: impl Into<String>) -> Self {
        Self {
            verdict: Verdict::Healthy,
            summary: summary.into(),
            reasons: Vec::new(),
            last_change: None,
            suspects_change: true,
        }
    }

    fn waiting(summary: impl Into<String>, reasons: Vec<Reason>) -> Self {
        Self { verdict: Verdict::Unhealthy, reasons, ..Self::fine(summary) }
    }

    fn unknown(why: &str, reasons: Vec<Reason>) -> Self {
        Self {
            verdict: Verdict::NotExamined,
            reasons,
            ..Self::fine(format!("was not examined: {why}"))
        }
    }

    /// Names something on which the object's health depends, and which is not known.
    fn not_examined(&mut self, what: &str) {
        self.verdict = self.verdict.min(Verdict::NotExamined);
        self.reasons.push(Reason::new(format!("not examined: {what}")));
    }

    fn is_healthy(&self) -> bool {
        self.verdict == Verdict::Healthy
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
    let tone = match answer.verdict {
        Verdict::Unhealthy => Tone::Red,
        Verdict::NotExamined => Tone::Yellow,
        Verdict::Healthy => Tone::Green,
    };
    screen.line(tone, &answer.summary);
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
        "nodes" if condition(&object["status"], "Ready", "True").is_some() => ready_node(object),
        _ => any(session, object).await,
    };
    if objects::is_terminating(object) {
        if !target.is("pods") && !target.is("secrets") {
            let text = "if this is a mistake, save the volumes that may go with it before you delete \
                pods or remove finalizers";
            let how =
                format!("set them to Retain; with a history: kijabi undo {}", target.arguments());
            answer.reasons.push(Reason::with(text, [how]));
        }
    } else if answer.verdict == Verdict::Unhealthy && answer.suspects_change {
        let (others, own) = change::last(session, target, object).await;
        answer.reasons.extend(others);
        answer.last_change = own;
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

fn ready_node(node: &Value) -> Answer {
    let kinds = ["MemoryPressure", "DiskPressure", "PIDPressure", "NetworkUnavailable"];
    let troubles = kinds.iter().filter_map(|kind| condition(&node["status"], kind, "True"));
    let mut reasons: Vec<_> = troubles.map(reported).collect();
    if node["spec"].flag("unschedulable") {
        reasons.push(Reason::new("it is cordoned"));
    }
    if reasons.is_empty() {
        Answer::fine("is ready")
    } else {
        Answer::waiting("is ready, but keeps new pods away", reasons)
    }
}

fn reported(condition: &Value) -> Reason {
    let (kind, status) = (condition.text("type"), condition.text("status"));
    Reason::new(
        format!("{kind} is {status}: {}", objects::reason(condition)).trim_end_matches(": "),
    )
}

/// A kind without rules of its own is never called healthy. Warnings may be old, so they decide nothing.
async fn any(session: &Session, object: &Value) -> Answer {
    let kinds = ["Ready", "Available", "Established", "AbleToScale", "ScalingActive"];
    let conditions = object["status"].list("conditions");
    let is_unmet = |it: &&Value| kinds.contains(&it.text("type")) && it.text("status") != "True";
    let unmet: Vec<_> = conditions.iter().filter(is_unmet).map(reported).collect();
    let mut answer = if unmet.is_empty() {
        let all = conditions.iter().take(limits::DETAILS).map(reported);
        Answer::unknown("there is no rule for its kind", all.collect())
    } else {
        Answer::waiting("is not ready", unmet)
    };
    answer.reasons.extend(warnings(session, object).await);
    answer
}
