//! Tries out new settings. The machine restarts with them, and rolls back if it starts again before
//! they have proved to work.
//!
//! A trial is scheduled by writing one file, so a crash cannot leave half of a change.

use std::fs::File;
use std::path::Path;

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};

use super::applied::Applied;
use super::configuration::Configuration;
use super::values::{self, Values};

pub(crate) const FILE: &str = "settings.trial";
pub(crate) const LOCK: &str = "settings.lock";

#[derive(Serialize, Deserialize)]
struct Trial {
    edits: Values,
    undo: Values,
    /// For a cluster-wide change, the state to record on success.
    applied: Option<Applied>,
    has_begun: bool,
    failure: Option<String>,
}

impl Trial {
    fn load(data: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(data.join(FILE)).ok()?).ok()
    }

    fn save(&self, data: &Path) -> anyhow::Result<()> {
        Ok(kijabi_pki::write_private(&data.join(FILE), &serde_json::to_vec(self)?)?)
    }
}

pub fn exists(data: &Path) -> bool {
    Trial::load(data).is_some()
}

/// Whether a trial waits for the machine to restart.
pub fn is_ordered(data: &Path) -> bool {
    Trial::load(data).is_some_and(|it| !it.has_begun)
}

/// The lock required for [`order`].
pub fn lock(data: &Path) -> anyhow::Result<File> {
    let busy = "this machine is trying other settings";
    let held = super::lock::hold_file(&data.join(LOCK), busy)?;
    ensure!(!exists(data), busy);
    Ok(held)
}

pub fn order(now: &Configuration, edits: Values, applied: Option<Applied>) -> anyhow::Result<()> {
    let old = Applied::load(&now.data).working(&now.values());
    let new = now.clone().changed(&edits)?.values();
    let undo =
        old.keys().chain(new.keys()).map(|name| (name.clone(), values::get(&old, name).clone()));
    let undo = undo.filter(|(name, value)| !values::has(&new, name, value)).collect();
    Trial { edits, undo, applied, has_begun: false, failure: None }.save(&now.data)
}

/// Runs before the settings are read: begins a pending trial, or rolls back one that had begun.
pub fn at_start(data: &Path) -> anyhow::Result<()> {
    let mut applied = Applied::load(data);
    applied.failure = None;
    let trial = Trial::load(data);
    if let Some((trial, started)) = trial.as_ref().zip(applied.started_with.as_mut()) {
        // No cached copy may stand in for a file that is on trial.
        started.retain(|name, _| !trial.edits.contains_key(name));
    }
    match trial {
        Some(trial) if trial.has_begun => {
            let why = trial.failure.unwrap_or_else(|| "it was stopped during the trial".into());
            tracing::error!("returning to the previous settings: {why}");
            Configuration::load(data)?.changed(&trial.undo)?.save()?;
            applied.failure = Some((trial.applied.and_then(|it| Some(it.document?.version)), why));
            end(data, &applied)?;
        }
        Some(mut trial) => {
            trial.has_begun = true;
            if let Err(error) = trial.save(data) {
                // The machine would otherwise restart for it again and again.
                std::fs::remove_file(data.join(FILE))?;
                return Err(error);
            }
            tracing::info!(settings = ?trial.edits.keys(), "trying new settings");
            Configuration::load(data)?.changed(&trial.edits)?.save()?;
        }
        None => {}
    }
    if let Ok(mut saved) = Configuration::load(data).map(|it| it.values()) {
        // An edited file replaces its copy only once it has been checked.
        saved.extend(applied.cached(&saved));
        applied.started_with = Some(saved);
    }
    // A machine with a full disk still starts.
    if let Err(error) = applied.save(data) {
        tracing::warn!("cannot record the settings in force: {error:#}");
    }
    Ok(())
}

/// Commits the new settings.
pub fn pass(data: &Path) -> anyhow::Result<()> {
    let now = Applied::load(data);
    let mut applied = Trial::load(data).and_then(|it| it.applied).unwrap_or_else(|| now.clone());
    applied.started_with = now.started_with;
    end(data, &applied)
}

/// Records the failure of a running trial, and returns whether it is the first.
pub fn fail(data: &Path, why: &anyhow::Error) -> bool {
    let trial = Trial::load(data).filter(|it| it.has_begun && it.failure.is_none());
    trial.is_some_and(|it| Trial { failure: Some(format!("{why:#}")), ..it }.save(data).is_ok())
}

fn end(data: &Path, applied: &Applied) -> anyhow::Result<()> {
    applied.save(data)?;
    let removed = std::fs::remove_file(data.join(FILE)).and_then(|()| File::open(data)?.sync_all());
    removed.with_context(|| format!("cannot remove {FILE}"))
}
