//! Checks pod egress to the user's targets, or else to the default gateway. Nothing is sent elsewhere.
//!
//! A probe that fails from the pod is repeated from the host, to locate the fault.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, bail};
use kijabi_common::ip::{Dual, Family, OfFamily as _};
use rustix::net::{SocketType, ipproto};
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::netns::Netns;
use super::{host, verdict};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
const PINGS: usize = 3;
/// RFC 792: an echo request with its checksum, and the identifier 1.
const ECHO: [u8; 8] = [8, 0, 0xf7, 0xfe, 0, 1, 0, 0];
/// The ICMPv6 equivalent (RFC 4443). The kernel fills in the checksum.
const ECHO_IPV6: [u8; 8] = [128, 0, 0, 0, 0, 1, 0, 0];
const REMEDY: &str = "look for a NetworkPolicy, a firewall that drops forwarded packets, or a missing \
                      masquerading rule in `nft list ruleset`";

/// `targets` are `HOST:PORT`. `families` are those of pods.
pub(super) async fn check(
    from: &Netns,
    families: Dual<Family>,
    targets: &[String],
) -> anyhow::Result<String> {
    if targets.is_empty() {
        return to_gateway(from, families).await;
    }
    let outcomes =
        futures::future::join_all(targets.iter().map(|it| to_target(from, families, it))).await;
    let failed: Vec<_> = outcomes.into_iter().filter_map(Result::err).collect();
    let failed: Vec<_> = failed.iter().map(|error| format!("{error:#}")).collect();
    verdict(&failed, format!("{} connects to {}", from.name, targets.join(", ")))
}

async fn to_target(from: &Netns, families: Dual<Family>, target: &str) -> anyhow::Result<()> {
    let found = tokio::net::lookup_host(target).await;
    let found: Vec<_> =
        found.with_context(|| format!("the machine cannot resolve {target}"))?.collect();
    let address = families.iter().find_map(|it| found.iter().find(|one| one.ip().family() == it));
    let address = *address.with_context(|| format!("{target} has no {families} address"))?;
    if host::connects(from, address).await? {
        return Ok(());
    }
    if host::connects(&Netns::machine(), address).await? {
        bail!("the machine connects to {target}, but {} does not: {REMEDY}", from.name);
    }
    bail!("not even the machine connects to {target}: check that, and the machine's routes")
}

async fn to_gateway(from: &Netns, families: Dual<Family>) -> anyhow::Result<String> {
    let of_family = |family: Family| family.pick(ipv4_gateway(), ipv6_gateway());
    let Some(gateway) = families.iter().find_map(of_family) else {
        return Ok("not tried: there is no default gateway; --egress names a target".to_owned());
    };
    if pings(from, gateway).await? {
        return Ok(format!("{} reaches the gateway {gateway}", from.name));
    }
    if pings(&Netns::machine(), gateway).await? {
        bail!("the machine reaches the gateway {gateway}, but {} does not: {REMEDY}", from.name);
    }
    Ok(format!("not tried: the gateway {gateway} answers no ping; --egress names a target"))
}

/// The first default route's gateway in the kernel's table.
fn ipv4_gateway() -> Option<IpAddr> {
    let routes = procfs::net::route().ok()?;
    let default = routes.iter().find(|it| it.mask.is_unspecified() && !it.gateway.is_unspecified());
    Some(default?.gateway.into())
}

/// The IPv6 default gateway. A link-local one is unreachable from another link.
fn ipv6_gateway() -> Option<IpAddr> {
    let routes = std::fs::read_to_string("/proc/net/ipv6_route").ok()?;
    routes.lines().find_map(|line| {
        let [_, "00", _, _, gateway, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            return None;
        };
        let gateway = Family::V6.address(u128::from_str_radix(gateway, 16).ok()?);
        (!gateway.is_unspecified() && !kijabi_common::ip::is_link_local(gateway)).then_some(gateway)
    })
}

async fn pings(from: &Netns, target: IpAddr) -> anyhow::Result<bool> {
    let family = target.family();
    let socket = from
        .socket(family, SocketType::RAW, Some(family.pick(ipproto::ICMP, ipproto::ICMPV6)))
        .context("cannot ping")?;
    let socket = UdpSocket::from_std(socket.into())?;
    let mut packet = [0; 128];
    for _ in 0..PINGS {
        let replied = async {
            socket.connect((target, 0)).await?;
            socket.send(&family.pick(ECHO, ECHO_IPV6)).await?;
            // In IPv4 it comes with its IP header. Type 0 or 129 is the reply.
            loop {
                socket.recv(&mut packet).await?;
                if family.pick(packet[usize::from(packet[0] & 0xf) * 4] == 0, packet[0] == 129) {
                    return std::io::Result::Ok(());
                }
            }
        };
        if matches!(timeout(RESPONSE_TIMEOUT, replied).await, Ok(Ok(()))) {
            return Ok(true);
        }
    }
    Ok(false)
}
