//! The network namespace that the doctor probes from: a pod's, or else the host's.
//!
//! On a control plane machine it starts a temporary pod on each node, with the pause image that
//! every node has. A worker may not create pods, so it uses a running one.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use kijabi_common::ip::Family;
use kijabi_common::{clock, rng};
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::{Api, Client, ResourceExt as _};
use rustix::net::{AddressFamily, Protocol, SocketFlags, SocketType};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::json;

use super::cluster;

const LABEL: &str = "kijabi.io/doctor";
/// Nodes that get a pod.
const PODS_MAX: usize = 20;
const START_TIMEOUT: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(200);
/// The pods of an interrupted run end by themselves.
const LIFE_SECONDS: u32 = 300;

/// A network namespace.
pub(super) struct Netns {
    namespace: Option<File>,
    /// Such as `pod default/web`.
    pub(super) name: String,
}

impl Netns {
    pub(super) fn machine() -> Self {
        Self { namespace: None, name: "the machine".to_owned() }
    }

    /// The namespace of the first of these pods that has one on this machine.
    pub(super) fn of_any(pods: &[Pod]) -> Option<Self> {
        pods.iter().find_map(|pod| {
            let name = format!("pod {}/{}", pod.namespace()?, pod.name_any());
            Some(Self { namespace: Some(namespace_of(&pod.uid()?)?), name })
        })
    }

    /// Opens a non-blocking socket in the namespace.
    pub(super) fn socket(
        &self,
        family: Family,
        kind: SocketType,
        of: Option<Protocol>,
    ) -> io::Result<OwnedFd> {
        // Switching back may fail, so use a throwaway thread. The socket stays in the namespace.
        let make = || {
            if let Some(namespace) = &self.namespace {
                move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
            }
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            rustix::net::socket_with(
                family.pick(AddressFamily::INET, AddressFamily::INET6),
                kind,
                flags,
                of,
            )
        };
        let made = std::thread::scope(|scope| scope.spawn(make).join());
        Ok(made.map_err(|_| io::Error::other("the thread panicked"))??)
    }
}

/// The network namespace of a process in the pod's cgroup, unless that is the machine's.
fn namespace_of(uid: &str) -> Option<File> {
    let own = std::fs::metadata("/proc/self/ns/net").ok()?.ino();
    // The systemd cgroup driver uses underscores.
    let names = [format!("pod{uid}"), format!("pod{}", uid.replace('-', "_"))];
    procfs::process::all_processes().ok()?.flatten().find_map(|process| {
        let mut cgroups = process.cgroups().ok()?.into_iter();
        cgroups.find(|it| names.iter().any(|name| it.pathname.contains(name)))?;
        let namespace = process.open_relative("ns/net").ok()?;
        (namespace.metadata().ok()?.ino() != own).then_some(namespace)
    })
}

/// The pods that run on a node.
pub(super) async fn running(client: &Client, node: &str) -> anyhow::Result<Vec<Pod>> {
    let here = ListParams::default().fields(&format!("spec.nodeName={node},status.phase=Running"));
    Ok(Api::<Pod>::all(client.clone()).list(&here).await?.items)
}

/// The pods of one run.
pub(super) struct TestPods {
    api: Api<Pod>,
    run: String,
}

impl TestPods {
    pub(super) fn new(client: &Client) -> Self {
        let api = Api::namespaced(client.clone(), "kube-system");
        Self { api, run: format!("{:x}", rng::positive_i64()) }
    }

    fn own(&self) -> ListParams {
        ListParams::default().labels(&format!("{LABEL}={}", self.run))
    }

    /// Starts one on each ready node, this one first, and waits for their addresses.
    pub(super) async fn start(&self, client: &Client, own: &str) -> anyhow::Result<String> {
        let left = ListParams::default().labels(LABEL).fields("status.phase=Failed");
        self.api.delete_collection(&DeleteParams::default(), &left).await?;
        let mut nodes = cluster::ready_nodes(client).await?;
        nodes.sort_by_key(|node| node != own);
        nodes.truncate(PODS_MAX);
        join_all(nodes.iter().map(|node| self.create(node)))
            .await
            .into_iter()
            .try_for_each(|it| it)?;
        let deadline = clock::now() + START_TIMEOUT;
        loop {
            let started = self.started().await?;
            let placed = started.iter().filter_map(|pod| pod.spec.as_ref()?.node_name.as_ref());
            let placed: Vec<&String> = placed.collect();
            let Some(late) = nodes.iter().find(|node| !placed.contains(node)) else {
                return Ok(format!("a pod starts on each of {} nodes", nodes.len()));
            };
            ensure!(
                clock::now() < deadline,
                "a pod on {late} gets no address: see `kubectl get events -n kube-system`"
            );
            tokio::time::sleep(POLL).await;
        }
    }

    async fn create(&self, node: &str) -> anyhow::Result<()> {
        let pod: Pod = kijabi_client::json::decode(&json!({
            "metadata": {"generateName": "kijabi-doctor-", "labels": {LABEL: self.run}},
            "spec": {
                "nodeName": node,
                "tolerations": [{"operator": "Exists"}],
                "activeDeadlineSeconds": LIFE_SECONDS,
                "terminationGracePeriodSeconds": 1,
                "automountServiceAccountToken": false,
                "securityContext": {
                    "runAsNonRoot": true,
                    "runAsUser": 65_535,
                    "seccompProfile": {"type": "RuntimeDefault"},
                },
                "containers": [{
                    "name": "pause",
                    "image": kijabi_agent::image::pause::NAME,
                    "imagePullPolicy": "Never",
                    "securityContext": {
                        "allowPrivilegeEscalation": false,
                        "capabilities": {"drop": ["ALL"]},
                    },
                }],
            },
        }))?;
        let created = self.api.create(&PostParams::default(), &pod).await;
        created.map(drop).context("cannot create a pod")
    }

    /// The pods that have an IP.
    pub(super) async fn started(&self) -> anyhow::Result<Vec<Pod>> {
        let mut pods = self.api.list(&self.own()).await?.items;
        pods.retain(|pod| pod.status.as_ref().is_some_and(|status| status.pod_ip.is_some()));
        Ok(pods)
    }

    pub(super) async fn delete(&self) -> anyhow::Result<()> {
        self.api.delete_collection(&DeleteParams::default(), &self.own()).await?;
        Ok(())
    }
}
