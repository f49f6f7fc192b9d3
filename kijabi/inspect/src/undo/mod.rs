//! `kijabi undo`: shows a plan, asks, and carries it out with ordinary writes.
//!
//! It deletes only what an action that is undone had created. A plan follows from the history and
//! the present alone, so an undo that was cut off can be run again.

mod action;
mod allocations;
mod cascade;
mod earlier;
mod outcome;
mod ownership;
mod plan;
mod planner;
mod report;
mod revert;
mod secrets;
mod selection;
mod survivors;
#[cfg(test)]
mod tests;
mod volumes;
mod writer;

use anyhow::{Context as _, bail, ensure};
use serde_json::Value;

use self::plan::{ADMISSION, Plan};
use self::planner::Planner;
use self::report::Report;
use self::writer::{Outdated, Writer};
use crate::cli::Undo;
use crate::objects::meta;
use crate::past::Extent;
use crate::resources::{Catalog, DEFINITIONS, Resource};
use crate::session::Session;
use crate::{limits, terminal};

/// The exit code if all writes succeeded, but something is missing or does not work.
const INCOMPLETE: i32 = 3;
const AT_RISK: &str = "the volumes are not safe yet: delete no pod and remove no finalizer";

pub(crate) async fn run(args: Undo) -> anyhow::Result<()> {
    ensure!(
        !args.display.is_json() || args.yes || args.dry_run,
        "-o json needs --yes or --dry-run"
    );
    let mut report = Report::new(&args);
    let outcome = undo(&args, &mut report).await;
    let unresolved = report.unresolved.clone();
    report.finish().and(outcome)?;
    if !unresolved.is_empty() && !args.dry_run {
        terminal::remark("kijabi: the undo is incomplete:");
        for line in unresolved {
            terminal::remark(&format!("- {line}"));
        }
        std::process::exit(INCOMPLETE);
    }
    Ok(())
}

async fn undo(args: &Undo, report: &mut Report) -> anyhow::Result<()> {
    let session = Session::open(&args.connection).await?;
    let mut catalog = Catalog::discover(&session).await?;
    let named = (!args.words.is_empty()).then(|| catalog.object(&session.namespace, &args.words));
    let (mut target, extent) = (named.transpose()?, Extent::of(&session).await?);
    if let Some(warning) = &extent.warning {
        bail!("nothing can be undone now: {warning}");
    }
    let to = args.to.as_deref().map(|text| extent.moment(text)).transpose()?;
    let mut changes = Vec::new();
    if target.is_none() || args.action.is_some() || args.user.is_some() {
        changes = action::find(&session, args, target.take().as_ref()).await?;
    }
    let has_id = args.action.as_ref().is_some_and(|id| !id.is_empty());
    let mut newer =
        if has_id { None } else { selection::passed_over(&session, args, &changes).await? };
    for definition in
        changes.iter().filter(|it| it.resource == DEFINITIONS).flat_map(|it| &it.before)
    {
        catalog.add(Resource::defined_by(definition));
    }
    report.namespace = match &target {
        Some(target) if target.is("namespaces") => target.name.clone(),
        Some(target) => target.namespace.clone(),
        None => args.connection.namespace.clone().unwrap_or_default(),
    };
    let mut was_missing = false;
    for _ in 0..limits::PLANS {
        let planner = Planner::new(&session, &catalog).await?;
        let mut plan = match &target {
            Some(target) => Box::pin(planner.of_object(&extent, target, to)).await?,
            None => Box::pin(planner.of_action(&extent, &changes)).await?,
        };
        for write in plan.writes.iter().filter(|it| it.target.is(DEFINITIONS)) {
            catalog.add(Resource::defined_by(&write.earlier));
        }
        let name = target.as_ref().map(|it| it.in_full()).unwrap_or_default();
        if let Some(write) = plan.writes.iter().find(|it| it.target.in_full() == name) {
            let replaces = write
                .current
                .as_ref()
                .is_some_and(|it| crate::essence::differs(it, &write.earlier));
            ensure!(
                !(was_missing && replaces),
                "{name} was created again meanwhile, and stays: to overwrite it, run this undo again"
            );
            was_missing |= write.current.is_none();
        }
        plan.notes.extend(newer.take());
        report.show(&plan)?;
        let writer =
            Writer { session: &session, catalog: &catalog, plan: &plan, dry_run: args.dry_run };
        match Box::pin(follow(args, &writer, report)).await {
            Ok(()) if plan.hanging.is_empty() => return Ok(()),
            Err(error) if error.is::<Outdated>() && report.failures == 0 => {
                terminal::remark("The cluster has changed; planning again.");
            }
            outcome => outcome?,
        }
    }
    bail!("the cluster keeps changing: run this undo again")
}

/// Asks, writes, and waits: for the deletions in progress if there are any, or else for the workloads.
async fn follow(args: &Undo, writer: &Writer<'_>, report: &mut Report) -> anyhow::Result<()> {
    let Writer { session, catalog, plan, .. } = *writer;
    approve(args, writer).await?;
    carry_out(writer, report).await?;
    let Some((hanging, _)) = plan.hanging.first() else {
        report.unresolved = if plan.unresolved.is_empty() && !args.dry_run {
            outcome::unready(session, catalog, &plan.workloads, args.wait).await
        } else {
            plan.unresolved.clone()
        };
        return Ok(());
    };
    ensure!(
        !args.dry_run || plan.rescues.is_empty(),
        "{hanging} is still being deleted, and {AT_RISK}"
    );
    if args.dry_run || !plan.waits || !has_ended(session, plan).await? {
        bail!("{hanging} is still being deleted, which cannot be cancelled. {}", plan.next);
    }
    Ok(())
}

async fn approve(args: &Undo, writer: &Writer<'_>) -> anyhow::Result<()> {
    let plan = writer.plan;
    if let [only] = plan.writes.as_slice()
        && plan.removals.is_empty()
    {
        Writer { dry_run: true, ..*writer }
            .write(only)
            .await
            .context("the write would be refused")?;
    }
    if args.dry_run || plan.steps() == 0 {
        return Ok(());
    }
    ensure!(
        plan.emptied.is_empty() || args.allow_empty_volumes,
        "nothing was written, because the data of {} cannot be brought back. To start without it, add --allow-empty-volumes",
        plan.emptied.join(", ")
    );
    let needed = plan.needed_secrets();
    ensure!(
        needed.is_empty() || args.allow_missing_secrets,
        "nothing was written, because {} cannot be brought back. Create it and run this undo again, or add --allow-missing-secrets",
        needed.join(", ")
    );
    if args.yes { Ok(()) } else { terminal::confirm("Write this?") }
}

/// Waits for the deletions in progress; whether all have ended.
async fn has_ended(session: &Session, plan: &Plan) -> anyhow::Result<bool> {
    let (mut polls, pause) = limits::DELETION_POLLS;
    for (target, uid) in &plan.hanging {
        terminal::remark(&format!("Waiting for the deletion of {target} to end."));
        while session.find(&target.path()).await?.is_some_and(|it| meta(&it, "uid") == uid) {
            if polls == 0 {
                return Ok(false);
            }
            polls -= 1;
            tokio::time::sleep(pause).await;
        }
    }
    Ok(true)
}

async fn carry_out(writer: &Writer<'_>, report: &mut Report) -> anyhow::Result<()> {
    let plan = writer.plan;
    let unshown = || (None, Value::Null);
    for rescue in &plan.rescues {
        let sides = (Some(rescue.shown.clone()), rescue.applied_to(&rescue.shown));
        report.step(&rescue.target, sides, writer.rescue(rescue)).await?;
    }
    ensure!(report.failures == 0, "nothing else was written, and {AT_RISK}");
    for link in &plan.detachments {
        report.step(&link.target, unshown(), writer.detach(link)).await?;
    }
    ensure!(
        report.failures == 0,
        "stopped, because the garbage collector would delete what is not detached; this undo can be run again"
    );
    writer.confirm_detached().await?;
    ensure!(allocations::are_free(writer.session, plan).await?, Outdated);
    for (target, shown) in &plan.releases {
        report.step(target, unshown(), writer.release(target, shown)).await?;
    }
    // A new webhook may be what refuses the writes.
    let (gates, others): (Vec<_>, Vec<_>) =
        plan.removals.iter().partition(|it| it.0.resource.group == ADMISSION);
    for (target, shown) in gates {
        report.step(target, unshown(), writer.remove(target, shown)).await?;
    }
    let mut orphans = Vec::new();
    for write in &plan.writes {
        let (target, failures) = (&write.target, report.failures);
        if report.step(target, write.sides(), writer.write(write)).await? && write.awaits_owners() {
            orphans.push(write);
        }
        let is_missing = report.failures > failures && write.current.is_none();
        ensure!(
            !(is_missing && write.is_foundation()),
            "stopped, so that nothing starts without {target}; this undo can be run again"
        );
    }
    for link in &plan.attachments {
        report.step(&link.target, unshown(), writer.attach(link)).await?;
    }
    for (target, item) in &plan.revivals {
        report.step(target, unshown(), writer.revive(item)).await?;
    }
    for write in orphans {
        writer.adopt(write).await.with_context(|| format!("{} lacks its owner", write.target))?;
    }
    writer.remove_copied_records().await;
    // What could not be restored may still need them.
    for (target, shown) in if report.failures == 0 { others } else { Vec::new() } {
        report.step(target, unshown(), writer.remove(target, shown)).await?;
    }
    ensure!(report.failures == 0, "{} of {} writes failed", report.failures, plan.steps());
    Ok(())
}
