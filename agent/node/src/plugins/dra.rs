//! The DRA drivers that have registered on this node, and calls to them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use k8s_openapi::api::resource::v1::ResourceSlice;
use kijabi_common::clock::{self, Instant};
use kube::api::{Api, DeleteParams, ListParams};
use parking_lot::Mutex;

use super::{PluginInfo, call};
use crate::proto::dra::{Claim, Device, PrepareResponse, Request, UnprepareResponse};

/// How long a driver may be gone, as for an update, before its ResourceSlices are deleted.
const WIPE_DELAY: Duration = Duration::from_secs(30);

struct Service {
    name: &'static str,
    prepare: &'static str,
    unprepare: &'static str,
}

static SERVICES: [Service; 2] = [
    Service {
        name: "v1.DRAPlugin",
        prepare: "/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodePrepareResources",
        unprepare: "/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodeUnprepareResources",
    },
    Service {
        name: "v1beta1.DRAPlugin",
        prepare: "/k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin/NodePrepareResources",
        unprepare: "/k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin/NodeUnprepareResources",
    },
];

/// One running instance of a driver.
#[derive(Clone)]
pub(crate) struct Plugin {
    driver: String,
    registration: PathBuf,
    endpoint: PathBuf,
    service: &'static Service,
}

/// The registered plugins. A driver has two during a rolling update; the newer one is called.
pub(crate) struct Plugins {
    all: Mutex<Vec<Plugin>>,
    /// When to delete a driver's slices. `None` stands for all drivers, at the agent's start.
    wipes: Mutex<BTreeMap<Option<String>, Instant>>,
}

impl Default for Plugins {
    fn default() -> Self {
        Self { all: Mutex::default(), wipes: Mutex::new([(None, clock::now())].into()) }
    }
}

impl Plugins {
    /// Registers the plugin behind a socket of the plugin registry.
    pub(crate) fn register(&self, socket: &Path, info: &PluginInfo) -> anyhow::Result<()> {
        let versions = &info.supported_versions;
        let service = SERVICES.iter().find(|it| versions.iter().any(|one| one == it.name));
        let service = service.ok_or_else(|| anyhow!("none of {versions:?} is supported"))?;
        let endpoint = if info.endpoint.is_empty() { socket } else { Path::new(&info.endpoint) };
        let (driver, endpoint) = (info.name.clone(), endpoint.to_owned());
        tracing::info!(driver, "a DRA driver has registered");
        let mut all = self.all.lock();
        all.retain(|plugin| plugin.registration != socket);
        all.push(Plugin { driver, registration: socket.to_owned(), endpoint, service });
        Ok(())
    }

    /// Forgets the plugin whose socket is gone. False if it was not a DRA plugin.
    pub(crate) fn unregister(&self, socket: &Path) -> bool {
        let mut all = self.all.lock();
        let Some(at) = all.iter().position(|it| it.registration == socket) else { return false };
        self.wipes.lock().insert(Some(all.remove(at).driver), clock::now() + WIPE_DELAY);
        true
    }

    pub(crate) fn get(&self, driver: &str) -> anyhow::Result<Plugin> {
        let found = self.all.lock().iter().rfind(|plugin| plugin.driver == driver).cloned();
        found.ok_or_else(|| anyhow!("DRA driver {driver} is not registered"))
    }

    /// Deletes the node's ResourceSlices of drivers that are gone, so that no pod is sent to them.
    pub(crate) async fn wipe_slices(&self, client: &kube::Client, node: &str) {
        let wipes = self.wipes.lock().clone();
        for (driver, due) in wipes {
            if due > clock::now() {
                continue;
            }
            let mut terms = vec![format!("spec.nodeName={node}")];
            terms.extend(driver.iter().map(|driver| format!("spec.driver={driver}")));
            terms.extend(self.all.lock().iter().map(|it| format!("spec.driver!={}", it.driver)));
            let selector = ListParams::default().fields(&terms.join(","));
            let slices = Api::<ResourceSlice>::all(client.clone());
            let outcome = slices.delete_collection(&DeleteParams::default(), &selector).await;
            let mut wipes = self.wipes.lock();
            wipes.remove(&driver);
            if let Err(error) = outcome {
                tracing::debug!(%error, ?driver, "could not delete stale ResourceSlices");
                wipes.insert(driver, clock::now() + WIPE_DELAY);
            }
        }
    }
}

impl Plugin {
    pub(crate) async fn prepare(&self, claim: &Claim) -> anyhow::Result<Vec<Device>> {
        let request = Request { claims: vec![claim.clone()] };
        let mut response: PrepareResponse =
            call(&self.endpoint, self.service.prepare, request).await?;
        let result = response.claims.remove(&claim.uid).context("the driver skipped the claim")?;
        if result.error.is_empty() { Ok(result.devices) } else { bail!(result.error) }
    }

    pub(crate) async fn unprepare(&self, claim: &Claim) -> anyhow::Result<()> {
        let request = Request { claims: vec![claim.clone()] };
        let mut response: UnprepareResponse =
            call(&self.endpoint, self.service.unprepare, request).await?;
        let result = response.claims.remove(&claim.uid).context("the driver skipped the claim")?;
        if result.error.is_empty() { Ok(()) } else { bail!(result.error) }
    }
}
