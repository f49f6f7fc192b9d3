//! Detects this machine's IP address and follows changes to it.
//!
//! A machine that loses its address moves to one that newly appears on the same interface. A worker
//! without a configured address also moves to another interface if it reaches an API server there,
//! and returns as soon as the first interface works again.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use kijabi_common::clock;
use kijabi_common::ip::{Dual, Family, IpNet, OfFamily as _};

use super::address_state::{self, AddressState};
use super::identity::NodeIdentity;
use super::servers::Servers;
use super::settings::Settings;
use super::{api, offline, public};

/// How often a running machine checks that it still has its address.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a running worker waits for its address before it tries another device.
const ABSENCE_MAX: Duration = Duration::from_secs(30);

/// The source address for reaching `server`. Nothing is sent.
pub fn toward(server: SocketAddr) -> Option<IpAddr> {
    let family = server.ip().family();
    let socket = UdpSocket::bind((family.unspecified(), 0)).ok()?;
    socket.connect(server).ok()?;
    let own = Some(socket.local_addr().ok()?.ip()).filter(|own| !own.is_loopback())?;
    // The kernel prefers a temporary IPv6 address.
    if own.is_ipv4() {
        Some(own)
    } else {
        address_state::companion(own, family, &address_state::assigned())
    }
}

/// The source address of this family's default route.
pub fn by_default(family: Family) -> Option<IpAddr> {
    let far = family.pick("192.0.2.1:9", "[2001:db8::1]:9");
    toward(far.parse().ok()?)
}

/// The second-family address that dual-stack pods need, preferably from the interface of `first`.
pub fn second(first: IpAddr, pods: Dual<IpNet>) -> Option<IpAddr> {
    let family = Some(first.family().other()).filter(|it| pods.has(*it))?;
    address_state::companion(first, family, &address_state::assigned())
        .or_else(|| by_default(family))
}

pub fn is_gone(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_err_and(|it| it.kind() == std::io::ErrorKind::AddrNotAvailable)
        || (offline::has_device(|it| it.starts_with(address_state::OFFLINE_DEVICE))
            && address_state::device_of(address, &address_state::assigned()).is_none())
}

/// An error that says what to do if the machine has lost its address.
pub fn check(settings: &Settings) -> anyhow::Result<()> {
    ensure!(
        !is_gone(settings.node_ip),
        "this machine no longer has the address {}: give it back, or set node-ip in machine.yaml and \
         restart kijabi",
        settings.node_ip
    );
    Ok(())
}

/// Fails unless `floating` is on-link for the neighbours of a machine at `own`.
pub fn check_floating(floating: IpAddr, own: Dual<IpAddr>) -> anyhow::Result<()> {
    let own = own.led_by(floating.family()).first();
    let all = address_state::assigned();
    let net = all.iter().map(|one| one.net).find(|net| own == net.addr());
    let is_host = |net: &IpNet| ![net.addr(), net.network(), net.broadcast()].contains(&floating);
    ensure!(
        net.filter(is_host).is_some_and(|net| net.contains(&floating)),
        "--floating-address must be a free address in the subnet of {own}"
    );
    Ok(())
}

/// The address to move to. Unless `may_leave`, only its current or original interface is considered.
async fn successor(data: &Path, settings: &Settings, may_leave: bool) -> Option<IpAddr> {
    let (state, own) = (AddressState::load(data), settings.node_ip);
    let (is_lost, home) = (is_gone(own), state.home(own));
    let servers = Servers::new(data, None, &settings.node_name);
    let mut known = servers.known(&settings.api_servers);
    if !is_lost && (home.is_none() || known.iter().all(|server| toward(*server) == Some(own))) {
        return None;
    }
    let all = address_state::assigned();
    let on_device = state.successor(own, &all).filter(|_| is_lost);
    if on_device.is_some() || !settings.follow_node_ip || settings.control_plane.is_some() {
        return on_device;
    }
    let closed = public::load(data).unwrap_or_default();
    let source = |server: SocketAddr| {
        let new = toward(server).filter(|new| *new != own && new.family() == own.family())?;
        let device = address_state::device_of(new, &all);
        let is_open = closed.iter().all(|it| Some(&**it) != device);
        ((home.is_some() && device == home) || (is_lost && may_leave && is_open)).then_some(new)
    };
    known.retain(|server| source(*server).is_some());
    // A route proves nothing: the default one leads to every address.
    source(api::first_ready(known, &NodeIdentity::new(data).ca_pem().ok()?).await?)
}

/// A new address of the second family. A lost one is replaced only on its own device, which may
/// just be late.
fn second_successor(
    settings: &Settings,
    state: &AddressState,
    all: &[address_state::Assigned],
) -> anyhow::Result<Option<IpAddr>> {
    if is_gone(settings.node_ip) || !settings.second_node_ip.is_none_or(is_gone) {
        return Ok(None);
    }
    let device = state.second_device.as_deref().filter(|_| settings.second_node_ip.is_some());
    let usual = second(settings.node_ip, settings.cluster.pod_ranges()?);
    let mut found = usual.into_iter().chain(usual.and_then(|it| by_default(it.family())));
    // If it shared the first address's device, it follows that to a new one.
    let moved_to =
        address_state::device_of(settings.node_ip, all).filter(|_| device == Some(&state.device));
    Ok(found
        .find(|new| device.is_none() || address_state::device_of(*new, all) == moved_to.or(device)))
}

/// Before the roles start: moves the machine to its new address. A control plane machine waits for
/// one that is late, unless it can run offline.
pub async fn settle(data: &Path, settings: &mut Settings) -> anyhow::Result<()> {
    let mut is_logged = false;
    loop {
        // Checked first, so that an address that appears just now is picked up in the next round.
        let is_late = is_gone(settings.node_ip)
            && AddressState::load(data).is_awaited(settings.node_ip, &address_state::assigned());
        take_successors(data, settings).await?;
        if settings.control_plane.is_none() || is_usable(data, settings.node_ip).await {
            return Ok(());
        }
        if !is_late {
            return check(settings);
        }
        if !std::mem::replace(&mut is_logged, true) {
            tracing::warn!(address = %settings.node_ip, "waiting for this machine's address");
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Whether a control plane machine has its address, if only offline.
async fn is_usable(data: &Path, address: IpAddr) -> bool {
    if is_gone(address) {
        return offline::hold(data, address).await;
    }
    offline::release(data).await;
    true
}

async fn take_successors(data: &Path, settings: &mut Settings) -> anyhow::Result<()> {
    let new = successor(data, settings, true).await;
    let (mut state, all) = (AddressState::edit(data), address_state::assigned());
    if let Some(new) = new {
        tracing::warn!(old = %settings.node_ip, %new, "this machine's address has changed");
        if state.note_move(settings.node_ip, new, &all) {
            let beside =
                |old: IpAddr| address_state::companion(new, old.family(), &all).unwrap_or(old);
            settings.second_node_ip = settings.second_node_ip.map(beside);
        }
        // Record the old address first.
        state.save()?;
        settings.node_ip = new;
        save(data, settings)?;
    }
    if let Some(new) = second_successor(settings, &state, &all)? {
        tracing::info!(%new, "this machine has a new address of its second IP family");
        settings.second_node_ip = Some(new);
        save(data, settings)?;
    }
    if let Some(device) = settings.second_node_ip.and_then(|it| address_state::device_of(it, &all))
    {
        state.second_device = Some(device.to_owned());
    }
    state.note(settings.node_ip, &all);
    state.save()
}

/// The file's backup schedule may be newer than this process, and an old one would count as an edit.
fn save(data: &Path, settings: &mut Settings) -> anyhow::Result<()> {
    let saved = Settings::load(data).ok().flatten().and_then(|it| it.control_plane);
    if let Some((plane, saved)) = settings.control_plane.as_mut().zip(saved) {
        plane.backup = saved.backup;
    }
    settings.save(data)
}

/// Resolves when [`settle`] has a new address to move to. Any other loss of the address is logged.
pub async fn changed(data: &Path, settings: &Settings) {
    let (mut is_logged, mut last_seen) = (false, clock::now());
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if !is_gone(settings.node_ip) {
            last_seen = clock::now();
        }
        if successor(data, settings, last_seen.elapsed() >= ABSENCE_MAX).await.is_some() {
            return;
        }
        if settings.second_node_ip.is_some_and(is_gone)
            && let Ok(Some(new)) =
                second_successor(settings, &AddressState::load(data), &address_state::assigned())
            && !is_gone(new)
        {
            return;
        }
        if settings.control_plane.is_some() {
            is_usable(data, settings.node_ip).await;
        }
        let checked = check(settings);
        if let (Err(error), false) = (&checked, is_logged) {
            tracing::error!("{error}");
        }
        is_logged = checked.is_err();
    }
}
