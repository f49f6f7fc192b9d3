//! Addresses of load balancers for which this node answers on its local network.
//!
//! Owns: a device that has exactly those addresses; the kernel answers ARP for all that it has, on
//! whichever device it is asked. Must not know: who chose the node; an annotation of the service says
//! it. Where the connections go is the proxy's affair.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use kijabi_client::ANNOUNCED_BY;
use kijabi_common::clock;
use kijabi_common::tasks::Shutdown;

use crate::command::{command, output};
use crate::services::{Directory, has_node_addresses};
use crate::{Error, Monitor, arp};

/// Between two looks at what has changed.
const PAUSE: Duration = Duration::from_millis(100);
/// How often the device is looked at though nothing changed.
const LOOK_EVERY: Duration = Duration::from_secs(60);
/// Seconds for which the kernel has an address: some looks.
const LIFETIME: &str = "150";

/// The addresses of one node.
#[derive(Debug)]
pub struct Balancers {
    /// The name of the Node.
    pub node: String,
    /// The name of the device; it is made when it is needed.
    pub device: String,
    /// The Services.
    pub directory: Directory,
}

// === impl Balancers ===

impl Balancers {
    /// Keeps the addresses until the shutdown. They stay for a moment then, as connections do.
    pub async fn run(self, monitor: Arc<Monitor>, shutdown: Shutdown) {
        let (changes, mut links) = (self.directory.changes(), monitor.links());
        tokio::select! {
            () = shutdown.wait() => return,
            () = self.directory.wait_synced() => {}
        }
        let (mut known, mut look_at) = (None, clock::now());
        loop {
            let _ = changes.take();
            let (wanted, now) = (self.wanted(), clock::now());
            let outcome = if known.as_ref() != Some(&wanted) || now >= look_at {
                look_at = now + LOOK_EVERY;
                self.set(&wanted).await
            } else {
                Ok(Vec::new())
            };
            known = outcome.is_ok().then_some(wanted);
            match outcome {
                Ok(new) if !new.is_empty() => {
                    tracing::info!(addresses = ?new, "announcing load balancer addresses");
                    tokio::select! {
                        () = shutdown.wait() => return,
                        () = arp::announce(&new) => {}
                    }
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "cannot set load balancer addresses"),
            }
            tokio::select! {
                () = shutdown.wait() => return,
                () = changes.wait() => tokio::time::sleep(PAUSE).await,
                () = tokio::time::sleep_until(look_at) => {}
                _ = links.changed() => {
                    // Renewing an address is a change, too.
                    if let Some(addresses) = known.as_ref().filter(|it| !it.is_empty())
                        && !self.has(addresses).await
                    {
                        known = None;
                    }
                }
            }
        }
    }

    fn wanted(&self) -> BTreeSet<Ipv4Addr> {
        let services = self.directory.announced_by(&self.node);
        services.iter().flat_map(|service| announced(service, &self.node)).collect()
    }

    async fn has(&self, addresses: &BTreeSet<Ipv4Addr>) -> bool {
        let listed = output("ip", &["-4", "-o", "address", "show", "dev", &self.device]).await;
        listed.is_ok_and(|it| addresses_in(&it) == *addresses)
    }

    /// Makes the device have exactly these addresses. The answer is which of them are new.
    async fn set(&self, wanted: &BTreeSet<Ipv4Addr>) -> Result<Vec<Ipv4Addr>, Error> {
        let device = self.device.as_str();
        let listed =
            command("ip").args(["-4", "-o", "address", "show", "dev", device]).output().await;
        let listed = listed.map_err(Error::file("ip"))?;
        if !listed.status.success() {
            if wanted.is_empty() {
                return Ok(Vec::new());
            }
            ip(&["link", "add", device, "type", "bridge"]).await?;
            ip(&["link", "set", device, "up"]).await?;
        }
        let present = addresses_in(&String::from_utf8_lossy(&listed.stdout));
        for address in present.difference(wanted) {
            ip(&["address", "delete", &format!("{address}/32"), "dev", device]).await?;
        }
        let new: Vec<Ipv4Addr> = wanted.difference(&present).copied().collect();
        // The kernel drops what no agent renews: another node answers then.
        for address in wanted {
            let address = format!("{address}/32");
            let (valid, preferred) = (["valid_lft", LIFETIME], ["preferred_lft", LIFETIME]);
            let what = ["address", "replace", &address, "dev", device];
            ip(&[&what[..], &valid, &preferred].concat()).await?;
        }
        Ok(new)
    }
}

/// The addresses of a service for which `node` answers.
fn announced(service: &Service, node: &str) -> Vec<Ipv4Addr> {
    let by = service.metadata.annotations.as_ref().and_then(|all| all.get(ANNOUNCED_BY));
    let is_balancer =
        service.spec.as_ref().is_some_and(|spec| spec.type_.as_deref() == Some("LoadBalancer"));
    if !is_balancer || has_node_addresses(service) || by.map(String::as_str) != Some(node) {
        return Vec::new();
    }
    let status = service.status.as_ref().and_then(|it| it.load_balancer.as_ref());
    let ingress = status.into_iter().flat_map(|it| it.ingress.iter().flatten());
    ingress.filter_map(|one| one.ip.as_ref()?.parse().ok()).collect()
}

/// The addresses in what `ip -o address` prints.
fn addresses_in(text: &str) -> BTreeSet<Ipv4Addr> {
    let of_line = |line: &str| {
        let mut words = line.split_whitespace().skip_while(|word| *word != "inet");
        words.nth(1)?.split('/').next()?.parse().ok()
    };
    text.lines().filter_map(of_line).collect()
}

async fn ip(arguments: &[&str]) -> Result<(), Error> {
    output("ip", arguments).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_the_node_that_is_named_answers() {
        let service = |type_: &str| {
            serde_json::from_value(json!({"metadata": {"annotations": {ANNOUNCED_BY: "here"}},
                "spec": {"type": type_}, "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.7"}]}}}))
            .unwrap()
        };
        assert_eq!(announced(&service("LoadBalancer"), "here"), [Ipv4Addr::new(192, 0, 2, 7)]);
        assert!(announced(&service("LoadBalancer"), "there").is_empty());
        assert!(announced(&service("ClusterIP"), "here").is_empty());
        // The owner of a Service can write the annotation, and must not move a node's address by it.
        let mut on_nodes: Service = service("LoadBalancer");
        let condition = json!([{"type": "kijabi.io/NodeAddresses", "status": "True", "reason": "",
            "message": "", "lastTransitionTime": "2020-01-01T00:00:00Z"}]);
        on_nodes.status.as_mut().unwrap().conditions = serde_json::from_value(condition).unwrap();
        assert!(announced(&on_nodes, "here").is_empty());
    }

    #[test]
    fn addresses_are_read_as_ip_prints_them() {
        let text = "7: kjl1    inet 192.0.2.7/32 scope global kjl1\\       valid_lft forever\n\
                    7: kjl1    inet 192.0.2.9/32 scope global kjl1\\       valid_lft forever\n";
        let wanted = [Ipv4Addr::new(192, 0, 2, 7), Ipv4Addr::new(192, 0, 2, 9)];
        assert_eq!(addresses_in(text), wanted.into());
        assert!(addresses_in("").is_empty());
    }
}
