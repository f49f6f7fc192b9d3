//! The way to the pods of other nodes: plain routes on one network, VXLAN (RFC 7348) between them.
//!
//! Owns: the routes with this agent's protocol number, and the tunnel's device. Must not know:
//! single pods. With another network plug-in, or on one machine, there is nothing to do here.

mod plan;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};
use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::Node;
use kijabi_common::tasks::Shutdown;
use kube::runtime::{WatchStreamExt as _, reflector, watcher};
use serde_json::Value;
use tokio::sync::watch;

use self::plan::{Local, Peer, Remote, Way};
use crate::Error;
use crate::command::command;

/// The routes of this agent are told from others by it; see `man 8 ip-route`, "proto".
const PROTOCOL: u8 = 75;
/// The tunnel's network identifier and UDP port, IANA's.
const VXLAN_ID: u32 = 75;
const VXLAN_PORT: u16 = 4789;
/// Nodes come and go in crowds; what comes within this time is done at once.
const SETTLE: Duration = Duration::from_millis(100);
/// Routes that somebody has removed come back after this time.
const AGAIN_EVERY: Duration = Duration::from_secs(60);

/// One node's place among the others.
#[derive(Clone, Debug)]
pub struct Routes {
    /// The name of the Node.
    pub node: String,
    /// Its address.
    pub address: Ipv4Addr,
    /// The pods of this node.
    pub pods: Ipv4Net,
    /// The range of all pods. Nothing outside it is routed.
    pub cluster: Option<Ipv4Net>,
    /// The name of the tunnel device.
    pub device: String,
    /// Is told which other nodes can answer DNS queries in place of this one.
    pub dns_standbys: watch::Sender<Vec<Ipv4Addr>>,
}

// === impl Routes ===

impl Routes {
    /// Keeps the routes until the shutdown. They stay then: containers go on.
    pub async fn run(self, client: kube::Client, shutdown: Shutdown) {
        let (nodes, writer) = reflector::store::<Node>();
        let watch = watcher(kube::Api::all(client), watcher::Config::default());
        // What routes need not: most of a Node.
        let watch = watch.default_backoff().modify(|node: &mut Node| {
            node.metadata.managed_fields = None;
            if let Some(status) = &mut node.status {
                (status.images, status.conditions) = (None, None);
            }
        });
        let mut changes = reflector(writer, watch).boxed();
        let mut done = None;
        loop {
            let changed = tokio::select! {
                () = shutdown.wait() => return,
                () = tokio::time::sleep(AGAIN_EVERY) => None,
                change = changes.next() => change,
            };
            if changed.is_some() {
                let settled = tokio::time::sleep(SETTLE);
                tokio::pin!(settled);
                while let Some(Some(_)) = tokio::select! {
                    () = &mut settled => None,
                    change = changes.next() => Some(change),
                } {}
            }
            // Only reading the changes fills the store: waiting for it here would be for ever.
            match nodes.wait_until_ready().now_or_never() {
                None => continue,
                Some(Err(_)) => return,
                Some(Ok(())) => {}
            }
            let state = nodes.state();
            let local = Local { name: &self.node, pods: self.pods, cluster: self.cluster };
            let wanted = plan::remotes(local, state.iter().map(AsRef::as_ref));
            let standbys = plan::dns_standbys(self.pods, &wanted);
            if *self.dns_standbys.borrow() != standbys {
                self.dns_standbys.send_replace(standbys);
            }
            if changed.is_some() && done.as_ref() == Some(&wanted) {
                continue;
            }
            match self.set(&wanted).await {
                Ok(()) => done = Some(wanted),
                Err(error) => tracing::warn!(%error, "the routes to other nodes' pods are not set"),
            }
        }
    }

    async fn set(&self, wanted: &[Remote]) -> Result<(), Error> {
        let mut peers = Vec::new();
        for Remote { pods, address, .. } in wanted {
            match way_to(*address).await {
                Ok(way) => peers.push(Peer { pods: *pods, address: *address, way }),
                // The other nodes still need their routes.
                Err(error) => tracing::warn!(%error, %address, "no route to a node"),
            }
        }
        if peers.iter().any(|peer| peer.way == Way::Tunnel) {
            self.make_tunnel().await?;
        }
        let forwards: String =
            peers.iter().filter_map(|it| plan::forward(it, &self.device)).collect();
        batch("bridge", &forwards).await?;
        let mut routes: String =
            peers.iter().map(|peer| plan::add(peer, &self.device, PROTOCOL)).collect();
        let wanted: BTreeSet<Ipv4Net> = wanted.iter().map(|it| it.pods).collect();
        let gone = own_routes().await?.into_iter().filter(|it| !wanted.contains(it));
        routes.extend(gone.map(|pods| format!("route del {pods} proto {PROTOCOL}\n")));
        batch("ip", &routes).await
    }

    async fn make_tunnel(&self) -> Result<(), Error> {
        let device = &self.device;
        if std::path::Path::new("/sys/class/net").join(device).exists() {
            return Ok(());
        }
        let (address, hardware) = (self.address, plan::hardware_address(self.address));
        let own = self.pods.network();
        // The kernel takes the tunnel's own header off what fits into a packet.
        batch(
            "ip",
            &format!(
                "link add {device} address {hardware} type vxlan id {VXLAN_ID} local {address} \
                 dstport {VXLAN_PORT} nolearning\n\
                 addr add {own}/32 dev {device}\n\
                 link set {device} up\n"
            ),
        )
        .await
    }
}

/// Removes the routes, once no agent runs here any more.
pub async fn remove() {
    let _ = batch("ip", &format!("route flush proto {PROTOCOL}\n")).await;
}

/// Whether the kernel would hand packets for `address` to a router.
async fn way_to(address: Ipv4Addr) -> Result<Way, Error> {
    let answer = ip_json(&["route", "get", &address.to_string()]).await?;
    Ok(if answer[0]["gateway"].is_string() { Way::Tunnel } else { Way::Direct })
}

/// The ranges that this agent has set routes for.
async fn own_routes() -> Result<Vec<Ipv4Net>, Error> {
    let answer = ip_json(&["route", "show", "proto", &PROTOCOL.to_string()]).await?;
    let routes = answer.as_array().into_iter().flatten();
    Ok(routes.filter_map(|route| plan::destination(route["dst"].as_str()?)).collect())
}

async fn ip_json(arguments: &[&str]) -> Result<Value, Error> {
    let output = command("ip").arg("-json").args(arguments).output().await;
    let output = output.map_err(Error::file("ip"))?;
    let failed =
        |reason: String| Error::Command { command: format!("ip {}", arguments.join(" ")), reason };
    if !output.status.success() {
        return Err(failed(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    if output.stdout.is_empty() {
        return Ok(Value::Null);
    }
    serde_json::from_slice(&output.stdout).map_err(|error| failed(error.to_string()))
}

/// Runs many commands of one program at once. One that fails does not stop the others.
async fn batch(program: &'static str, lines: &str) -> Result<(), Error> {
    if lines.is_empty() {
        return Ok(());
    }
    crate::command::with_input(program, &["-force", "-batch", "-"], lines).await
}
