//! What the store's commands need from the program that mounts them.

use std::path::Path;

use kijabi_store_client::StoreFlags;

/// `kijabi` knows the directories of a cluster's machines; `kijabi-store` only keeps out of them.
pub struct Host {
    /// The program's name in messages.
    pub name: &'static str,
    /// Fails, with advice, if a standalone member must not use this directory.
    pub check_data_dir: fn(&Path) -> anyhow::Result<()>,
    /// How to reach the member of the control plane machine whose data directory this is, if it is
    /// one. A directory that the user has named must be one.
    pub machine_member: fn(data: &Path, is_named: bool) -> anyhow::Result<Option<StoreFlags>>,
}
