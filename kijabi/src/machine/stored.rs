//! Whether the data of this machine's store is where it was.
//!
//! Owns: a mark beside the store's folder. Without its data a member would begin anew: the first
//! machine of a cluster as a cluster of its own, whose empty API server tells nodes that they were
//! deleted, and any other as a voter that has forgotten what it has agreed to.

use std::path::Path;

use anyhow::{anyhow, ensure};
use kijabi_pki::write_private;
use kijabi_server::StartError;

use super::layout;
use super::settings::Settings;

pub(super) const MARK: &str = "store.begun";
const REMEDY: &str = "run `kijabi reset` and then `kijabi join`, or on the only control plane \
                      machine `kijabi recover --from-backup FILE`";

/// An error if the store had data here that is gone.
pub(crate) fn check(data: &Path) -> anyhow::Result<()> {
    let store = data.join(layout::STORE_FOLDER);
    // A member restores its identity from the other file, or refuses to start.
    let has = |file: &&str| store.join("member").join(file).exists();
    ensure!(
        !data.join(MARK).exists() || ["identity", "peers"].iter().any(has),
        "the store's data is gone from {} (there is no member/identity): if it has a disk of its \
         own, mount that; if it is lost, {REMEDY}",
        store.display()
    );
    Ok(())
}

/// An error if a machine that is to run as a worker has had a store: its settings were cut short.
pub(crate) fn check_worker(data: &Path) -> anyhow::Result<()> {
    ensure!(
        !data.join(MARK).exists() || !data.join(layout::STORE_FOLDER).exists(),
        "{} has no section control-plane, but this machine has a store: correct the file, or run \
         `kijabi reset` and then `kijabi join`",
        Settings::path(data).display()
    );
    Ok(())
}

/// Adds what to type to the reason why the member did not start.
pub(crate) fn with_remedy(error: StartError) -> anyhow::Error {
    if error.is_farewell() {
        anyhow!("{error}; to bring this machine back, run `kijabi reset` and then `kijabi join`")
    } else if error.is_about_files() {
        anyhow!("{error}; if the store's files are damaged, {REMEDY}")
    } else {
        error.into()
    }
}

/// Notes that the store has data from now on.
pub(crate) fn note(data: &Path) -> anyhow::Result<()> {
    Ok(write_private(&data.join(MARK), b"")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_begins_once() {
        let folder = tempfile::tempdir().unwrap();
        check(folder.path()).unwrap();
        note(folder.path()).unwrap();
        assert!(check(folder.path()).unwrap_err().to_string().contains("mount that"));
        let member = folder.path().join("store/member");
        std::fs::create_dir_all(&member).unwrap();
        assert!(check(folder.path()).is_err(), "a folder alone is no data");
        std::fs::write(member.join("identity"), "").unwrap();
        check(folder.path()).unwrap();
    }
}
