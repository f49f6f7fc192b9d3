//! Dynamic resource allocation on the node (KEP-4381): drivers prepare a pod's ResourceClaims before
//! its sandbox starts, and unprepare them when the last pod that uses them has ended.
//!
//! Each pod has a checkpoint for each claim, `<pod directory>/resource-claims/<claim uid>`. It is written
//! before the driver is called, so that neither a restart nor a forced deletion leaks a device.
//!
//! Differs from Kubernetes: device health is not reported in the pod's status.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use k8s_openapi::api::core::v1::{Container, Pod, PodExtendedResourceClaimStatus};
use k8s_openapi::api::resource::v1::ResourceClaim;
use kijabi_client::Key;
use kijabi_client::resource_claims::{
    ClaimName, allocation_of, check_owner, claims_of, is_reserved_for,
};
use serde::{Deserialize, Serialize};

use crate::api::ObjectSource;
use crate::blocking::blocking;
use crate::csi::Drivers;
use crate::proto::dra::{Claim, Device};

const CHECKPOINTS: &str = "resource-claims";

#[derive(Serialize, Deserialize)]
struct Checkpoint {
    claim: Claim,
    drivers: BTreeSet<String>,
    devices: Vec<Device>,
}

/// The resource claims of the node's pods.
pub(crate) struct ResourceClaims<'a> {
    /// The directory that holds the pods' directories.
    pub(crate) pods: &'a Path,
    pub(crate) registry: &'a Drivers,
}

impl ResourceClaims<'_> {
    fn directory(&self, pod_uid: &str) -> PathBuf {
        self.pods.join(pod_uid).join(CHECKPOINTS)
    }

    /// Prepares all claims of a pod. Drivers are idempotent, so this is done for each new sandbox.
    pub(crate) async fn prepare(&self, pod: &Pod, source: &dyn ObjectSource) -> anyhow::Result<()> {
        let (key, uid) = (Key::of(pod), pod.metadata.uid.as_deref().unwrap_or_default());
        let extended =
            extended_claim(pod).map(|it| ClaimName::Generated(it.resource_claim_name.clone()));
        let names: Vec<_> = claims_of(pod).map(|(_, name)| name).chain(extended).collect();
        for reference in names {
            let name = reference.get().context("ResourceClaim not created yet")?;
            let claim = source.resource_claim(&key.namespace, name).await;
            let claim = claim.map_err(|error| anyhow!("fetch ResourceClaim {name}: {error}"))?;
            if matches!(reference, ClaimName::Generated(_)) {
                check_owner(&claim, &key, uid).map_err(anyhow::Error::msg)?;
            }
            if !is_reserved_for(&claim, uid) {
                bail!("pod {key} ({uid}) is not allowed to use ResourceClaim {name}");
            }
            self.prepare_claim(uid, &claim).await?;
        }
        Ok(())
    }

    async fn prepare_claim(&self, pod_uid: &str, object: &ResourceClaim) -> anyhow::Result<()> {
        let results = allocation_of(object).and_then(|it| it.devices.as_ref()?.results.as_ref());
        let drivers: BTreeSet<_> =
            results.into_iter().flatten().map(|it| it.driver.clone()).collect();
        let plugins: Vec<_> =
            drivers.iter().map(|name| self.registry.dra.get(name)).collect::<Result<_, _>>()?;
        let Key { namespace, name } = Key::of(object);
        let claim = Claim { namespace, name, uid: object.metadata.uid.clone().unwrap_or_default() };
        let _guard = self.registry.operation_lock(&claim.uid).await;
        let path = self.directory(pod_uid).join(&claim.uid);
        let mut checkpoint = Checkpoint { claim, drivers, devices: Vec::new() };
        checkpoint.save(&path).await?;
        for plugin in plugins {
            let name = &checkpoint.claim.name;
            let failed =
                |error| anyhow!("NodePrepareResources failed for ResourceClaim {name}: {error}");
            checkpoint.devices.extend(plugin.prepare(&checkpoint.claim).await.map_err(failed)?);
        }
        checkpoint.save(&path).await
    }

    /// The CDI device ids for a container's `resources.claims` and extended resources.
    pub(crate) fn cdi_devices(
        &self,
        pod: &Pod,
        container: &Container,
    ) -> anyhow::Result<Vec<String>> {
        let uses =
            container.resources.as_ref().and_then(|it| it.claims.as_deref()).unwrap_or_default();
        if uses.is_empty() && extended_claim(pod).is_none() {
            return Ok(Vec::new());
        }
        let checkpoints = self.checkpoints(pod.metadata.uid.as_deref().unwrap_or_default())?;
        let mut ids = Vec::new();
        for (entry, name) in claims_of(pod) {
            let checkpoint = checkpoints.iter().find(|it| Some(&*it.claim.name) == name.get());
            let checkpoint = checkpoint
                .ok_or_else(|| anyhow!("resource claim {} is not prepared", entry.name))?;
            for used in uses.iter().filter(|used| used.name == entry.name) {
                ids.extend(checkpoint.cdi_devices(used.request.as_deref()));
            }
        }
        if let Some(extended) = extended_claim(pod) {
            let name = &extended.resource_claim_name;
            let checkpoint = checkpoints.iter().find(|it| it.claim.name == *name);
            let checkpoint =
                checkpoint.ok_or_else(|| anyhow!("resource claim {name} is not prepared"))?;
            for used in
                extended.request_mappings.iter().filter(|it| it.container_name == container.name)
            {
                ids.extend(checkpoint.cdi_devices(Some(&used.request_name)));
            }
        }
        Ok(ids)
    }

    /// Releases the claims of a pod whose containers have ended.
    pub(crate) async fn unprepare(&self, pod_uid: &str) -> anyhow::Result<()> {
        for Checkpoint { claim, drivers, .. } in self.checkpoints(pod_uid)? {
            let _guard = self.registry.operation_lock(&claim.uid).await;
            let pods = std::fs::read_dir(self.pods)?;
            let is_shared = pods.flatten().any(|pod| {
                pod.file_name() != pod_uid && pod.path().join(CHECKPOINTS).join(&claim.uid).exists()
            });
            if !is_shared {
                for driver in &drivers {
                    self.registry.dra.get(driver)?.unprepare(&claim).await.map_err(|error| {
                        let name = &claim.name;
                        anyhow!("NodeUnprepareResources failed for ResourceClaim {name}: {error}")
                    })?;
                }
            }
            let path = self.directory(pod_uid).join(&claim.uid);
            std::fs::remove_file(path)?;
        }
        Ok(())
    }

    fn checkpoints(&self, pod_uid: &str) -> anyhow::Result<Vec<Checkpoint>> {
        let read = || -> std::io::Result<_> {
            let mut files = crate::records::children(&self.directory(pod_uid))?;
            // Left by a write that was cut off.
            files.retain(|it| {
                !it.file_name().unwrap_or_default().as_encoded_bytes().starts_with(b".")
            });
            files.iter().map(|file| Ok(serde_json::from_slice(&std::fs::read(file)?)?)).collect()
        };
        read().map_err(|error| anyhow!("read resource claim checkpoints: {error}"))
    }
}

/// The claim that the scheduler made for the pod's extended resources (KEP-5004).
fn extended_claim(pod: &Pod) -> Option<&PodExtendedResourceClaimStatus> {
    pod.status.as_ref()?.extended_resource_claim_status.as_ref()
}

/// Whether the pod has this resource from a claim, even if a device plugin offers it by now.
pub(crate) fn provides(pod: &Pod, resource: &str) -> bool {
    extended_claim(pod)
        .is_some_and(|it| it.request_mappings.iter().any(|it| it.resource_name == resource))
}

impl Checkpoint {
    async fn save(&self, path: &Path) -> anyhow::Result<()> {
        use std::os::unix::fs::DirBuilderExt as _;

        let (path, content) = (path.to_owned(), serde_json::to_vec(self));
        let write = move || {
            let directory = path.parent().unwrap_or(&path);
            std::fs::DirBuilder::new().recursive(true).mode(0o750).create(directory)?;
            kijabi_files::replace(&path, &content?, 0o644)
        };
        blocking(|| write().map_err(|error| anyhow!("write resource claim checkpoint: {error}")))
            .await
    }

    /// The ids for one request including its subrequests, or for all requests.
    fn cdi_devices(&self, request: Option<&str>) -> Vec<String> {
        let devices = self.devices.iter().filter(|device| {
            request.is_none()
                || device.request_names.is_empty()
                || device.request_names.iter().any(|name| name.split('/').next() == request)
        });
        devices.flat_map(|device| device.cdi_device_ids.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_gets_only_the_devices_of_its_request() {
        let device = |id: &str, request: Option<&str>| Device {
            request_names: request.map(str::to_owned).into_iter().collect(),
            cdi_device_ids: vec![id.to_owned()],
        };
        let devices =
            vec![device("a", Some("gpu/big")), device("b", Some("nic")), device("c", None)];
        let checkpoint = Checkpoint { claim: Claim::default(), drivers: BTreeSet::new(), devices };
        assert_eq!(checkpoint.cdi_devices(Some("gpu")), ["a", "c"]);
        assert_eq!(checkpoint.cdi_devices(None), ["a", "b", "c"]);
    }
}
