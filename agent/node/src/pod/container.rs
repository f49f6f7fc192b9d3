//! Assembles a container's specification: its environment, mounts and devices.

use std::os::unix::fs::FileTypeExt as _;

use anyhow::anyhow;
use futures::FutureExt as _;
use k8s_openapi::api::core::v1::{ConfigMap, Container as ApiContainer, Pod, Secret, VolumeMount};

use super::env::{self, Budget, Lookup, Objects};
use super::launcher::Launcher;
use super::{PodError, files, resources, spec};
use crate::downward::DownwardContext;
use crate::limits::ENV_SOURCES_BYTES_MAX;
use crate::pod_spec::effective;
use crate::runtime::{ContainerSpec, Device, Image, Mount};
use crate::volume::{Places, blocking, nested, on_user_path, sub_path};

fn config_error(error: impl std::fmt::Display) -> PodError {
    PodError::new("CreateContainerConfigError", error.to_string())
}

/// Counts an object or a file that an environment refers to.
fn count(budget: &mut Budget, bytes: usize) -> Result<(), PodError> {
    budget.take(bytes).map_err(|why| {
        let message = format!("the sources of the container's environment are {why}");
        PodError::new("CreateContainerConfigError", message)
    })
}

impl Launcher {
    /// Gathers everything that the runtime needs to create a container.
    pub(super) async fn container_spec(
        &self,
        pod: &Pod,
        wanted: &ApiContainer,
        attempt: u32,
        downward_context: &DownwardContext,
        image: &Image,
    ) -> Result<ContainerSpec, PodError> {
        let host = &self.shared.host;
        let mut budget = Budget::new(ENV_SOURCES_BYTES_MAX);
        let mut objects = self.objects(pod, wanted, &mut budget).await?;
        for variable in wanted.env.as_deref().unwrap_or_default() {
            let selector = variable.value_from.as_ref().and_then(|it| it.file_key_ref.as_ref());
            if let (Some(selector), Some(_)) = (selector, &self.shared.volumes) {
                let value = super::env_file::value(&self.places, selector).map_err(config_error)?;
                count(&mut budget, value.as_ref().map_or(0, String::len))?;
                objects.from_files.extend(value.map(|value| (variable.name.clone(), value)));
            }
        }
        let env = env::build(pod, wanted, downward_context, &objects)?;
        let mounts =
            self.mounts(pod, wanted, attempt, downward_context, &env::lookup(&env)).await?;
        self.make_mount_points(pod, &mounts).await.map_err(config_error)?;
        let memory_total = host.machine.memory_bytes as i64;
        let prepared = spec::Prepared { image, env, mounts, attempt, memory_total };
        let mut spec = spec::container(pod, wanted, prepared)?;
        if self.shared.volumes.is_none() {
            spec.command = super::simulated::command(pod, wanted).map_err(config_error)?;
        }
        spec.huge_pages =
            resources::huge_pages(host, |name| effective(pod, wanted, name).1.unwrap_or(0));
        self.confine(pod, wanted, &mut spec).await.map_err(config_error)?;
        spec.cgroup_files.extend(resources::memory_qos(pod, wanted, host));
        if let Some(volumes) = &self.shared.volumes {
            spec.cdi_devices =
                volumes.resource_claims().cdi_devices(pod, wanted).map_err(config_error)?;
            spec.devices = self.block_devices(pod, wanted).map_err(config_error)?;
            host.devices.attach(volumes, pod, wanted, &mut spec).await.map_err(config_error)?;
        }
        Ok(spec)
    }

    async fn make_mount_points(&self, pod: &Pod, mounts: &[Mount]) -> anyhow::Result<()> {
        let volumes = pod.spec.iter().flat_map(|it| it.volumes.iter().flatten());
        let written = volumes.filter(|it| spec::is_written_by_agent(it));
        let places: Vec<_> = written.filter_map(|it| self.places.get(&it.name).cloned()).collect();
        if places.is_empty() {
            return Ok(());
        }
        let mounts = mounts.to_vec();
        blocking(move || nested::make_mount_points(&mounts, &places)).await
    }

    /// The container's raw block volumes.
    fn block_devices(&self, pod: &Pod, wanted: &ApiContainer) -> anyhow::Result<Vec<Device>> {
        let devices = wanted.volume_devices.iter().flatten().map(|device| {
            let name = &device.name;
            // Given a directory, the runtime would pass on every device node in it.
            let path = self
                .places
                .get(name)
                .filter(|path| path.metadata().is_ok_and(|it| it.file_type().is_block_device()));
            let path = path.ok_or_else(|| anyhow!("volume {name:?} is not a block device"))?;
            Ok(Device {
                container: device.device_path.clone(),
                host: path.display().to_string(),
                permissions: if spec::is_read_only(pod, name) { "r" } else { "mrw" }.to_owned(),
            })
        });
        devices.collect()
    }

    /// The ConfigMaps, Secrets and services a container's environment refers to.
    async fn objects(
        &self,
        pod: &Pod,
        wanted: &ApiContainer,
        budget: &mut Budget,
    ) -> Result<Objects, PodError> {
        let mut objects = Objects::default();
        // A simulated container runs nothing that would read its environment. References are
        // resolved all the same: a missing ConfigMap holds the pod back as it does on a node.
        if crate::pod_state::is_static(pod) {
            // It does not wait for the API server, which may depend on it.
            objects.services = self.services(pod).now_or_never().transpose()?.unwrap_or_default();
        } else if self.shared.volumes.is_some() {
            objects.services = self.services(pod).await?;
        }
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let source = self.shared.source.as_ref();
        let (config_maps, secrets) = env::references(wanted);
        for name in config_maps {
            let found = self
                .objects
                .last_config_map((namespace, &name), source)
                .await
                .map_err(config_error)?;
            let found = found.map(|it| ConfigMap { data: it.data.clone(), ..ConfigMap::default() });
            let data = found.iter().flat_map(|it| it.data.iter().flatten());
            count(budget, data.map(|(key, value)| key.len() + value.len()).sum())?;
            objects.config_maps.insert(name, found);
        }
        for name in secrets {
            let found =
                self.objects.last_secret((namespace, &name), source).await.map_err(config_error)?;
            let found = found.map(|it| Secret { data: it.data.clone(), ..Secret::default() });
            let data = found.iter().flat_map(|it| it.data.iter().flatten());
            count(budget, data.map(|(key, value)| key.len() + value.0.len()).sum())?;
            objects.secrets.insert(name, found);
        }
        Ok(objects)
    }

    async fn services(
        &self,
        pod: &Pod,
    ) -> Result<Vec<std::sync::Arc<k8s_openapi::api::core::v1::Service>>, PodError> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let links = pod.spec.as_ref().and_then(|it| it.enable_service_links).unwrap_or(true);
        // The `kubernetes` Service is always included, the others only with `enableServiceLinks`.
        let mut services = self.shared.source.services("default").await.map_err(config_error)?;
        services.retain(|it| it.metadata.name.as_deref() == Some("kubernetes"));
        if links {
            let own = self.shared.source.services(namespace).await.map_err(config_error)?;
            if namespace == "default" {
                services.clear();
            }
            services.extend(own);
        }
        services.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
        Ok(services)
    }

    async fn mounts(
        &self,
        pod: &Pod,
        wanted: &ApiContainer,
        attempt: u32,
        downward_context: &DownwardContext,
        env: &Lookup<'_>,
    ) -> Result<Vec<Mount>, PodError> {
        let Some(volumes) = &self.shared.volumes else { return Ok(Vec::new()) };
        let mut mounts = Vec::new();
        for (index, mount) in wanted.volume_mounts.iter().flatten().enumerate() {
            let host = self.mount_source(&wanted.name, index, mount, &self.places, env).await;
            let host = host.map_err(config_error)?;
            mounts.push(Mount {
                container: mount.mount_path.clone(),
                host: host.display().to_string(),
                readonly: mount.read_only.unwrap_or_default()
                    || spec::is_read_only(pod, &mount.name),
                propagation: spec::propagation(mount.mount_propagation.as_deref()),
                ..Mount::default()
            });
        }
        let file = |name: String, content: &str, mode: u32| {
            let written = volumes.write_file(&self.uid, &name, content, mode);
            written.map(|path| path.display().to_string()).map_err(config_error)
        };
        let mut own = |path: &str, host: String| {
            if !mounts.iter().any(|mount| mount.container == path) {
                let container = path.to_owned();
                mounts.push(Mount { container, host, ..Mount::default() });
            }
        };
        let host_network = pod.spec.as_ref().and_then(|it| it.host_network).unwrap_or_default();
        let hosts = if host_network {
            files::host_network_hosts(
                pod,
                &std::fs::read_to_string("/etc/hosts").unwrap_or_default(),
            )
        } else {
            files::hosts(pod, &downward_context.pod_ips, &self.shared.node)
        };
        own("/etc/hosts", file("etc-hosts".to_owned(), &hosts, 0o644)?);
        let log = wanted.termination_message_path.as_deref().unwrap_or("/dev/termination-log");
        let message = format!("containers/{}/{attempt}", wanted.name);
        own(log, file(message, "", 0o666)?);
        Ok(mounts)
    }

    /// The path on the host behind one volume mount.
    async fn mount_source(
        &self,
        container: &str,
        index: usize,
        mount: &VolumeMount,
        places: &Places,
        env: &Lookup<'_>,
    ) -> anyhow::Result<std::path::PathBuf> {
        let place = places
            .get(&mount.name)
            .ok_or_else(|| anyhow!("volume {:?} is not mounted", mount.name))?
            .clone();
        let expression = mount.sub_path_expr.as_deref().filter(|it| !it.is_empty());
        let sub = match expression {
            Some(expression) => {
                Some(env::expand_strictly(expression, env).map_err(anyhow::Error::msg)?)
            }
            None => mount.sub_path.clone().filter(|it| !it.is_empty()),
        };
        let (Some(sub), Some(volumes)) = (sub, &self.shared.volumes) else { return Ok(place) };
        let target = volumes
            .pod_folder(&self.uid)
            .join("volume-subpaths")
            .join(&mount.name)
            .join(container)
            .join(index.to_string());
        let is_bidirectional = mount.mount_propagation.as_deref() == Some("Bidirectional");
        let found = on_user_path(place.join(&sub), move |_| sub_path::open(&place, &sub)).await?;
        blocking(move || {
            sub_path::bind(&found, &target, is_bidirectional)?;
            Ok(target)
        })
        .await
    }
}
