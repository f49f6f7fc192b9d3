//! Verifies, within a time limit, that the objects restored by an undo work.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::planning::expectations::{StaleReader, is_ready, readiness};
use super::planning::plan::{Write, is_custom};
use super::report::Report;
use super::writer::Writer;
use crate::resources::Target;
use crate::session::{Session, code_of};
use crate::{desired, limits, objects, suggested, why};

/// Why a restored workload is not ready.
#[derive(Clone)]
struct Fault {
    summary: String,
    /// The commands that `why` suggests.
    advice: Vec<String>,
    /// Whether waiting cannot help.
    is_permanent: bool,
}

impl Fault {
    fn new(summary: impl Into<String>) -> Self {
        Self { summary: summary.into(), advice: Vec::new(), is_permanent: false }
    }
}

/// One line, with a suggested next step, for each object that does not work within `limit`.
pub(super) async fn faults(
    writer: &Writer<'_>,
    limit: Duration,
    report: &mut Report,
) -> Vec<String> {
    let Writer { session, plan, .. } = *writer;
    if limit.is_zero() {
        return Vec::new();
    }
    let mut faults = unready(writer, limit, report).await;
    let reversals = stream::iter(&plan.writes).map(|it| reversal(session, it));
    let readers = stream::iter(&plan.stale_readers).map(|it| staleness(session, it));
    let lines =
        reversals.buffered(limits::CONCURRENCY).chain(readers.buffered(limits::CONCURRENCY));
    match tokio::time::timeout(limits::REQUEST_TIMEOUT, lines.collect::<Vec<_>>()).await {
        Ok(lines) => faults.extend(lines.into_iter().flatten()),
        Err(_) => {
            faults.push(format!("the result could not be read in time: {}", plan.resume_command));
        }
    }
    faults
}

/// Reports if another client, such as a GitOps controller, has reapplied the undone change.
async fn reversal(session: &Session, write: &Write) -> Option<String> {
    let Write { target, current, earlier } = write;
    let is_task = target.is("jobs.batch") || target.is("pods");
    if current.is_none() && (is_task || desired::is_generated(earlier)) {
        return None;
    }
    let what = match session.find(&target.path()).await {
        Err(error) => return Some(format!("{target} cannot be read: {error}")),
        Ok(Some(now)) if !objects::is_terminating(&now) => {
            let is_back =
                |bad: &Value| desired::differs(bad, earlier) && !desired::differs(&now, bad);
            current.as_ref().is_some_and(is_back).then_some("changed back")?
        }
        Ok(_) => "deleted again",
    };
    Some(format!(
        "{target} was {what}. Stop what does that, and undo again; to find it: {}",
        suggested::kijabi(format!("history {}", target.arguments()))
    ))
}

async fn staleness(session: &Session, reader: &StaleReader) -> Option<String> {
    let StaleReader { target, source, .. } = reader;
    let pod = session.find(&target.path()).await.unwrap_or_else(|_| Some(reader.pod.clone()))?;
    let step = match objects::controller(&pod) {
        Some(_) => format!("to restart it: {}", suggested::delete(target.arguments())),
        None => "create it again".to_owned(),
    };
    let what = if source.is("serviceaccounts") { "an invalid token" } else { "the undone values" };
    reader.runs_in(&pod).then(|| format!("{target} still runs with {what} of {source}; {step}"))
}

/// The fault that a custom resource reports in its status.
fn reported_fault(object: &Value) -> Option<String> {
    let is_current = |it: &&Value| {
        let seen =
            it.int_opt("observedGeneration").or(object["status"].int_opt("observedGeneration"));
        seen.is_none_or(|seen| seen >= object["metadata"].int("generation"))
    };
    match readiness(object).filter(is_current) {
        Some(it) if it["status"] == "True" => None,
        Some(it) => Some(format!("is not ready ({})", objects::reason(it))),
        None => Some("has not been reported ready by its operator".to_owned()),
    }
}

/// What is wrong with a workload, if anything.
async fn examine(writer: &Writer<'_>, target: &Target) -> Option<Fault> {
    let fault = match writer.session.get(&target.path()).await {
        Err(error) if code_of(&error) == Some(404) => "does not exist".to_owned(),
        Err(error) => format!("cannot be read: {error}"),
        Ok(object) if is_custom(target) => reported_fault(&object)?,
        Ok(object) if object["spec"]["replicas"] == 0 => {
            return Some(Fault { is_permanent: true, ..Fault::new("is scaled to 0") });
        }
        Ok(object) => {
            let answer = why::examine(writer.session, writer.catalog, target, &object).await;
            let is_well =
                !answer.is_unhealthy() || answer.is_intended() && is_ready(target, &object);
            let advice = answer.reasons.into_iter().filter_map(|it| it.command.and(Some(it.text)));
            return (!is_well)
                .then(|| Fault { advice: advice.collect(), ..Fault::new(answer.summary) });
        }
    };
    Some(Fault::new(fault))
}

async fn unready(writer: &Writer<'_>, limit: Duration, report: &mut Report) -> Vec<String> {
    let all = &writer.plan.workloads;
    let names = objects::abbreviated_list(&all.iter().map(Target::to_string).collect::<Vec<_>>());
    let mut faults = vec![Some(Fault::new("was not examined in time")); all.len()];
    let (mut pace, mut lines) = (Duration::ZERO, Vec::new());
    let polling = async {
        while faults.iter().flatten().any(|it| !it.is_permanent) {
            report.remark(&format!("Waiting up to {limit:?} for {names} to be ready."));
            tokio::time::sleep(std::mem::replace(&mut pace, limits::OUTCOME_PAUSE)).await;
            for (target, fault) in all.iter().zip(&mut faults).filter(|it| it.1.is_some()) {
                *fault = examine(writer, target).await;
                for advice in fault.iter().flat_map(|it| &it.advice) {
                    report.remark(&format!("{target}: {advice}"));
                }
            }
        }
    };
    _ = tokio::time::timeout(limit, polling).await;
    for (target, fault) in all.iter().zip(faults).filter_map(|it| Some((it.0, it.1?))) {
        let command = suggested::why(target.arguments());
        lines.push(format!("{target} {}; for the cause: {command}", fault.summary));
        lines.extend(fault.advice);
    }
    lines
}
