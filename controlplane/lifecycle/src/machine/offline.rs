//! Keeps a sole control plane machine's address on a local device while its interface has none, so
//! that its roles and pods still reach the API.

use std::net::IpAddr;
use std::path::Path;

use kijabi_network::interfaces;

use super::address_state::{self, AddressState, OFFLINE_DEVICE};
use super::layout;

fn device(data: &Path) -> String {
    format!("{OFFLINE_DEVICE}{}", layout::network_names(data).id)
}

/// Whether any device has such a name.
pub(super) fn has_device(is_wanted: impl Fn(&str) -> bool) -> bool {
    procfs::net::dev_status().is_ok_and(|all| all.keys().any(|name| is_wanted(name)))
}

/// Holds the `lost` address if that is safe, and otherwise releases it. Returns whether it is held.
pub(super) async fn hold(data: &Path, lost: IpAddr) -> bool {
    let (state, all, name) = (AddressState::load(data), address_state::assigned(), device(data));
    let is_alone = state.store.as_ref().is_some_and(|it| it.peers.len() <= 1);
    // The kernel would answer ARP for it in that subnet, where it may be another machine's by now.
    if !is_alone || !state.is_awaited(lost, &all) || all.iter().any(|it| it.net.contains(&lost)) {
        release(data).await;
        return false;
    }
    if has_device(|it| it == name) {
        return true;
    }
    let Some(mtu) = interfaces::mtu(&state.device).await else { return false };
    let held = interfaces::add_unlinked(&name, mtu, lost).await;
    match &held {
        Ok(()) => {
            tracing::warn!(%lost, device = state.device, "running offline until the address is back");
        }
        Err(error) => {
            tracing::warn!(%error, "cannot run offline");
            release(data).await;
        }
    }
    held.is_ok()
}

/// Removes the device, if it is there.
pub async fn release(data: &Path) {
    let name = device(data);
    if has_device(|it| it == name)
        && let Err(error) = interfaces::remove(&name).await
    {
        tracing::warn!(%error, "cannot remove the device that held this machine's address");
    }
}
