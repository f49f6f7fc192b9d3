//! This machine's address, and what happens when it changes.
//!
//! A worker that was not given an address follows a new one. A control plane machine does not: the
//! store's other members have to agree to it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use anyhow::ensure;

use super::settings::Settings;
use crate::run::servers::Servers;

/// How often a running machine checks that it still has its address.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// The address that this machine reaches `server` from. Nothing is sent.
pub(crate) fn toward(server: SocketAddr) -> Option<IpAddr> {
    let any = if server.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        IpAddr::from(Ipv6Addr::UNSPECIFIED)
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(server).ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(|own| !own.is_loopback())
}

fn is_gone(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_err_and(|it| it.kind() == std::io::ErrorKind::AddrNotAvailable)
}

/// An error that says what to do if the machine has lost its address.
pub(crate) fn check(settings: &Settings) -> anyhow::Result<()> {
    let then = match settings.control_plane {
        Some(_) => "restart kijabi and run `kijabi status`, which prints how to tell the store",
        None => "restart kijabi",
    };
    ensure!(
        !is_gone(settings.node_ip),
        "this machine no longer has the address {}: give it back, or set node-ip in machine.yaml, {then}",
        settings.node_ip
    );
    Ok(())
}

/// The address to move to, if the machine follows its address and has a new one.
fn successor(data: &Path, settings: &Settings) -> Option<IpAddr> {
    if !settings.follow_node_ip || settings.control_plane.is_some() || !is_gone(settings.node_ip) {
        return None;
    }
    let servers = Servers::new(data, None, &settings.node_name).known(&settings.api_servers);
    servers.into_iter().find_map(toward)
}

/// Before the roles start: moves a worker to its new address. A control plane machine cannot start
/// without its own.
pub(crate) fn settle(data: &Path, settings: &mut Settings) -> anyhow::Result<()> {
    if let Some(new) = successor(data, settings) {
        tracing::warn!(old = %settings.node_ip, %new, "this machine's address has changed");
        settings.node_ip = new;
        settings.save(data)?;
    }
    if settings.control_plane.is_some() { check(settings) } else { Ok(()) }
}

/// Resolves when [`settle`] has a new address to move to. Any other loss of the address is logged.
pub(crate) async fn changed(data: &Path, settings: &Settings) {
    let mut is_logged = false;
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        if successor(data, settings).is_some() {
            return;
        }
        let checked = check(settings);
        if let (Err(error), false) = (&checked, is_logged) {
            tracing::error!("{error}");
        }
        is_logged = checked.is_err();
    }
}
