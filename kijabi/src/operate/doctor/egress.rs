//! Whether pods get out of the cluster: to the targets that the user names, or else to the machine's
//! default gateway. Nothing is sent anywhere else.
//!
//! What fails from the pod is tried from the machine, which tells whose fault it is.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, bail};
use rustix::net::{SocketType, ipproto};
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::vantage::Vantage;
use super::{host, verdict};

const ANSWER_MAX: Duration = Duration::from_secs(1);
const PINGS: usize = 3;
/// RFC 792: an echo request with its checksum, and the identifier 1.
const ECHO: [u8; 8] = [8, 0, 0xf7, 0xfe, 0, 1, 0, 0];
const REMEDY: &str = "look for a NetworkPolicy, a firewall that drops forwarded packets, or a missing \
                      masquerading rule in `nft list ruleset`";

/// `targets` are `HOST:PORT`.
pub(super) async fn check(from: &Vantage, targets: &[String]) -> anyhow::Result<String> {
    if targets.is_empty() {
        return to_gateway(from).await;
    }
    let outcomes = futures::future::join_all(targets.iter().map(|it| to_target(from, it))).await;
    let failed: Vec<_> = outcomes.into_iter().filter_map(Result::err).collect();
    let failed: Vec<_> = failed.iter().map(|error| format!("{error:#}")).collect();
    verdict(&failed, format!("{} connects to {}", from.name, targets.join(", ")))
}

async fn to_target(from: &Vantage, target: &str) -> anyhow::Result<()> {
    let found = tokio::net::lookup_host(target).await;
    let mut found = found.with_context(|| format!("the machine cannot resolve {target}"))?;
    let address = found.find(SocketAddr::is_ipv4).context("it has no IPv4 address")?;
    if host::connects(from, address).await? {
        return Ok(());
    }
    if host::connects(&Vantage::machine(), address).await? {
        bail!("the machine connects to {target}, but {} does not: {REMEDY}", from.name);
    }
    bail!("not even the machine connects to {target}: check that, and the machine's routes")
}

async fn to_gateway(from: &Vantage) -> anyhow::Result<String> {
    let routes = std::fs::read_to_string("/proc/net/route").context("cannot read the routes")?;
    let Some(gateway) = gateway(&routes) else {
        return Ok("not tried: there is no default gateway; --egress names a target".to_owned());
    };
    if pings(from, gateway).await? {
        return Ok(format!("{} reaches the gateway {gateway}", from.name));
    }
    if pings(&Vantage::machine(), gateway).await? {
        bail!("the machine reaches the gateway {gateway}, but {} does not: {REMEDY}", from.name);
    }
    Ok(format!("not tried: the gateway {gateway} answers no ping; --egress names a target"))
}

/// The first default route's gateway in the kernel's table.
fn gateway(routes: &str) -> Option<Ipv4Addr> {
    routes.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, "00000000", gateway, _, _, _, _, "00000000", ..] = fields[..] else { return None };
        let gateway = Ipv4Addr::from(u32::from_str_radix(gateway, 16).ok()?.to_ne_bytes());
        (!gateway.is_unspecified()).then_some(gateway)
    })
}

async fn pings(from: &Vantage, target: Ipv4Addr) -> anyhow::Result<bool> {
    let socket = from.socket(SocketType::RAW, Some(ipproto::ICMP)).context("cannot ping")?;
    let socket = UdpSocket::from_std(socket.into())?;
    let mut packet = [0; 128];
    for _ in 0..PINGS {
        let replied = async {
            socket.connect((target, 0)).await?;
            socket.send(&ECHO).await?;
            // It comes with its IP header; type 0 is the reply.
            loop {
                socket.recv(&mut packet).await?;
                if packet[usize::from(packet[0] & 0xf) * 4] == 0 {
                    return std::io::Result::Ok(());
                }
            }
        };
        if matches!(timeout(ANSWER_MAX, replied).await, Ok(Ok(()))) {
            return Ok(true);
        }
    }
    Ok(false)
}
