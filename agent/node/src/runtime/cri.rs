//! The CRI v1 client, with a timeout on every call. The channel connects lazily and reconnects, so
//! it survives a restart of the runtime.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use k8s_cri::v1;
use k8s_cri::v1::image_service_client::ImageServiceClient;
use k8s_cri::v1::runtime_service_client::RuntimeServiceClient;
use tokio::sync::{RwLock, RwLockWriteGuard};
use tonic::transport::{Channel, Endpoint, Uri};

use super::DiskUse;
use super::{
    Auth, ContainerSpec, ExecOutput, Features, Health, Image, Observed, PodRecord, Resources,
    Result, Runtime, RuntimeError, SandboxSpec, Version, convert, label, progress, stream,
};
use crate::limits::RUNTIME_CALL_MAX;

/// How long [`Cri::pause_starts`] waits.
const STARTS_WAIT_MAX: Duration = Duration::from_secs(5);

/// A CRI runtime. Clones share the connection.
#[derive(Clone)]
pub struct Cri {
    runtime: RuntimeServiceClient<Channel>,
    images: ImageServiceClient<Channel>,
    channel: Channel,
    socket: Arc<Path>,
    /// Read-locked by each start of a container.
    starts: Arc<RwLock<()>>,
}

/// The path of an endpoint that may be written as the kubelet's: `unix:///run/crio/crio.sock`.
pub fn socket_path(endpoint: &Path) -> PathBuf {
    let path = endpoint.to_str().and_then(|text| text.strip_prefix("unix://"));
    path.map_or(endpoint, Path::new).to_owned()
}

impl Cri {
    /// A client of the runtime behind this socket. Connects at the first call.
    pub fn connect(socket: &Path) -> Self {
        let socket: Arc<Path> = socket_path(socket).into();
        let target = Arc::clone(&socket);
        let connector = tower::service_fn(move |_: Uri| {
            let socket = Arc::clone(&target);
            async move { tokio::net::UnixStream::connect(socket).await.map(TokioIo::new) }
        });
        let channel =
            Endpoint::from_static("http://localhost").connect_with_connector_lazy(connector);
        // A list of all containers can pass gRPC's default of 4 MiB; the kubelet allows 16 MiB.
        const MESSAGE_BYTES_MAX: usize = 16 << 20;
        Self {
            runtime: RuntimeServiceClient::new(channel.clone())
                .max_decoding_message_size(MESSAGE_BYTES_MAX),
            images: ImageServiceClient::new(channel.clone())
                .max_decoding_message_size(MESSAGE_BYTES_MAX),
            channel,
            socket,
            starts: Arc::default(),
        }
    }

    /// Waits a moment for the starts that are under way, and holds new ones back until the result is
    /// dropped. A container fails if the agent or containerd goes away during its start.
    pub(crate) async fn pause_starts(&self) -> Option<RwLockWriteGuard<'_, ()>> {
        tokio::time::timeout(STARTS_WAIT_MAX, self.starts.write()).await.ok()
    }

    /// The snapshotter that holds the images, if the runtime is containerd.
    pub(crate) async fn snapshotter(&self) -> Result<Option<String>> {
        let name =
            |path: &str| Some(path.rsplit_once("/io.containerd.snapshotter.v1.")?.1.to_owned());
        Ok(self.image_directory().await?.and_then(|it| name(&it)))
    }

    /// Where the images and the containers' writable layers are.
    pub(crate) async fn image_directory(&self) -> Result<Option<String>> {
        let mut client = self.images.clone();
        let answer = call(
            "image_fs_info",
            RUNTIME_CALL_MAX,
            client.image_fs_info(v1::ImageFsInfoRequest {}),
        )
        .await?;
        Ok(answer.image_filesystems.into_iter().find_map(|it| Some(it.fs_id?.mountpoint)))
    }

    /// Whether the runtime has the systemd cgroup driver.
    pub(crate) async fn has_systemd_cgroups(&self) -> Result<bool> {
        let mut client = self.runtime.clone();
        let asked = client.runtime_config(v1::RuntimeConfigRequest {});
        match call("runtime_config", RUNTIME_CALL_MAX, asked).await {
            Ok(v1::RuntimeConfigResponse { linux: Some(linux) }) => {
                return Ok(linux.cgroup_driver() == v1::CgroupDriver::Systemd);
            }
            // containerd 1 tells it only with its configuration.
            Ok(_) | Err(RuntimeError::Refused { code: "Unimplemented", .. }) => {}
            Err(error) => return Err(error),
        }
        let request = v1::StatusRequest { verbose: true };
        let answer = call("status", RUNTIME_CALL_MAX, client.status(request)).await?;
        Ok(answer.info.get("config").is_some_and(|config| uses_systemd_cgroups(config)))
    }

    async fn sandbox_status(&self, id: &str) -> Result<v1::PodSandboxStatus> {
        let request = v1::PodSandboxStatusRequest { pod_sandbox_id: id.to_owned(), verbose: false };
        let mut client = self.runtime.clone();
        let answer =
            call("podsandbox_status", RUNTIME_CALL_MAX, client.pod_sandbox_status(request)).await?;
        Ok(answer.status.unwrap_or_default())
    }

    async fn container_status(&self, id: &str) -> Result<v1::ContainerStatus> {
        let request = v1::ContainerStatusRequest { container_id: id.to_owned(), verbose: false };
        let mut client = self.runtime.clone();
        let answer =
            call("container_status", RUNTIME_CALL_MAX, client.container_status(request)).await?;
        Ok(answer.status.unwrap_or_default())
    }

    async fn sandboxes(&self, labels: Labels) -> Result<Vec<v1::PodSandbox>> {
        let filter = v1::PodSandboxFilter { label_selector: labels, ..Default::default() };
        let request = v1::ListPodSandboxRequest { filter: Some(filter) };
        let mut client = self.runtime.clone();
        Ok(call("list_podsandbox", RUNTIME_CALL_MAX, client.list_pod_sandbox(request)).await?.items)
    }

    async fn containers(&self, labels: Labels) -> Result<Vec<v1::Container>> {
        let filter = v1::ContainerFilter { label_selector: labels, ..Default::default() };
        let request = v1::ListContainersRequest { filter: Some(filter) };
        let mut client = self.runtime.clone();
        Ok(call("list_containers", RUNTIME_CALL_MAX, client.list_containers(request))
            .await?
            .containers)
    }
}

type Labels = std::collections::HashMap<String, String>;

/// Awaits a call for at most `time_limit`. `operation` is the kubelet's metric label.
async fn call<T>(
    operation: &'static str,
    time_limit: Duration,
    answer: impl Future<Output = std::result::Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T> {
    let began = kijabi_common::clock::now();
    let answer = tokio::time::timeout(time_limit, answer).await;
    crate::metrics::runtime_called(operation, began.elapsed(), !matches!(answer, Ok(Ok(_))));
    match answer {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(RuntimeError::Refused {
            code: go_code(status.code()),
            message: status.message().to_owned(),
        }),
        Err(_) => Err(RuntimeError::Timeout),
    }
}

/// gRPC's codes as Go prints them, which is what users see in events.
fn go_code(code: tonic::Code) -> &'static str {
    match code {
        tonic::Code::Ok => "OK",
        tonic::Code::Cancelled => "Canceled",
        tonic::Code::Unknown => "Unknown",
        tonic::Code::InvalidArgument => "InvalidArgument",
        tonic::Code::DeadlineExceeded => "DeadlineExceeded",
        tonic::Code::NotFound => "NotFound",
        tonic::Code::AlreadyExists => "AlreadyExists",
        tonic::Code::PermissionDenied => "PermissionDenied",
        tonic::Code::ResourceExhausted => "ResourceExhausted",
        tonic::Code::FailedPrecondition => "FailedPrecondition",
        tonic::Code::Aborted => "Aborted",
        tonic::Code::OutOfRange => "OutOfRange",
        tonic::Code::Unimplemented => "Unimplemented",
        tonic::Code::Internal => "Internal",
        tonic::Code::Unavailable => "Unavailable",
        tonic::Code::DataLoss => "DataLoss",
        tonic::Code::Unauthenticated => "Unauthenticated",
    }
}

/// Whether containerd's default handler has the systemd cgroup driver, or runc if that cannot say.
fn uses_systemd_cgroups(config: &str) -> bool {
    let config: serde_json::Value = serde_json::from_str(config).unwrap_or_default();
    let name = config["containerd"]["defaultRuntimeName"].as_str().unwrap_or_default();
    let all = &config["containerd"]["runtimes"];
    let has_option = all[name]["runtimeType"].as_str().is_none_or(|it| it.contains(".runc."))
        || all[name]["options"]["SystemdCgroup"].is_boolean();
    all[if has_option { name } else { "runc" }]["options"]["SystemdCgroup"] == true
}

/// Treats NotFound as success.
fn done(result: Result<()>) -> Result<()> {
    match result {
        Err(error) if error.is_not_found() => Ok(()),
        other => other,
    }
}

#[async_trait::async_trait]
impl Runtime for Cri {
    async fn version(&self) -> Result<Version> {
        let request = v1::VersionRequest { version: "v1".to_owned() };
        let mut client = self.runtime.clone();
        let answer = call("version", Duration::from_secs(10), client.version(request)).await?;
        Ok(Version { name: answer.runtime_name, version: answer.runtime_version })
    }

    async fn health(&self) -> Result<Health> {
        let mut client = self.runtime.clone();
        let request = v1::StatusRequest { verbose: false };
        let answer = call("status", Duration::from_secs(10), client.status(request)).await?;
        Ok(convert::health(&answer.status.unwrap_or_default()))
    }

    async fn features(&self) -> Result<Features> {
        let mut client = self.runtime.clone();
        call("status", RUNTIME_CALL_MAX, client.status(v1::StatusRequest { verbose: false }))
            .await
            .map(convert::features)
    }

    async fn list(&self) -> Result<BTreeMap<String, PodRecord>> {
        let sandboxes = self.sandboxes(Labels::new()).await?;
        let containers = self.containers(Labels::new()).await?;
        Ok(convert::records(sandboxes, containers))
    }

    async fn observe(&self, uid: &str) -> Result<Observed> {
        let of_pod: Labels = [(label::POD_UID.to_owned(), uid.to_owned())].into();
        let mut observed = Observed::default();
        for sandbox in self.sandboxes(of_pod.clone()).await? {
            match self.sandbox_status(&sandbox.id).await {
                Ok(status) => observed.sandboxes.push(convert::sandbox(status)),
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error),
            }
        }
        for container in self.containers(of_pod).await? {
            match self.container_status(&container.id).await {
                Ok(status) => {
                    observed.containers.push(convert::container(status, container.pod_sandbox_id));
                }
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error),
            }
        }
        observed.sort();
        Ok(observed)
    }

    async fn run_sandbox(&self, spec: &SandboxSpec) -> Result<String> {
        let request = v1::RunPodSandboxRequest {
            config: Some(convert::sandbox_config(spec)),
            runtime_handler: spec.handler.clone(),
        };
        let mut client = self.runtime.clone();
        Ok(call("run_podsandbox", RUNTIME_CALL_MAX, client.run_pod_sandbox(request))
            .await?
            .pod_sandbox_id)
    }

    async fn stop_sandbox(&self, id: &str) -> Result<()> {
        let request = v1::StopPodSandboxRequest { pod_sandbox_id: id.to_owned() };
        let mut client = self.runtime.clone();
        done(
            call("stop_podsandbox", RUNTIME_CALL_MAX, client.stop_pod_sandbox(request))
                .await
                .map(drop),
        )
    }

    async fn remove_sandbox(&self, id: &str) -> Result<()> {
        let request = v1::RemovePodSandboxRequest { pod_sandbox_id: id.to_owned() };
        let mut client = self.runtime.clone();
        done(
            call("remove_podsandbox", RUNTIME_CALL_MAX, client.remove_pod_sandbox(request))
                .await
                .map(drop),
        )
    }

    async fn create_container(
        &self,
        sandbox: &str,
        spec: &ContainerSpec,
        sandbox_spec: &SandboxSpec,
    ) -> Result<String> {
        let request = v1::CreateContainerRequest {
            pod_sandbox_id: sandbox.to_owned(),
            config: Some(convert::container_config(spec)),
            sandbox_config: Some(convert::sandbox_config(sandbox_spec)),
        };
        let mut client = self.runtime.clone();
        Ok(call("create_container", RUNTIME_CALL_MAX, client.create_container(request))
            .await?
            .container_id)
    }

    async fn start_container(&self, id: &str) -> Result<()> {
        let request = v1::StartContainerRequest { container_id: id.to_owned() };
        let mut client = self.runtime.clone();
        let under_way = self.starts.clone().read_owned().await;
        let start = kijabi_common::tasks::detach("start-container", async move {
            let _under_way = under_way;
            call("start_container", RUNTIME_CALL_MAX, client.start_container(request))
                .await
                .map(drop)
        });
        start
            .await
            .map_err(|it| RuntimeError::Refused { code: "Canceled", message: it.to_string() })?
    }

    async fn update_container(&self, id: &str, resources: &Resources) -> Result<()> {
        let request = v1::UpdateContainerResourcesRequest {
            container_id: id.to_owned(),
            linux: Some(convert::resources(resources)),
            ..Default::default()
        };
        let mut client = self.runtime.clone();
        call("update_container", RUNTIME_CALL_MAX, client.update_container_resources(request))
            .await
            .map(drop)
    }

    async fn stop_container(&self, id: &str, grace: Duration) -> Result<()> {
        let request = v1::StopContainerRequest {
            container_id: id.to_owned(),
            timeout: grace.as_secs() as i64,
        };
        let mut client = self.runtime.clone();
        done(
            call("stop_container", grace + RUNTIME_CALL_MAX, client.stop_container(request))
                .await
                .map(drop),
        )
    }

    async fn remove_container(&self, id: &str) -> Result<()> {
        let request = v1::RemoveContainerRequest { container_id: id.to_owned() };
        let mut client = self.runtime.clone();
        done(
            call("remove_container", RUNTIME_CALL_MAX, client.remove_container(request))
                .await
                .map(drop),
        )
    }

    async fn exec(&self, id: &str, command: &[String], timeout: Duration) -> Result<ExecOutput> {
        let request = v1::ExecSyncRequest {
            container_id: id.to_owned(),
            cmd: command.to_vec(),
            timeout: timeout.as_secs().max(1) as i64,
        };
        let mut client = self.runtime.clone();
        let answer =
            call("exec_sync", timeout + RUNTIME_CALL_MAX, client.exec_sync(request)).await?;
        Ok(ExecOutput { code: answer.exit_code, stdout: answer.stdout, stderr: answer.stderr })
    }

    async fn stream(&self, what: &stream::Request) -> Result<String> {
        let mut client = self.runtime.clone();
        let url = match what.clone() {
            stream::Request::Exec { container, command, streams } => {
                let request = v1::ExecRequest {
                    container_id: container,
                    cmd: command,
                    tty: streams.tty,
                    stdin: streams.stdin,
                    stdout: streams.stdout,
                    stderr: streams.stderr,
                };
                call("exec", RUNTIME_CALL_MAX, client.exec(request)).await?.url
            }
            stream::Request::Attach { container, streams } => {
                let request = v1::AttachRequest {
                    container_id: container,
                    tty: streams.tty,
                    stdin: streams.stdin,
                    stdout: streams.stdout,
                    stderr: streams.stderr,
                };
                call("attach", RUNTIME_CALL_MAX, client.attach(request)).await?.url
            }
            stream::Request::PortForward { sandbox, ports } => {
                let request = v1::PortForwardRequest { pod_sandbox_id: sandbox, port: ports };
                call("port_forward", RUNTIME_CALL_MAX, client.port_forward(request)).await?.url
            }
        };
        Ok(url)
    }

    async fn reopen_log(&self, id: &str) -> Result<()> {
        let request = v1::ReopenContainerLogRequest { container_id: id.to_owned() };
        let mut client = self.runtime.clone();
        call("reopen_container_log", RUNTIME_CALL_MAX, client.reopen_container_log(request))
            .await
            .map(drop)
    }

    async fn image(&self, name: &str) -> Result<Option<Image>> {
        let request =
            v1::ImageStatusRequest { image: Some(convert::image_spec(name)), verbose: false };
        let mut client = self.images.clone();
        let answer = call("image_status", RUNTIME_CALL_MAX, client.image_status(request)).await?;
        Ok(answer.image.map(convert::image))
    }

    async fn images(&self) -> Result<Vec<Image>> {
        let mut client = self.images.clone();
        let request = v1::ListImagesRequest { filter: None };
        let answer = call("list_images", RUNTIME_CALL_MAX, client.list_images(request)).await?;
        Ok(answer.images.into_iter().map(convert::image).collect())
    }

    async fn pull(&self, name: &str, auth: Option<&Auth>) -> Result<String> {
        let request = v1::PullImageRequest {
            image: Some(convert::image_spec(name)),
            auth: auth.map(convert::auth),
            sandbox_config: None,
        };
        let mut client = self.images.clone();
        tokio::select! {
            answer = call("pull_image", Duration::MAX, client.pull_image(request)) => {
                let image = answer?.image_ref;
                super::durable::sync_soon(&self.socket);
                Ok(image)
            }
            () = progress::stalled(&self.channel) => Err(RuntimeError::Timeout),
        }
    }

    async fn remove_image(&self, id: &str) -> Result<()> {
        let mut client = self.images.clone();
        let request = v1::RemoveImageRequest { image: Some(convert::image_spec(id)) };
        done(call("remove_image", RUNTIME_CALL_MAX, client.remove_image(request)).await.map(drop))
    }

    async fn written(&self) -> Result<BTreeMap<String, DiskUse>> {
        let mut client = self.runtime.clone();
        let request = v1::ListContainerStatsRequest { filter: None };
        let answer =
            call("list_container_stats", RUNTIME_CALL_MAX, client.list_container_stats(request))
                .await?;
        Ok(answer.stats.into_iter().filter_map(convert::written).collect())
    }
}
