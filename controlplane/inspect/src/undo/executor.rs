//! The reconcile loop of `undo`: plan from fresh reads, show what is new, write what can be
//! written, and repeat until it is done or makes no progress.

use anyhow::{Context as _, bail, ensure};
use serde_json::Value;
use tokio::time::Instant;

use super::planning::plan::Plan;
use super::planning::steps::Step;
use super::planning::{Request, Subject};
use super::report::Report;
use super::writer::{Outdated, Writer};
use super::{gather, outcome, selection};
use crate::cli::Undo;
use crate::desired::{desired_state, differs};
use crate::session::{Session, code_of};
use crate::{limits, terminal};

const AT_RISK: &str = "the volumes are not safe yet: delete no pod and remove no finalizer";

type Failures<'a> = Vec<(Step<'a>, anyhow::Error)>;

pub(super) async fn converge(
    session: &Session,
    args: &Undo,
    mut request: Request,
    report: &mut Report,
) -> anyhow::Result<()> {
    let (mut plans, mut moved, mut was_asked, mut shown) = (0, Instant::now(), false, None);
    let (mut wrote, (settling, pause)) = (moved, limits::SETTLING);
    while plans < limits::PLANS {
        let is_early = wrote.elapsed() < settling;
        let plan = Box::pin(gather::plan(session, &mut request)).await?;
        // Volumes and dependents of a deletion in progress must be saved at once.
        if is_early && plan.is_unsettled && plan.terminating.is_empty() {
            tokio::time::sleep(pause).await;
            continue;
        }
        ensure_unmodified(&request.subject, &plan, &mut shown, report)?;
        let writer = Writer { session, catalog: &request.catalog, plan: &plan, dry_run: false };
        if report.is_new(&plan) {
            plans += 1;
            if was_asked {
                terminal::remark("The cluster has changed; planning again.");
            }
            report.show(&plan)?;
            (was_asked, moved) = (approve(args, &writer, plans == 1).await?, Instant::now());
            // The user may have taken minutes to confirm.
            if was_asked {
                continue;
            }
        }
        was_asked = false;
        let written = report.written.len();
        let failures = Box::pin(execute(&writer, args.dry_run, report)).await?;
        wrote = Instant::now();
        if report.written.len() > written {
            moved = wrote;
        }
        if failures.is_empty() && plan.terminating.is_empty() {
            report.unresolved.clone_from(&plan.unresolved);
            if args.dry_run {
                return Ok(());
            } else if plan.unresolved.is_empty() {
                report.unresolved = outcome::faults(&writer, args.wait, report).await;
            }
            if !selection::has_continued(session, &mut request.subject).await? {
                return Ok(());
            }
            plans += 1;
        } else if args.dry_run
            || report.written.len() == written
                && !is_transient(args, &plan, &failures, moved, report)
        {
            return give_up(args, &plan, failures, report);
        } else {
            let (shortest, longest) = limits::RETRY_PAUSE;
            tokio::time::sleep((moved.elapsed() / 4).clamp(shortest, longest)).await;
            if failures.is_empty() && plan.waits && !plan.has_attached_dependents() {
                // Polling is far cheaper than planning again.
                _ = tokio::time::timeout(longest, deletions(session, &plan)).await;
            }
            selection::has_continued(session, &mut request.subject).await?;
        }
    }
    bail!("the cluster keeps changing; to go on: {}", request.resume_command)
}

async fn deletions(session: &Session, plan: &Plan) {
    for (target, uid) in &plan.terminating {
        while session.get(&target.path()).await.is_ok_and(|it| it["metadata"]["uid"] == *uid) {
            tokio::time::sleep(limits::OUTCOME_PAUSE).await;
        }
    }
}

/// Fails if the named object was modified after it was `shown`: the new change would be undone instead.
fn ensure_unmodified(
    subject: &Subject,
    plan: &Plan,
    shown: &mut Option<Value>,
    report: &mut Report,
) -> anyhow::Result<()> {
    if let Subject::Object(target, _) = subject
        && let Some(write) = plan.writes.iter().find(|it| it.target.in_full() == target.in_full())
        && let now = write.current.as_ref().map(desired_state).unwrap_or_default()
        && *shown.get_or_insert_with(|| now.clone()) != now
        && write.current.as_ref().is_some_and(|it| differs(it, &write.earlier))
    {
        report.record(Step::Write(write), Err("it has been changed since it was shown"))?;
        bail!("{target} stays as it is now; for a new plan: {}", plan.resume_command);
    }
    Ok(())
}

/// Fails unless the plan may be written. Returns whether the user was asked.
async fn approve(args: &Undo, writer: &Writer<'_>, is_first: bool) -> anyhow::Result<bool> {
    let Plan { writes, removals, terminating, emptied, resume_command, .. } = writer.plan;
    if let ([only], [], [], true) = (&writes[..], &removals[..], &terminating[..], is_first)
        && let Err(error) = (Writer { dry_run: true, ..*writer }).write(only).await
        && !error.is::<Outdated>()
    {
        return Err(error).context("the write would be refused");
    }
    if args.dry_run || writer.plan.steps().is_empty() {
        return Ok(false);
    }
    ensure!(
        emptied.is_empty() || args.allow_empty_volumes,
        "nothing was written, because the data of {} cannot be brought back. To start without it: {resume_command} --allow-empty-volumes",
        emptied.join(", ")
    );
    let needed = writer.plan.needed_secrets().join(", ");
    ensure!(
        needed.is_empty() || args.allow_missing_secrets,
        "nothing was written, because {needed} cannot be brought back. Set it yourself if you can, then: {resume_command} --allow-missing-secrets"
    );
    if args.yes { Ok(false) } else { terminal::confirm("Write this?").map(|()| true) }
}

/// Executes every step that does not depend on a failed one.
async fn execute<'a>(
    writer: &Writer<'a>,
    dry_run: bool,
    report: &mut Report,
) -> anyhow::Result<Failures<'a>> {
    let (mut failures, mut stuck, mut deadline) = (Failures::new(), Vec::<Step<'_>>::new(), None);
    for step in writer.plan.steps() {
        if dry_run {
            report.record(step, Ok("planned"))?;
        } else if matches!(step, Step::Release(_)) && writer.plan.has_attached_dependents() {
            // The next plan shows whether there are more by now. No operator comes back before that.
            if stuck.is_empty() {
                break;
            }
        } else if let Some(other) = stuck.iter().find(|it| step.needs(**it, writer.plan)) {
            if let Step::Remove((target, _)) = step {
                report.remark(&format!("The deletion of {target} waits for {}.", other.target()));
            }
            stuck.push(step);
        } else {
            match writer.take(step, &mut deadline).await {
                Ok(result) => report.record(step, Ok(&result))?,
                Err(error) if error.is::<Outdated>() => return Ok(vec![(step, error)]),
                Err(error) => {
                    stuck.push(step);
                    failures.push((step, error));
                }
            }
        }
    }
    if !dry_run {
        writer.remove_copied_records().await;
    }
    Ok(failures)
}

/// Whether the blocker is worth waiting for, such as a deletion or a webhook that is starting.
fn is_transient(
    args: &Undo,
    plan: &Plan,
    failures: &Failures<'_>,
    since: Instant,
    report: &mut Report,
) -> bool {
    let is_transient = |error: &anyhow::Error| {
        error.is::<Outdated>() || matches!(code_of(error), Some(404 | 429 | 500..))
    };
    let is_ending = plan.waits
        && plan.refusal.is_none()
        && failures.iter().all(|it| matches!(it.0, Step::Write(_)));
    let mut limit = if failures.is_empty() { Default::default() } else { limits::RETRY_TIME.0 };
    for (step, error) in failures.iter().filter(|it| is_transient(&it.1)) {
        report.remark(&format!("Trying {} again: {error:#}", step.target()));
        limit = args.wait.max(limits::RETRY_TIME.1);
    }
    for (target, _) in plan.terminating.iter().filter(|_| is_ending) {
        report.remark(&format!("Waiting for the deletion of {target} to end."));
        limit = limit.max(limits::DELETION_TIMEOUT);
    }
    since.elapsed() < limit
}

/// Reports what is stuck, and how to resume.
fn give_up(
    args: &Undo,
    plan: &Plan,
    failures: Failures<'_>,
    report: &mut Report,
) -> anyhow::Result<()> {
    for (step, error) in &failures {
        report.record(*step, Err(&format!("{error:#}")))?;
    }
    let (resume_command, count) = (&plan.resume_command, failures.len());
    match (failures.first(), &plan.refusal, plan.terminating.first()) {
        (Some((Step::Rescue(_), _)), ..) => bail!("nothing else was written, and {AT_RISK}"),
        (None, Some(refusal), _) => bail!("{refusal}"),
        (None, _, Some((it, _))) if args.dry_run && !plan.rescues.is_empty() => {
            bail!("{it} is still being deleted, and {AT_RISK}")
        }
        (None, _, Some((it, _))) => {
            bail!("{it} is still being deleted, which cannot be cancelled. {}", plan.next(it))
        }
        _ => bail!(
            "{count} of {} writes failed; remove the cause, then: {resume_command}",
            plan.steps().len()
        ),
    }
}
