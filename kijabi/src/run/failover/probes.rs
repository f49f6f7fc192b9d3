//! TCP probes of a node's agent and pods. The kernel answers them, however busy its processes and its
//! disk are.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kijabi_common::tasks;
use kijabi_lifecycle::cluster::report;
use kijabi_lifecycle::machine::reachability::Target;
use kube::api::ListParams;
use kube::{Api, Client};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

const RESPONSE_TIMEOUT: Duration = Duration::from_millis(900);
const LATE_MAX: Duration = Duration::from_secs(3);
const HEAD_START: Duration = Duration::from_millis(50);
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// Pods that are probed on one node.
const PODS_MAX: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Accepted,
    Refused,
    Silent,
    /// The probe could not be sent.
    Unknown,
}

async fn connect(at: SocketAddr) -> Answer {
    timeout(RESPONSE_TIMEOUT, dial(at)).await.unwrap_or(Answer::Silent)
}

async fn dial(at: SocketAddr) -> Answer {
    match TcpStream::connect(at).await.map_err(|error| error.kind()) {
        Ok(_) => Answer::Accepted,
        Err(ErrorKind::ConnectionRefused) => Answer::Refused,
        Err(ErrorKind::HostUnreachable) => Answer::Silent,
        Err(_) => Answer::Unknown,
    }
}

/// A sign of life from outside a round: a late answer, or one to another control plane machine.
#[derive(Clone, Default)]
pub(super) struct Alive(Arc<AtomicBool>);

impl Alive {
    pub(super) fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }

    /// Probes an agent, and soon also through its `tunnel`. A round does not wait for a slow link.
    pub(super) async fn probe(&self, at: SocketAddr, tunnel: Option<SocketAddr>) -> Answer {
        let mut answer = Box::pin(async move {
            let Some(tunnel) = tunnel else { return dial(at).await };
            // Behind NAT, a refusal at the node's own address is another machine's.
            tokio::select! {
                Answer::Accepted = dial(at) => Answer::Accepted,
                it @ (Answer::Accepted | Answer::Refused) = sleep(HEAD_START).then(|()| dial(tunnel)) => it,
                else => Answer::Silent,
            }
        });
        if let Ok(answer) = timeout(RESPONSE_TIMEOUT, &mut answer).await {
            return answer;
        }
        self.set_if(answer.map(|it| it == Answer::Accepted));
        Answer::Silent
    }

    /// Asks the control plane machine `witness` to probe the agent of `node`.
    pub(super) fn consult(&self, data: PathBuf, witness: Arc<Node>, node: &Node) {
        let targets = Vec::from_iter(Target::agent(node));
        self.set_if(async move {
            let told = report::ask(&data, &witness, &targets).await.ok().flatten();
            told.is_some_and(|it| it.paths.iter().any(|path| path.round_trip_ms.is_some()))
        });
    }

    fn set_if(&self, evidence: impl Future<Output = bool> + Send + 'static) {
        let flag = self.0.clone();
        tasks::detach("sign-of-life", async move {
            flag.fetch_or(timeout(LATE_MAX, evidence).await == Ok(true), Ordering::Relaxed);
        });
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
        let slices = timeout(LIST_TIMEOUT, slices.list(&params)).await.ok().and_then(Result::ok);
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
