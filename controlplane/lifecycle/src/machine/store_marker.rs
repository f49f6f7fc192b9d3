//! A marker file that detects the loss of this machine's store data.
//!
//! Without its data the first machine would bootstrap a new cluster, whose empty API server tells
//! nodes that they were deleted. Any other would rejoin as a voter that has forgotten its votes and
//! log.

use std::path::Path;

use anyhow::{anyhow, ensure};
use kijabi_pki::write_private;
use kijabi_server::StartError;

use super::layout;
use super::settings::Settings;

pub(super) const MARK: &str = "store.begun";
const REMEDY: &str = "run `kijabi reset` and then `kijabi join`, or on the only control plane \
                      machine `kijabi recover --from-backup FILE`";

/// Fails if the marker exists but the store's data does not.
pub fn check(data: &Path) -> anyhow::Result<()> {
    let store = data.join(layout::STORE_DIR);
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

/// Fails if a supposed worker has had a store, which means that its settings were truncated.
pub fn check_worker(data: &Path) -> anyhow::Result<()> {
    ensure!(
        !data.join(MARK).exists() || !data.join(layout::STORE_DIR).exists(),
        "{} has no section control-plane, but this machine has a store: correct the file, or run \
         `kijabi reset` and then `kijabi join`",
        Settings::path(data).display()
    );
    Ok(())
}

/// Adds advice to a member's startup error.
pub fn with_remedy(error: StartError) -> anyhow::Error {
    if error.is_farewell() {
        anyhow!("{error}; to bring this machine back, run `kijabi reset` and then `kijabi join`")
    } else if error.is_about_files() {
        anyhow!("{error}; if the store's files are damaged, {REMEDY}")
    } else {
        error.into()
    }
}

/// Writes the marker.
pub fn note(data: &Path) -> anyhow::Result<()> {
    Ok(write_private(&data.join(MARK), b"")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_data_of_an_initialized_store_is_an_error() {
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
