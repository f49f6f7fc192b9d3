//! `--prune`: remembers which settings `--config` has given, so that those that have left it can be
//! unset, as `kubectl apply` does.
//!
//! The cluster's settings from `init` are listed in the store, because another machine may run the
//! next `init`. All others are listed on the machine.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Context as _;
use kijabi_common::terminal::say;
use kijabi_lifecycle::cluster::rollout::Slot;
use kijabi_lifecycle::machine::configuration::Configuration;
use kijabi_lifecycle::machine::values::{self, Values};
use kijabi_lifecycle::machine::{api, layout, pid, table};
use serde_json::Value;

use super::from_flags;
use crate::cli::machine::{Init, Machine};

const KEY: &str = "/kijabi/given-settings";

type Names = BTreeSet<String>;

/// A lost list prunes nothing.
fn on_machine(data: &Path) -> Names {
    let text = std::fs::read(data.join(layout::GIVEN_SETTINGS)).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

/// The list in the store, and the cluster's settings.
async fn in_store(slot: &mut Slot) -> anyhow::Result<(Names, Values)> {
    // It is linearizable, so that the member is up to date for the next read.
    let values = slot.read().await?.unwrap_or_default().settings.values;
    let text = slot.store.get(KEY).await?.unwrap_or_default();
    Ok((serde_json::from_slice(&text).unwrap_or_default(), values))
}

/// The edits for the settings that were given earlier, and are not among `given`. A machine's
/// override gives way to the cluster's value.
pub(super) async fn edits(
    now: &Configuration,
    given: &Values,
    is_init: bool,
) -> anyhow::Result<Values> {
    let (data, saved) = (&now.data, now.values());
    let (shared, cluster) = if now.is_master() && pid::is_up(data) {
        api::until_done(async || in_store(&mut Slot::open(data).await?).await).await?
    } else {
        Default::default()
    };
    let mut edits = Values::new();
    for name in on_machine(data) {
        let value = values::get(&cluster, &name).clone();
        edits.insert(name, value);
    }
    edits.extend(shared.into_iter().filter(|_| is_init).map(|name| (name, Value::Null)));
    edits.retain(|name, value| {
        let Some(row) = table::find(name).ok().filter(|_| !given.contains_key(name)) else {
            return false;
        };
        if let Some(why) = row.fixed.filter(|_| !values::has(&saved, name, value)) {
            say(format_args!("[WARNING] {name} is no longer given, but cannot be unset: {why}"));
        }
        row.fixed.is_none() && (now.is_master() || row.is_for_workers())
    });
    Ok(edits)
}

/// After the [`edits`] have been applied.
pub(super) async fn forget_all_but(
    data: &Path,
    given: &Values,
    is_init: bool,
) -> anyhow::Result<()> {
    update(data, is_init, |names, _| names.retain(|it| given.contains_key(it))).await
}

/// Adds the settings of a command with `--config` that has succeeded.
pub(super) async fn remember(flags: &Machine, init: Option<&Init>) -> anyhow::Result<()> {
    if flags.config.is_none() {
        return Ok(());
    }
    let (now, is_init) = (Configuration::load(&flags.data.data_dir)?, init.is_some());
    let given = from_flags::edits(flags, init, &now).await?;
    update(&now.data, is_init, |names, is_shared| {
        let belongs = |name: &&String| is_shared == (is_init && table::is_of_cluster(name));
        names.extend(given.keys().filter(belongs).cloned());
    })
    .await
}

/// Calls `change` with the machine's list and, for `init`, with the store's and `true`.
async fn update(
    data: &Path,
    is_init: bool,
    change: impl Fn(&mut Names, bool),
) -> anyhow::Result<()> {
    let changed = |old: Names, is_shared: bool| {
        let mut new = old.clone();
        change(&mut new, is_shared);
        (new != old).then(|| serde_json::to_vec(&new)).transpose()
    };
    if let Some(text) = changed(on_machine(data), false)? {
        kijabi_pki::write_private(&data.join(layout::GIVEN_SETTINGS), &text)?;
    }
    if !is_init {
        return Ok(());
    }
    let written = api::until_done(async || {
        let mut slot = Slot::open(data).await?;
        match changed(in_store(&mut slot).await?.0, true)? {
            Some(text) => Ok(slot.store.put(KEY.as_bytes(), text, 0).await?),
            None => Ok(()),
        }
    });
    written.await.context("cannot record which settings were given")
}
