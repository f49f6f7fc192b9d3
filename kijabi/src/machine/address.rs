//! This machine's address, and what happens when it changes.
//!
//! A machine that loses its address moves to one that has newly appeared on the same device. A worker
//! that was not given an address also takes whichever one reaches an API server.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use kijabi_common::ip::{Dual, Family, IpNet, OfFamily as _};

use super::place::{self, Place};
use super::servers::Servers;
use super::settings::Settings;

/// How often a running machine checks that it still has its address.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// The address that this machine reaches `server` from. Nothing is sent.
pub(crate) fn toward(server: SocketAddr) -> Option<IpAddr> {
    let family = server.ip().family();
    let socket = UdpSocket::bind((family.unspecified(), 0)).ok()?;
    socket.connect(server).ok()?;
    let own = Some(socket.local_addr().ok()?.ip()).filter(|own| !own.is_loopback())?;
    // The kernel prefers a temporary IPv6 address.
    if own.is_ipv4() { Some(own) } else { place::companion(own, family, &place::assigned()) }
}

/// The address of this family that the default route leaves from.
pub(crate) fn by_default(family: Family) -> Option<IpAddr> {
    let far = family.pick("192.0.2.1:9", "[2001:db8::1]:9");
    toward(far.parse().ok()?)
}

/// The address that pods in these ranges need beside `first`: from its device, if that has one.
pub(crate) fn second(first: IpAddr, pods: Dual<IpNet>) -> Option<IpAddr> {
    let family = Some(first.family().other()).filter(|it| pods.has(*it))?;
    place::companion(first, family, &place::assigned()).or_else(|| by_default(family))
}

pub(crate) fn is_gone(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_err_and(|it| it.kind() == std::io::ErrorKind::AddrNotAvailable)
}

/// An error that says what to do if the machine has lost its address.
pub(crate) fn check(settings: &Settings) -> anyhow::Result<()> {
    ensure!(
        !is_gone(settings.node_ip),
        "this machine no longer has the address {}: give it back, or set node-ip in machine.yaml and \
         restart kijabi",
        settings.node_ip
    );
    Ok(())
}

/// An error unless the neighbours of a machine at `own` would look for `floating` beside it.
pub(crate) fn check_floating(floating: IpAddr, own: Dual<IpAddr>) -> anyhow::Result<()> {
    let own = own.led_by(floating.family()).first();
    let all = place::assigned();
    let net = all.iter().map(|one| one.net).find(|net| own == net.addr());
    let is_host = |net: &IpNet| ![net.addr(), net.network(), net.broadcast()].contains(&floating);
    ensure!(
        net.filter(is_host).is_some_and(|net| net.contains(&floating)),
        "--floating-address must be a free address in the subnet of {own}"
    );
    Ok(())
}

/// The address to move to, if the machine has lost its own and has a new one.
fn successor(data: &Path, settings: &Settings) -> Option<IpAddr> {
    if !is_gone(settings.node_ip) {
        return None;
    }
    let on_device = Place::load(data).successor(settings.node_ip, &place::assigned());
    if on_device.is_some() || !settings.follow_node_ip || settings.control_plane.is_some() {
        return on_device;
    }
    let servers = Servers::new(data, None, &settings.node_name).known(&settings.api_servers);
    servers.into_iter().find_map(toward)
}

/// Before the roles start: moves the machine to its new address. A control plane machine cannot
/// start without one.
pub(crate) fn settle(data: &Path, settings: &mut Settings) -> anyhow::Result<()> {
    if let Some(new) = successor(data, settings) {
        tracing::warn!(old = %settings.node_ip, %new, "this machine's address has changed");
        settings.node_ip = new;
        settings.save(data)?;
    }
    if settings.second_node_ip.is_none_or(is_gone)
        && let Some(new) = second(settings.node_ip, settings.cluster.pod_ranges()?)
    {
        tracing::info!(%new, "this machine has a new address of its second IP family");
        settings.second_node_ip = Some(new);
        settings.save(data)?;
    }
    let mut place = Place::load(data);
    place.note(settings.node_ip, &place::assigned());
    place.save(data)?;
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
