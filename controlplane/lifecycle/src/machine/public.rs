//! `--public-interface`: the interfaces on which the cluster's own ports are closed.

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use kijabi_network::private_ports::{self, PrivatePorts};

use super::settings::Settings;
use super::{address_state, layout};

pub const FILE: &str = "public-interfaces";
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);

/// Fails unless the machine has these interfaces, and its own address elsewhere.
pub fn check(interfaces: &[String], settings: &Settings) -> anyhow::Result<()> {
    for name in interfaces {
        private_ports::check_name(name)?;
        let is_there = address_state::assigned().iter().any(|it| it.device == *name);
        ensure!(
            is_there,
            "--public-interface: this machine has no interface {name} with an address"
        );
        check_apart(name, settings)?;
    }
    Ok(())
}

fn check_apart(name: &str, settings: &Settings) -> anyhow::Result<()> {
    ensure!(
        address_state::device_of(settings.node_ip, &address_state::assigned()) != Some(name),
        "the public interface {name} has this machine's address {}, at which the others need its ports: \
         name the private one with --node-ip",
        settings.node_ip
    );
    Ok(())
}

pub fn load(data: &Path) -> anyhow::Result<Vec<String>> {
    let text = match kijabi_common::config_text::read(data.join(FILE)) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        text => text.with_context(|| format!("cannot read {FILE}"))?,
    };
    let lines = text.lines().filter_map(|it| it.split('#').next());
    Ok(lines.flat_map(str::split_whitespace).map(str::to_owned).collect())
}

/// The configured interfaces that do not exist, for example after a typo or a hardware change.
pub fn missing(data: &Path) -> Vec<String> {
    let all = load(data).unwrap_or_default().into_iter();
    all.filter(|name| !super::offline::has_device(|it| it == name)).collect()
}

/// Closes the ports before anything listens. The returned future restores the rules after a flush.
pub async fn close(
    data: &Path,
    settings: &Settings,
) -> anyhow::Result<impl Future<Output = Infallible> + use<>> {
    let (interfaces, names) = (load(data)?, layout::network_names(data));
    let plane = settings
        .control_plane
        .iter()
        .flat_map(|it| [it.bind_port, it.store_client_port, it.store_peer_port]);
    let mut ports = PrivatePorts::new(&names, plane.chain([settings.kubelet_port]));
    if interfaces.is_empty() {
        // Without `nft`, there is nothing to remove.
        let _ = private_ports::remove(&names).await;
    } else {
        interfaces.iter().try_for_each(|it| check_apart(it, settings))?;
        ports.close_on(&interfaces).await.with_context(|| format!("cannot apply {FILE}"))?;
    }
    Ok(async move {
        if interfaces.is_empty() {
            return std::future::pending().await;
        }
        loop {
            tokio::time::sleep(REPAIR_INTERVAL).await;
            if let Err(error) = ports.close_on(&interfaces).await {
                tracing::error!(%error, "the cluster's ports may be open on a public interface");
            }
        }
    })
}
