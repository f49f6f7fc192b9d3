//! Assigns devices to containers.
//!
//! Assignments are stored in each pod's directory and nowhere else: they survive restarts of the
//! container and of the agent, and are released when that directory is removed.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{anyhow, bail};
use http::uri::PathAndQuery;
use k8s_openapi::api::core::v1::{Container, Pod};
use prost::Message;
use tonic_prost::ProstCodec;

use super::{Devices, Resource, connect};
use crate::limits::DEVICE_CALL_MAX;
use crate::pod_spec::{init_containers, is_sidecar};
use crate::proto::device_plugin::{
    AllocateResponse, Assignment, Checkpoint, Choice, ContainerEdits, DeviceIds, Options,
    PerContainer, PreferenceRequest,
};
use crate::quantity::units;
use crate::runtime::{ContainerSpec, Device, Mount};
use crate::volume::Volumes;

const CHECKPOINT: &str = "devices";
const GET_OPTIONS: &str = "/v1beta1.DevicePlugin/GetDevicePluginOptions";
const GET_PREFERRED: &str = "/v1beta1.DevicePlugin/GetPreferredAllocation";
const ALLOCATE: &str = "/v1beta1.DevicePlugin/Allocate";
const PRE_START: &str = "/v1beta1.DevicePlugin/PreStartContainer";

impl Devices {
    /// Adds the devices that `container` requests to `spec`, assigning them on its first start.
    pub(crate) async fn attach(
        &self,
        volumes: &Volumes,
        pod: &Pod,
        container: &Container,
        spec: &mut ContainerSpec,
    ) -> anyhow::Result<()> {
        let Some(limits) = container.resources.as_ref().and_then(|it| it.limits.as_ref()) else {
            return Ok(());
        };
        let directory = volumes.pod_folder(pod.metadata.uid.as_deref().unwrap_or_default());
        for (name, amount) in limits.iter().filter(|it| !crate::dra::provides(pod, it.0)) {
            let resource = self.resources.lock().get(name).cloned();
            let (Some(resource), Some(count @ 1..)) = (resource, units(amount)) else { continue };
            let _guard = self.allocating.lock().await;
            // A container that has its devices restarts while their plugin is away.
            let options: Options = match resource.options {
                Some(known) => known,
                None => call(&resource, GET_OPTIONS, ()).await?,
            };
            self.resources.lock().entry(name.clone()).or_default().options = Some(options);
            let mut checkpoint = load(&directory)?;
            let is_own = |it: &&Assignment| it.container == container.name && it.resource == *name;
            let assignment = match checkpoint.assignments.iter().find(is_own).cloned() {
                Some(assignment) => assignment,
                None => {
                    let choice = candidates(volumes, pod, name, &resource, count as usize)?;
                    let ids = choose(&resource, &options, choice).await?;
                    let request = PerContainer { containers: vec![DeviceIds { ids: ids.clone() }] };
                    let response: AllocateResponse = call(&resource, ALLOCATE, request).await?;
                    let (container, resource) = (container.name.clone(), name.clone());
                    let assignment =
                        Assignment { container, resource, ids, edits: response.containers };
                    checkpoint.assignments.push(assignment.clone());
                    store(&directory, &checkpoint)?;
                    assignment
                }
            };
            if options.pre_start_required {
                call::<_, ()>(&resource, PRE_START, DeviceIds { ids: assignment.ids }).await?;
            }
            for edits in assignment.edits {
                edit(spec, edits);
            }
        }
        Ok(())
    }
}

/// The healthy devices that `pod` may take. Those of its finished init containers must be reused,
/// because the scheduler counts them only once.
fn candidates(
    volumes: &Volumes,
    pod: &Pod,
    name: &str,
    resource: &Resource,
    count: usize,
) -> anyhow::Result<Choice> {
    let (mut taken, mut reusable) = (BTreeSet::new(), BTreeSet::new());
    for uid in volumes.uids() {
        let assignments = load(&volumes.pod_folder(&uid))?.assignments;
        for assignment in assignments.into_iter().filter(|it| it.resource == name) {
            let has_finished = pod.metadata.uid.as_ref() == Some(&uid)
                && init_containers(pod)
                    .iter()
                    .any(|it| it.name == assignment.container && !is_sidecar(it));
            let set = if has_finished { &mut reusable } else { &mut taken };
            set.extend(assignment.ids);
        }
    }
    let free = resource.health.iter().filter(|(id, healthy)| **healthy && !taken.contains(*id));
    let available: Vec<String> = free.map(|(id, _)| id.clone()).collect();
    if available.len() < count {
        bail!(
            "requested number of devices unavailable for {name}. Requested: {count}, Available: {}",
            available.len()
        );
    }
    let must_include =
        available.iter().filter(|id| reusable.contains(*id)).take(count).cloned().collect();
    Ok(Choice { available, must_include, size: count as i32 })
}

async fn choose(
    resource: &Resource,
    options: &Options,
    mut choice: Choice,
) -> anyhow::Result<Vec<String>> {
    let mut preferred = Vec::new();
    if options.has_preferred_allocation {
        let request = PreferenceRequest { containers: vec![choice.clone()] };
        let response: PerContainer = call(resource, GET_PREFERRED, request).await?;
        preferred.extend(response.containers.into_iter().flat_map(|it| it.ids));
    }
    choice.available.sort_by_key(|id| (!choice.must_include.contains(id), !preferred.contains(id)));
    choice.available.truncate(choice.size as usize);
    Ok(choice.available)
}

fn edit(spec: &mut ContainerSpec, edits: ContainerEdits) {
    // The container's own variables come later and win, as with the kubelet.
    spec.env.splice(..0, edits.envs);
    for (key, value) in edits.annotations {
        spec.annotations.entry(key).or_insert(value);
    }
    spec.mounts.extend(edits.mounts.into_iter().map(|it| Mount {
        container: it.container_path,
        host: it.host_path,
        readonly: it.read_only,
        ..Mount::default()
    }));
    spec.devices.extend(edits.devices.into_iter().map(|it| Device {
        container: it.container_path,
        host: it.host_path,
        permissions: it.permissions,
    }));
    spec.cdi_devices.extend(edits.cdi_devices.into_iter().map(|it| it.name));
}

pub(super) fn load(directory: &Path) -> std::io::Result<Checkpoint> {
    let found = crate::records::read(&directory.join(CHECKPOINT), |it| Checkpoint::decode(it))?;
    Ok(found.unwrap_or_default())
}

fn store(directory: &Path, checkpoint: &Checkpoint) -> std::io::Result<()> {
    kijabi_files::replace(&directory.join(CHECKPOINT), &checkpoint.encode_to_vec(), 0o644)
}

async fn call<Q, A>(resource: &Resource, method: &'static str, request: Q) -> anyhow::Result<A>
where
    Q: Message + 'static,
    A: Message + Default + 'static,
{
    let calling = async {
        let (path, codec) = (PathAndQuery::from_static(method), ProstCodec::<Q, A>::default());
        connect(&resource.endpoint).await?.unary(tonic::Request::new(request), path, codec).await
    };
    match tokio::time::timeout(DEVICE_CALL_MAX, calling).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(anyhow!("device plugin call {method} failed: {}", status.message())),
        Err(_) => Err(anyhow!("device plugin call {method} timed out")),
    }
}
