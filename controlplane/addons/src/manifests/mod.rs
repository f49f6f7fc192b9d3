//! Applies the manifests in a directory, at startup and when they change.
//!
//! An object is pruned only if a complete file that applied without error no longer has it. So a
//! file is read only once it is stable and has no writer, and all files are applied before any is
//! pruned: an object may have moved to another file.

pub(crate) mod addon;
pub(crate) mod files;
mod merge;
pub(crate) mod object;
mod parse;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use kijabi_common::backoff::Backoff;
use kijabi_common::clock::{self, Instant};
use kijabi_common::{config_text, tasks};

use self::addon::{Addon, Inventory};
use self::files::Stamp;
use crate::api::{Api, MESSAGE_MAX};
use crate::{definitions, failures};

const SCAN_INTERVAL: Duration = Duration::from_secs(2);
const RETRY: Backoff = Backoff { min: Duration::from_secs(1), max: Duration::from_secs(30) };
/// How many scans a file waits for others that keep changing.
const SCANS_WAITED_MAX: u32 = 5;
const READ: &str = "ReadManifestFailed";
const PARSE: &str = "ParseManifestFailed";
const APPLY: &str = "ApplyManifestFailed";

struct File {
    stamp: Stamp,
    /// `None` once it is applied.
    due: Option<Instant>,
    failures: u32,
    error: Option<String>,
}

/// A file whose objects are applied, and which is still to be pruned.
struct Applied<'a> {
    addon: Addon<'a>,
    objects: Inventory,
    checksum: String,
}

struct Directory<'a> {
    api: &'a Api,
    root: &'a Path,
    disabled: &'a [String],
    files: BTreeMap<PathBuf, File>,
    /// The failures last written to the Addons.
    reported: Option<BTreeMap<String, String>>,
}

/// Runs until dropped.
pub(crate) async fn run(api: Api, root: &Path, disabled: &[String]) {
    let mut directory =
        Directory { api: &api, root, disabled, files: BTreeMap::new(), reported: None };
    let mut waited = 0;
    loop {
        let (began, owned) = (clock::now(), root.to_owned());
        match blocking(move || files::find(&owned)).await {
            Ok(found) => {
                waited = if directory.notice(found) { waited + 1 } else { 0 };
                if waited == 0 || waited > SCANS_WAITED_MAX {
                    let has_tried = directory.sync(began).await;
                    directory.report(has_tried).await;
                }
            }
            Err(error) => {
                tracing::warn!(error = error.to_string(), "no manifests are applied");
                tokio::time::sleep(RETRY.max).await;
            }
        }
        tokio::time::sleep(SCAN_INTERVAL).await;
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    tasks::blocking(work).await?
}

impl<'a> Directory<'a> {
    /// Returns whether a file is new or has changed.
    fn notice(&mut self, found: BTreeMap<PathBuf, Stamp>) -> bool {
        self.files.retain(|path, known| found.get(path) == Some(&known.stamp));
        let has_changed = self.files.len() < found.len();
        for (path, stamp) in found {
            self.files.entry(path).or_insert(File {
                stamp,
                due: Some(clock::now() + SCAN_INTERVAL),
                failures: 0,
                error: None,
            });
        }
        has_changed
    }

    async fn report(&mut self, has_tried: bool) {
        let failing = self.files.iter().filter_map(|(path, file)| {
            let why = format!("{}: {}", path.display(), file.error.as_ref()?);
            Some((files::name(path), why.chars().take(MESSAGE_MAX).collect()))
        });
        let now = failing.collect();
        if has_tried || self.reported.as_ref() != Some(&now) {
            match failures::report(self.api, &now, self.reported.as_ref()).await {
                Ok(()) => self.reported = Some(now),
                Err(error) => {
                    tracing::debug!(error = error.to_string(), "cannot report on manifests");
                }
            }
        }
    }

    /// Returns whether a file was due.
    async fn sync(&mut self, now: Instant) -> bool {
        let due = self.files.iter().filter(|(_, file)| file.due.is_some_and(|at| at <= now));
        let due: Vec<PathBuf> = due.map(|(path, _)| path.clone()).collect();
        if due.is_empty() {
            return false;
        }
        definitions::ensure(self.api, &definitions::addon()).await;
        let asked = due.clone();
        let Ok(written) = blocking(move || Ok(files::being_written(&asked))).await else {
            return false;
        };
        let mut applied = Vec::new();
        for path in &due {
            match self.apply(path, written.contains(path)).await {
                Ok(Some(file)) => applied.push(file),
                outcome => self.settle(path, outcome.map(drop)),
            }
        }
        for Applied { mut addon, objects, checksum } in applied {
            let pruned = async {
                addon.prune(&objects).await?;
                addon.finish(&objects, &checksum).await
            };
            let outcome = pruned.await.map_err(|why| addon.failed(APPLY, why));
            self.settle(&addon.file, outcome);
        }
        true
    }

    /// `None` for a file that is disabled.
    async fn apply(&self, path: &Path, has_writer: bool) -> Result<Option<Applied<'a>>> {
        let mut addon = Addon::open(self.api, path).await?;
        if let Some(other) = addon.other_source().filter(|it| self.files.contains_key(*it)) {
            return Err(
                addon.failed(READ, anyhow!("{} has the same name: rename one", other.display()))
            );
        }
        if self.disabled.iter().any(|name| files::is_named(self.root, path, name)) {
            return addon.remove().await.map(|()| None).map_err(|why| addon.failed(APPLY, why));
        }
        if has_writer {
            return Err(addon.failed(READ, anyhow!("a process has it open for writing")));
        }
        let (file, stamp) = (path.to_owned(), self.files[path].stamp);
        let manifest =
            blocking(move || read(&file, stamp)).await.map_err(|why| addon.failed(READ, why))?;
        let (checksum, is_abrupt) = (addon::checksum(&manifest), parse::ends_abruptly(&manifest));
        let objects = blocking(move || parse::objects(&manifest))
            .await
            .map_err(|why| addon.failed(PARSE, why))?;
        let cut_off = || {
            anyhow!(
                "it lacks objects that it had, and may be cut off: end its last line to delete them"
            )
        };
        if is_abrupt && objects.len() < addon.applied().len() {
            return Err(addon.failed(PARSE, cut_off()));
        }
        let objects = addon.apply(objects).await.map_err(|why| addon.failed(APPLY, why))?;
        // The truncation may also be inside the last object's name.
        if is_abrupt && objects.len() < addon.applied().len() {
            return Err(addon.failed(PARSE, cut_off()));
        }
        Ok(Some(Applied { addon, objects, checksum }))
    }

    fn settle(&mut self, path: &Path, outcome: Result<()>) {
        let Some(file) = self.files.get_mut(path) else { return };
        file.due = outcome.is_err().then(|| clock::now() + RETRY.exact(file.failures));
        file.error = outcome.err().map(|error| error.to_string());
        if let Some(error) = &file.error {
            file.failures = file.failures.saturating_add(1);
            if file.failures.is_power_of_two() {
                tracing::warn!(manifest = %path.display(), error, "a manifest is not applied");
            }
        }
    }
}

fn read(path: &Path, stamp: Stamp) -> Result<String> {
    stamp.context("it is not a regular file")?;
    let manifest = config_text::read(path)?;
    ensure!(files::stamp(path) == stamp, "it is being changed");
    Ok(manifest)
}
