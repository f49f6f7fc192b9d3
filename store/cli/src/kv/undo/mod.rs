//! `kijabi kv undo`: shows a plan, asks for confirmation, writes it and names the keys that it left.

mod json;
mod suggested;
mod text;

use std::io::{self, Write as _};

use anyhow::{bail, ensure};
use kijabi_common::tasks::{self, Shutdown};
use kijabi_common::terminal::{confirm, say};
use kijabi_undo::{Plan, Request, Selection, State, Store};

use self::suggested::Suggested;
use super::flags::{Format, Kv, Undo};
use crate::backup::archive;
use crate::runtime;

/// The exit code if all writes succeeded, but some keys were left.
const INCOMPLETE: i32 = 3;

pub(super) fn run(kv: &Kv, flags: &Undo) -> anyhow::Result<()> {
    let mut is_complete = true;
    runtime::run(|stop| async {
        let stop = stop;
        is_complete = undo(kv, flags, &stop).await?;
        Ok(())
    })?;
    if !is_complete {
        std::process::exit(INCOMPLETE);
    }
    Ok(())
}

/// Returns whether no key was left.
async fn undo(kv: &Kv, flags: &Undo, stop: &Shutdown) -> anyhow::Result<bool> {
    let suggested = Suggested::new(kv, flags);
    let prepared = tokio::select! {
        prepared = prepare(kv, flags, &suggested) => prepared?,
        () = stop.wait() => bail!("interrupted: nothing was changed"),
    };
    let Some(mut plan) = prepared else { return Ok(true) };
    let mut outcome = None;
    if !flags.dry_run && plan.planned().next().is_some() {
        outcome = Some(kijabi_undo::apply(&mut plan, stop).await);
    }
    match kv.output {
        Format::Json => {
            say(format_args!("{}", json::plan(&plan, outcome.as_ref(), flags, &suggested)));
        }
        Format::Simple if flags.dry_run => {}
        Format::Simple => text::result(&plan, outcome.as_ref(), &suggested),
    }
    if let Some(failure) = outcome.and_then(|it| it.failure) {
        let again = suggested.again(&plan.revisions);
        _ = writeln!(io::stderr(), "The undo is not finished. To go on: {again}");
        return Err(failure);
    }
    Ok(flags.dry_run || !plan.changes.iter().any(|it| matches!(it.state, State::Left(_))))
}

/// Returns a plan that the user has seen and confirmed, or else prints the list.
async fn prepare(kv: &Kv, flags: &Undo, suggested: &Suggested<'_>) -> anyhow::Result<Option<Plan>> {
    let times = flags.since.map(|since| Selection::Times(since, flags.until));
    let selection = flags.rev.clone().map(Selection::Revisions).or(times);
    let is_json = kv.output == Format::Json;
    let asks = selection.is_some() && !flags.yes && !flags.dry_run;
    ensure!(!(is_json && asks), "-w json needs --yes or --dry-run");
    let folder =
        flags.archive.as_ref().map(|it| archive::open(it, &flags.identities)).transpose()?;
    let client = kv.client();
    let member = super::member(&client).await?;
    let url = member.url.clone();
    let (key, range_end) = flags.keys.range();
    let store = Store::open(client, member, key, range_end).await?;
    let Some(selection) = selection else {
        let listing = kijabi_undo::list(store, folder.as_ref()).await?;
        if is_json {
            say(format_args!("{}", json::listing(&listing, suggested)));
        } else {
            text::listing(&listing, folder.is_some(), suggested);
        }
        ensure!(listing.faults.is_empty(), "not all was searched: {}", listing.faults.join("; "));
        return Ok(None);
    };
    let work_dir = archive::work_dir();
    let request = Request {
        selection,
        archive: folder.as_ref(),
        work_dir: &work_dir,
        overwrites: flags.overwrite,
        allows_gap: flags.allow_gap,
    };
    let plan = Plan::new(store, request).await?;
    if !is_json {
        text::plan(&plan, &url, flags);
    }
    if asks && plan.planned().next().is_some() {
        tasks::blocking(|| confirm("Write these changes?")).await??;
    }
    Ok(Some(plan))
}
