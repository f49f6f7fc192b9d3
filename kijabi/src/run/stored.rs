//! Whether the data of this machine's store is where it was.
//!
//! Owns: a mark beside the store's folder. Without its data a member would begin anew: the first
//! machine of a cluster as a cluster of its own, whose empty API server tells nodes that they were
//! deleted, and any other as a voter that has forgotten what it has agreed to.

use std::path::Path;

use anyhow::ensure;
use kijabi_pki::write_private;

use crate::run::up;

const MARK: &str = "store.begun";

/// An error if the store had data here that is gone.
pub(crate) fn check(data: &Path) -> anyhow::Result<()> {
    let store = data.join(up::STORE_FOLDER);
    ensure!(
        !data.join(MARK).exists() || store.join("member").join("identity").exists(),
        "the store's data is gone from {}: if it has a disk of its own, mount that; if it is lost, \
         `kijabi reset` and then `kijabi join` bring this machine back, or `kijabi init \
         --from-backup` if there is no other one",
        store.display()
    );
    Ok(())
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
