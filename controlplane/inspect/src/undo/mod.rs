//! `kijabi undo`: selects an action, plans, asks for confirmation, writes and verifies the result.
//!
//! It deletes only what the undone changes created. A plan depends only on the history and the live
//! state, so an interrupted undo can be run again.

mod executor;
mod gather;
mod outcome;
mod planning;
mod report;
mod selection;
#[cfg(test)]
mod tests;
mod writer;

use anyhow::{Context as _, bail, ensure};

use self::planning::{Request, Subject};
use self::report::Report;
use crate::cli::Undo;
use crate::resources::Catalog;
use crate::session::Session;
use crate::{history_api, suggested, terminal, times};

/// The exit code if all writes succeeded, but something is missing or does not work.
const INCOMPLETE: i32 = 3;

pub(crate) async fn run(args: Undo) -> anyhow::Result<()> {
    ensure!(
        !args.display.is_json() || args.yes || args.dry_run,
        "-o json needs --yes or --dry-run"
    );
    let session = Session::open(&args.connection).await?;
    let mut report = Report::new(&args, &session);
    let outcome = undo(&session, &args, &mut report).await;
    report.finish().and(outcome)?;
    if !report.unresolved.is_empty() && !args.dry_run {
        terminal::remark("kijabi: the undo is incomplete:");
        for line in report.unresolved {
            terminal::remark(&format!("- {line}"));
        }
        std::process::exit(INCOMPLETE);
    }
    Ok(())
}

async fn undo(session: &Session, args: &Undo, report: &mut Report) -> anyhow::Result<()> {
    let catalog = Catalog::discover(session).await?;
    let named = (!args.words.is_empty()).then(|| catalog.object(&session.namespace, &args.words));
    let (target, extent) = (named.transpose()?, gather::extent(session).await?);
    if let Some(warning) = &extent.warning {
        bail!("nothing can be undone now: {warning}");
    }
    let to = args.to.as_deref().map(|text| extent.moment(text)).transpose()?;
    report.namespace = args.connection.namespace.clone().unwrap_or_default();
    let (subject, mut resume_command) = match (target, to) {
        (Some(target), _) if args.action.is_none() && args.user.is_none() => {
            report.namespace = target.scope().into();
            let time = to.map(|it| format!(" --to {it:.3}")).unwrap_or_default();
            let resume_command = suggested::undo(target.arguments() + &time);
            (Subject::Object(target.into(), to), resume_command)
        }
        (_, Some(time)) => {
            let name = args.connection.namespace.clone().context("--to needs an object or -n")?;
            if let Some(start) = history_api::before_run(session, &name, time).await {
                let whole = times::rewind_command(&name, start);
                report.remark(&format!(
                    "A command was half done at that time. To go back before it: {whole}"
                ));
            }
            let resume_command = times::rewind_command(&name, time);
            (
                Subject::Namespace(catalog.object("", &["namespaces".into(), name])?.into(), time),
                resume_command,
            )
        }
        (target, None) => {
            let changes = selection::action(session, args, target.as_ref()).await?;
            let newer = selection::newer_actions(session, args, &changes, report).await?;
            let resume_command = changes[0].undo_command().unwrap_or_default();
            (Subject::Action { changes, newer }, resume_command)
        }
    };
    resume_command.extend(args.allow_empty_volumes.then_some(" --allow-empty-volumes"));
    resume_command.extend(args.allow_missing_secrets.then_some(" --allow-missing-secrets"));
    resume_command.extend(args.include_state.then_some(" --include-state"));
    let is_confirmed = args.yes && !args.dry_run;
    resume_command.extend(is_confirmed.then_some(" --yes"));
    let includes_state = args.include_state;
    let request =
        Request { catalog, extent, subject, resume_command, is_confirmed, includes_state };
    executor::converge(session, args, request, report).await
}
