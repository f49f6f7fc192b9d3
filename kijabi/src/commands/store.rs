//! Tells the store's commands about the data directories of machines.

use std::path::Path;

use kijabi_lifecycle::cluster::access;
use kijabi_lifecycle::machine::directory::{self, Purpose};
use kijabi_lifecycle::machine::settings::Settings;
use kijabi_store::Host;
use kijabi_store_client::StoreFlags;

pub(crate) const HOST: Host = Host {
    name: "kijabi",
    check_data_dir: |data| directory::check(data, Purpose::Store),
    machine_member,
};

fn machine_member(data: &Path, is_named: bool) -> anyhow::Result<Option<StoreFlags>> {
    if is_named {
        directory::check(data, Purpose::Status)?;
        directory::check_control_plane(data)?;
    }
    let is_master = matches!(Settings::load(data), Ok(Some(it)) if it.control_plane.is_some());
    Ok((is_master || is_named).then(|| access::of_machine(data).flags().clone()))
}
