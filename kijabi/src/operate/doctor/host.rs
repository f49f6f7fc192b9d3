//! Checks of this machine's disk and network paths.

use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use kijabi_common::ip::{self, OfFamily as _};
use kijabi_common::{clock, tasks};
use kijabi_lifecycle::machine::layout;
use kijabi_lifecycle::machine::settings::Settings;
use rustix::fs::{Mode, OFlags};
use rustix::net::{SocketType, sockopt};
use tokio::io::Interest;
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::timeout;

use super::netns::Netns;
use crate::run::up;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const SYNCS: usize = 50;
/// A slow disk gets fewer syncs, so that it is reported before the check times out.
const MEASURE_MAX: Duration = Duration::from_secs(5);
/// Half of the store's default heartbeat interval.
const SYNC_MAX: Duration = Duration::from_millis(50);
/// The port of the discard protocol, where nothing listens in a pod.
const CLOSED_PORT: u16 = 9;
const UDP_HEADER_BYTES: usize = 8;

/// Times small writes with `fdatasync`, like those of the WAL, in an unlinked file.
pub(super) async fn disk(data: &Path) -> anyhow::Result<String> {
    let store = data.join(layout::STORE_DIR);
    let measured = tasks::blocking(move || {
        let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        let mut file = File::from(rustix::fs::open(&store, flags, Mode::RUSR)?);
        let mut times: Vec<Duration> = Vec::new();
        while times.len() < SYNCS && times.iter().sum::<Duration>() < MEASURE_MAX {
            let start = clock::now();
            file.write_all(&[1; 2_048])?;
            file.sync_data()?;
            times.push(start.elapsed());
        }
        times.sort_unstable();
        anyhow::Ok(times[times.len() * 9 / 10])
    });
    let time = measured.await.context("the measurement panicked")?.context("cannot measure")?;
    let found = format!("9 of 10 syncs take up to {time:.1?}");
    ensure!(time <= SYNC_MAX, "{found}, which slows every write: give the store a faster disk");
    Ok(found)
}

/// Whether a TCP connection is accepted.
pub(super) async fn connects(from: &Netns, to: SocketAddr) -> anyhow::Result<bool> {
    let socket =
        from.socket(to.ip().family(), SocketType::STREAM, None).context("cannot open a socket")?;
    let socket = TcpSocket::from_std_stream(socket.into());
    Ok(matches!(timeout(RESPONSE_TIMEOUT, socket.connect(to)).await, Ok(Ok(_))))
}

pub(super) async fn service(from: &Netns, settings: &Settings) -> anyhow::Result<String> {
    let address = settings.cluster.service_ranges()?.api_address();
    let address = SocketAddr::new(address, 443);
    ensure!(
        connects(from, address).await?,
        "the Service default/kubernetes ({address}) takes no connection from {}: look for \
         Kijabi's tables in `nft list tables`, a default route, a firewall or a NetworkPolicy",
        from.name
    );
    Ok(format!("{address} takes connections from {}", from.name))
}

pub(super) async fn dns(from: &Netns, settings: &Settings) -> anyhow::Result<String> {
    let servers = up::dns_address(&settings.cluster.service_cidr);
    let server = *servers.first().context("the service range has no room for DNS")?;
    let name = format!("kubernetes.default.svc.{}", settings.cluster.service_dns_domain);
    // RFC 1035: a header with one question, then the name, type A or AAAA and class IN.
    let mut query = vec![0x6b, 0x6a, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split_terminator('.') {
        query.push(label.len() as u8);
        query.extend(label.bytes());
    }
    query.extend([0, 0, server.family().pick(1, 28), 0, 1]);
    let socket = connect(from, server, 53).await?;
    socket.send(&query).await?;
    let mut answer = [0; 512];
    let Ok(Ok(length)) = timeout(RESPONSE_TIMEOUT, socket.recv(&mut answer)).await else {
        bail!(
            "the cluster's DNS ({server}) does not answer {}: see the Service kube-system/kube-dns, \
             the machine's firewall and NetworkPolicies",
            from.name
        );
    };
    let address = settings.cluster.service_ranges()?.api_address();
    let records = answer.get(query.len()..length).unwrap_or_default();
    ensure!(
        records
            .windows(usize::from(address.family().bits() / 8))
            .any(|bytes| bytes == ip::octets(address)),
        "the cluster's DNS ({server}) does not resolve {name} to {address}"
    );
    Ok(format!("{server} resolves {name} for {}", from.name))
}

async fn connect(from: &Netns, address: IpAddr, port: u16) -> std::io::Result<UdpSocket> {
    let socket =
        UdpSocket::from_std(from.socket(address.family(), SocketType::DGRAM, None)?.into())?;
    socket.connect((address, port)).await?;
    Ok(socket)
}

/// Sends a small and a full-size packet to a pod, whose kernel answers "port unreachable". Returns
/// the path's MTU.
pub(super) async fn reach(from: &Netns, pod: IpAddr) -> anyhow::Result<usize> {
    let socket = connect(from, pod, CLOSED_PORT).await?;
    let mtu =
        if pod.is_ipv4() { sockopt::ip_mtu(&socket) } else { sockopt::ipv6_mtu(&socket) }? as usize;
    let is_answered = async |bytes: usize| {
        socket.send(&vec![0; bytes]).await?;
        let _ = timeout(RESPONSE_TIMEOUT, socket.ready(Interest::ERROR)).await;
        let error = socket.take_error()?;
        // Clear the readiness, so that the next wait is for a new packet.
        let _ = socket.try_io(Interest::ERROR, || Err::<(), _>(ErrorKind::WouldBlock.into()));
        anyhow::Ok(error.is_some_and(|error| error.kind() == ErrorKind::ConnectionRefused))
    };
    ensure!(
        is_answered(1).await?,
        "no answer: look for a firewall between the machines, or a NetworkPolicy"
    );
    ensure!(
        is_answered(mtu.saturating_sub(UDP_HEADER_BYTES + pod.family().pick(20, 40))).await?,
        "small packets arrive, but not those of {mtu} bytes: lower the MTU of the machines' interfaces"
    );
    Ok(mtu)
}
