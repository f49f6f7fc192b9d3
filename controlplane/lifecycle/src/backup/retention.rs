//! Remembers how many backups each destination was last told to keep.
//!
//! Backups outlast their schedule. One that returns without a number must not prune them by a default.

use std::path::{Path, PathBuf};
use std::time::Duration;

use kijabi_bucket::Location;
use kijabi_common::tasks;
use kijabi_store_client::Connection;

use crate::cluster::access;
use crate::machine::settings::Schedule;

/// Followed by the destination.
const PREFIX: &str = "/kijabi/kept-backups/";
/// A network mount may hang.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

fn key(of: &Location) -> String {
    format!("{PREFIX}{}", of.to_string().trim_end_matches('/'))
}

/// The keys of a destination: as it is written, and without symbolic links.
async fn keys(of: &Location) -> Vec<String> {
    let mut keys = vec![key(of)];
    if let Location::File(path) = of.clone()
        && let Ok(Ok(Some(real))) =
            tokio::time::timeout(RESOLVE_TIMEOUT, tasks::blocking(move || resolve(&path))).await
    {
        keys.push(key(&Location::File(real)));
    }
    keys.dedup();
    keys
}

/// The directory may not exist before its first backup.
fn resolve(path: &Path) -> Option<PathBuf> {
    path.ancestors().find_map(|it| Some(it.canonicalize().ok()?.join(path.strip_prefix(it).ok()?)))
}

async fn noted(store: &Connection, key: &str) -> anyhow::Result<Option<u32>> {
    Ok(store.get(key).await?.and_then(|it| serde_json::from_slice(&it).ok()))
}

pub(super) async fn note(store: &Connection, of: &Schedule) -> anyhow::Result<()> {
    if noted(store, &key(&of.folder)).await? != Some(of.keep) {
        for key in keys(&of.folder).await.iter().rev() {
            store.put(key.as_bytes(), of.keep.to_string().into(), 0).await?;
        }
    }
    Ok(())
}

/// Raises the number of a schedule to the one that its destination had last.
pub(super) async fn raise(store: &Connection, schedule: &mut Schedule) -> anyhow::Result<()> {
    for key in keys(&schedule.folder).await {
        schedule.keep = schedule.keep.max(noted(store, &key).await?.unwrap_or(0));
    }
    Ok(())
}

/// The number for a schedule that was given without one.
pub async fn for_untyped(data: &Path, schedule: &Schedule) -> anyhow::Result<u32> {
    let mut schedule = schedule.clone();
    raise(&access::own_member(data).await?, &mut schedule).await?;
    Ok(schedule.keep)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_directory_is_known_again_through_a_link() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        std::fs::create_dir(root.join("nas")).unwrap();
        std::os::unix::fs::symlink("nas", root.join("link")).unwrap();
        for (real, alias) in [("nas", "link/"), ("nas/not-yet", "link/not-yet")] {
            let [real, alias] = [real, alias].map(|it| Location::File(root.join(it)));
            assert_eq!(keys(&real).await, [key(&real)]);
            assert_eq!(keys(&alias).await, [key(&alias), key(&real)]);
        }
    }
}
