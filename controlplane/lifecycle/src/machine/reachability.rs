//! Probes whether other machines' ports are reachable from this one.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::Node;
use kijabi_common::clock;
use kijabi_common::ip::{self, Family, OfFamily as _};
use kube::ResourceExt as _;
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};

use super::api;

const ATTEMPTS: u32 = 3;
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(1);
/// For all attempts together.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
/// A longer round trip may be this machine's own load, so it is measured again.
const NEAR: Duration = Duration::from_millis(50);
/// The delay before trying a machine's next address, as in Happy Eyeballs.
const HEAD_START: Duration = Duration::from_millis(250);
const ADDRESSES_MAX: u32 = 2;
const DISCARD_PORT: u16 = 9;

/// A port of another machine.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[allow(clippy::unsafe_derive_deserialize, reason = "only inside tokio's macros")]
pub struct Target {
    pub machine: String,
    pub port: Port,
    /// Any of them will do.
    pub addresses: Vec<SocketAddr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Port {
    StorePeer,
    StoreClient,
    ApiServer,
    FloatingAddress,
    Agent,
    /// The machine's tunnel endpoint. A refused connection also proves that the tunnel works.
    PodNetwork,
}

impl Target {
    /// A node's agent. Behind NAT, only WireGuard leads there.
    pub fn agent(node: &Node) -> Option<Self> {
        let direct = api::agent_of(node).filter(|it| it.port() != 0 && is_remote(it.ip()))?;
        let tunnel = tunnel_end(node).filter(|it| it.is_ipv4() && uses_wireguard(node));
        let addresses = std::iter::once(direct).chain(tunnel).collect();
        Some(Self { machine: node.name_any(), port: Port::Agent, addresses })
    }

    /// `None` unless the node has the built-in pod network.
    pub fn pod_network(node: &Node) -> Option<Self> {
        Some(Self {
            port: Port::PodNetwork,
            addresses: vec![tunnel_end(node)?],
            ..Self::agent(node)?
        })
    }

    /// The address that answers first, and after how long.
    pub async fn first_answer(&self) -> Option<(SocketAddr, Duration)> {
        let attempts = FuturesUnordered::new();
        for (rank, at) in (0..ADDRESSES_MAX).zip(self.addresses.iter().copied()) {
            for attempt in 0..ATTEMPTS {
                attempts.push(async move {
                    sleep(HEAD_START * rank + ATTEMPT_INTERVAL * attempt).await;
                    Some((at, self.time(at).await?))
                });
            }
        }
        timeout(RESPONSE_TIMEOUT, attempts.filter_map(std::future::ready).next()).await.ok()?
    }

    /// `None` if it does not answer.
    pub async fn round_trip(&self) -> Option<Duration> {
        let (at, mut least) = self.first_answer().await?;
        for _ in 1..ATTEMPTS {
            if least > NEAR
                && let Ok(Some(again)) = timeout(least.min(ATTEMPT_INTERVAL), self.time(at)).await
            {
                least = least.min(again);
            }
        }
        Some(least)
    }

    async fn time(&self, at: SocketAddr) -> Option<Duration> {
        let began = clock::now();
        let has_arrived = |answer: io::Result<()>| {
            answer.err().is_none_or(|it| it.kind() == ErrorKind::ConnectionRefused)
        };
        let is_reached = match self.port {
            _ if !is_remote(at.ip()) => false,
            // A firewall may drop either, and the first address of an IPv6 range takes no TCP.
            Port::PodNetwork => tokio::select! {
                true = async { has_arrived(TcpStream::connect(at).await.map(drop)) } => true,
                true = async { has_arrived(send_datagram(at.ip()).await) } => true,
                else => false,
            },
            _ => TcpStream::connect(at).await.is_ok(),
        };
        is_reached.then(|| began.elapsed())
    }
}

/// Resolves with the ICMP error that comes back.
async fn send_datagram(to: IpAddr) -> io::Result<()> {
    let socket = UdpSocket::bind((to.family().unspecified(), 0)).await?;
    socket.connect((to, DISCARD_PORT)).await?;
    socket.send(&[0]).await?;
    socket.ready(Interest::ERROR).await?;
    Err(socket.take_error()?.unwrap_or_else(|| ErrorKind::Other.into()))
}

/// A Node may claim any address. Simulated ones are at loopback.
fn is_remote(address: IpAddr) -> bool {
    let it = address.to_canonical();
    !(it.is_loopback() || it.is_unspecified() || it.is_multicast() || ip::is_link_local(it))
}

fn backend(node: &Node) -> Option<&str> {
    node.annotations().get("kijabi.io/pod-network").map(String::as_str)
}

pub fn uses_wireguard(node: &Node) -> bool {
    backend(node) == Some("wireguard")
}

/// The agent's port at the node's address in the pod network.
fn tunnel_end(node: &Node) -> Option<SocketAddr> {
    let pods = backend(node).and(node.spec.as_ref()).and_then(kijabi_network::nodes::pod_ranges)?;
    let address = pods.led_by(Family::V4).first().network();
    is_remote(address).then_some(SocketAddr::new(address, api::agent_of(node)?.port()))
}

/// The Node's `ExternalIP` in the family of its first address.
pub fn external_address(node: &Node) -> Option<IpAddr> {
    let own = api::agent_of(node)?.ip();
    let all =
        node.status.as_ref()?.addresses.iter().flatten().filter(|it| it.type_ == "ExternalIP");
    let mut all = all.filter_map(|it| it.address.parse::<IpAddr>().ok());
    all.find(|it| *it != own && it.family() == own.family() && is_remote(*it))
}

/// The administrator's settings for a Node's agent, at the address that this machine reaches.
pub async fn agent_config(data: &Path, node: &Node) -> anyhow::Result<kube::Config> {
    let mut address = api::agent_of(node);
    if let Some(target) = Target::agent(node).filter(|it| it.addresses.len() > 1)
        && let Some((at, _)) = target.first_answer().await
    {
        address = Some(at);
    }
    let mut config = api::admin_config(data, address.context("its Node has no address")?).await?;
    config.tls_server_name = Some(node.name_any());
    Ok(config)
}

/// Whether a Node is Ready and not suspected by the failure detector.
pub fn is_up(node: &Node) -> bool {
    api::ready(node).is_ok() && !kijabi_controllers::suspects::is_suspected(node)
}

pub fn is_master(node: &Node) -> bool {
    node.labels().contains_key(kijabi_model::well_known::CONTROL_PLANE)
}

/// What to check if the pod network does not lead to this Node.
pub fn pod_network_remedy(node: &Node) -> &'static str {
    match backend(node) {
        Some("wireguard") => {
            "open UDP port 51820 between them; across NAT, one side needs that port at its --node-external-ip"
        }
        Some("host-gw") => "let pods' addresses and UDP port 4789 pass between them",
        _ => "open UDP port 4789 between them; across NAT, only WireGuard works",
    }
}
