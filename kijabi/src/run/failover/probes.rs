//! TCP probes of a node's agent and pods. The kernel answers them, however busy its processes and its
//! disk are.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::ListParams;
use kube::{Api, Client};
use tokio::net::TcpStream;
use tokio::time::timeout;

const ANSWER_MAX: Duration = Duration::from_millis(900);
const LIST_MAX: Duration = Duration::from_secs(2);
/// Pods that are probed on one node.
const PODS_MAX: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Accepted,
    Refused,
    Silent,
    /// This machine could not ask.
    Unknown,
}

pub(super) async fn connect(at: SocketAddr) -> Answer {
    let connected = timeout(ANSWER_MAX, TcpStream::connect(at)).await;
    match connected.map(|it| it.map_err(|error| error.kind())) {
        Ok(Ok(_)) => Answer::Accepted,
        Ok(Err(ErrorKind::ConnectionRefused)) => Answer::Refused,
        Ok(Err(ErrorKind::HostUnreachable)) | Err(_) => Answer::Silent,
        Ok(Err(_)) => Answer::Unknown,
    }
}

/// Pods outlive a restart of their agent, and a NetworkPolicy may keep them silent.
pub(super) fn is_down(agent: Answer, pods: &[Answer]) -> bool {
    match agent {
        Answer::Accepted | Answer::Unknown => false,
        Answer::Silent => !pods.contains(&Answer::Accepted),
        Answer::Refused => !pods.is_empty() && pods.iter().all(|pod| *pod == Answer::Refused),
    }
}

/// Some ready TCP endpoints of each node whose agent has stopped answering.
#[derive(Default)]
pub(super) struct Endpoints(BTreeMap<String, BTreeSet<SocketAddr>>);

impl Endpoints {
    /// They are listed once: without its agent, a node starts no pod.
    pub(super) async fn refresh(&mut self, client: &Client, nodes: BTreeSet<String>) {
        self.0.retain(|node, _| nodes.contains(node));
        if self.0.len() == nodes.len() {
            return;
        }
        // Only addresses of pods. Those of kube-system include the parts of the agent's own process.
        let params = ListParams::default()
            .labels("endpointslice.kubernetes.io/managed-by=endpointslice-controller.k8s.io")
            .fields("metadata.namespace!=kube-system")
            .match_any();
        let slices = Api::<EndpointSlice>::all(client.clone());
        let slices = timeout(LIST_MAX, slices.list(&params)).await.ok().and_then(Result::ok);
        for node in nodes {
            let found = slices.iter().flatten().filter_map(|slice| endpoint_on(slice, &node));
            let found = found.take(PODS_MAX).collect();
            self.0.entry(node).or_insert(found);
        }
    }

    pub(super) async fn probe(&self, node: &str) -> Vec<Answer> {
        join_all(self.0.get(node).cloned().unwrap_or_default().into_iter().map(connect)).await
    }
}

fn endpoint_on(slice: &EndpointSlice, node: &str) -> Option<SocketAddr> {
    let port =
        slice.ports.as_ref()?.iter().find(|it| it.protocol.as_deref() == Some("TCP"))?.port?;
    let endpoint = slice.endpoints.as_ref()?.iter().find(|it| {
        it.node_name.as_deref() == Some(node)
            && it.conditions.as_ref().is_some_and(|it| it.serving == Some(true))
    })?;
    Some(SocketAddr::new(endpoint.addresses.first()?.parse().ok()?, port.try_into().ok()?))
}
