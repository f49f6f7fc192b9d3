//! Builds a restored store in a staging directory and moves it into place.
//!
//! Staging is inside the store's directory, which may be a separate disk.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

use crate::machine::layout;

const MEMBER: &str = "member";
/// The store that the last recovery has replaced.
const REPLACED: &str = "member.replaced";

pub(super) fn staging(data: &Path) -> PathBuf {
    data.join(layout::STORE_DIR).join("restore.new")
}

/// Runs `make` with an empty directory for the store of a machine that has none.
pub fn staged<T>(data: &Path, make: impl FnOnce(&Path) -> anyhow::Result<T>) -> anyhow::Result<T> {
    let store = data.join(layout::STORE_DIR);
    ensure!(
        !store.join(MEMBER).exists(),
        "{} has the data of another cluster: `kijabi reset` removes it",
        store.display()
    );
    beside(data, make)
}

/// Like `staged`, but a store may already exist.
pub(super) fn beside<T>(
    data: &Path,
    make: impl FnOnce(&Path) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let staging = staging(data);
    // Left over from an interrupted run.
    let _ = kijabi_files::remove_tree(&staging);
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&staging);
    created.with_context(|| format!("cannot create {}", staging.display()))?;
    let made = make(&staging);
    if made.is_err() {
        discard(data);
    }
    made
}

/// Removes what was built. If that fails, the next run does it.
pub(super) fn discard(data: &Path) {
    let _ = kijabi_files::remove_tree(&staging(data));
    let _ = std::fs::remove_dir(data.join(layout::STORE_DIR));
}

/// Fails if an interrupted run left another cluster's data here.
pub fn reject_leftovers(data: &Path) -> anyhow::Result<()> {
    ensure!(
        !staging(data).exists(),
        "an earlier restore or migration was interrupted: run it again, or `kijabi reset`"
    );
    Ok(())
}

/// Moves a staged store into place, unless a store already exists.
pub fn commit_staged(data: &Path) -> anyhow::Result<()> {
    let (staging, store) = (staging(data), data.join(layout::STORE_DIR));
    let (made, place) = (staging.join(layout::STORE_DIR).join(MEMBER), store.join(MEMBER));
    if made.exists() && !place.exists() {
        let moved = std::fs::rename(&made, &place);
        let moved = moved.and_then(|()| std::fs::File::open(&store)?.sync_all());
        moved.with_context(|| format!("cannot create {}", place.display()))?;
        let _ = kijabi_files::remove_tree(&staging);
    }
    Ok(())
}

/// Sets the stopped store aside and moves the restored one to its place.
pub fn replace_store(data: &Path) -> anyhow::Result<()> {
    let store = data.join(layout::STORE_DIR);
    let (place, aside) = (store.join(MEMBER), store.join(REPLACED));
    if place.exists() {
        let _ = kijabi_files::remove_tree(&aside);
        std::fs::rename(&place, &aside)
            .with_context(|| format!("cannot create {}", aside.display()))?;
    }
    commit_staged(data)
}
