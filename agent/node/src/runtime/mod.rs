//! The container runtime interface, implemented by [`cri`] and, for simulated nodes, [`memory`].
//!
//! `list` is cheap but omits IPs and exit codes; `observe` returns one pod in full.

mod convert;
pub mod cri;
mod disk_use;
pub(crate) mod durable;
mod masks;
pub mod memory;
mod progress;
pub(crate) mod sandbox_health;
mod spec;
pub mod stream;

use std::collections::BTreeMap;
use std::time::Duration;

pub use self::disk_use::DiskUse;
pub use self::spec::*;

/// Label keys under which pods and containers are found again after a restart of the agent.
pub mod label {
    /// The pod's name.
    pub(crate) const POD_NAME: &str = "io.kubernetes.pod.name";
    /// The pod's namespace.
    pub const POD_NAMESPACE: &str = "io.kubernetes.pod.namespace";
    /// The pod's uid.
    pub(crate) const POD_UID: &str = "io.kubernetes.pod.uid";
    /// The container's name.
    pub(crate) const CONTAINER_NAME: &str = "io.kubernetes.container.name";
}

/// A failed runtime call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RuntimeError {
    /// The runtime answered with an error; the text is the one Kubernetes shows.
    #[error("rpc error: code = {code} desc = {message}")]
    Refused {
        /// gRPC's code, as Go spells it.
        code: &'static str,
        /// The runtime's message.
        message: String,
    },
    /// It did not answer in time.
    #[error("rpc error: code = DeadlineExceeded desc = context deadline exceeded")]
    Timeout,
}

impl RuntimeError {
    /// The message without the gRPC code, as a container status shows it.
    pub fn text(&self) -> &str {
        match self {
            Self::Refused { message, .. } => message,
            Self::Timeout => "context deadline exceeded",
        }
    }

    /// Whether the thing asked for does not exist (any more).
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Refused { code: "NotFound", .. })
    }
}

/// A result of the runtime.
pub type Result<T> = std::result::Result<T, RuntimeError>;

/// The runtime's name and version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// `containerd`.
    pub name: String,
    /// `1.6.20`.
    pub version: String,
}

/// Whether the runtime can run pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// What keeps the runtime from working; none: it works.
    pub runtime: Option<String>,
    /// What keeps the pod network from working; none: it works.
    pub network: Option<String>,
}

/// The optional features that a runtime declares.
#[derive(Clone, Debug, Default)]
pub struct Features {
    /// By runtime handler; the default handler has an empty name.
    pub(crate) handlers: BTreeMap<String, HandlerFeatures>,
    /// `supplementalGroupsPolicy: Strict`.
    pub(crate) strict_groups: bool,
}

/// The optional features of one runtime handler.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HandlerFeatures {
    /// `hostUsers: false`.
    pub(crate) user_namespaces: bool,
    /// `recursiveReadOnly` mounts.
    pub(crate) recursive_read_only: bool,
}

/// A pod as the runtime knows it, without what only `observe` tells.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodRecord {
    /// Its name.
    pub name: String,
    /// Its namespace.
    pub namespace: String,
    /// Its sandboxes and containers.
    pub observed: Observed,
}

/// The sandboxes and containers of one pod, each newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Observed {
    /// Sandboxes: normally one.
    pub(crate) sandboxes: Vec<Sandbox>,
    /// Containers, dead ones included.
    pub containers: Vec<Container>,
}

impl Observed {
    /// The newest container of this name.
    pub(crate) fn latest(&self, name: &str) -> Option<&Container> {
        self.containers.iter().find(|container| container.name == name)
    }

    /// All containers of this name, newest first.
    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Container> + 'a {
        self.containers.iter().filter(move |container| container.name == name)
    }

    /// Puts the newest first, which every reader relies on.
    pub fn sort(&mut self) {
        self.sandboxes
            .sort_by_key(|sandbox| std::cmp::Reverse((sandbox.attempt, sandbox.created_at)));
        self.containers.sort_by_key(|it| std::cmp::Reverse((it.attempt, it.created_at)));
    }
}

/// A pod's sandbox.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sandbox {
    /// The runtime's id.
    pub(crate) id: String,
    /// How many sandboxes the pod had before.
    pub(crate) attempt: u32,
    /// Whether it is up.
    pub(crate) ready: bool,
    /// Nanoseconds since the epoch.
    pub(crate) created_at: i64,
    /// The pod's addresses; empty with host networking, and in lists.
    pub(crate) ips: Vec<String>,
}

/// A container's state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RunState {
    /// Created, but not started.
    Created,
    /// Running.
    Running,
    /// Exited.
    Exited,
    /// The runtime lost track.
    #[default]
    Unknown,
}

/// One run of a container. A restart makes a new one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Container {
    /// The runtime's id.
    pub id: String,
    /// The sandbox it is in.
    pub(crate) sandbox: String,
    /// Its name in the pod.
    pub name: String,
    /// How many runs there were before: the restart count.
    pub attempt: u32,
    /// Its state.
    pub state: RunState,
    /// Nanoseconds since the epoch.
    pub(crate) created_at: i64,
    /// Nanoseconds since the epoch; 0: not started.
    pub(crate) started_at: i64,
    /// Nanoseconds since the epoch; 0: not ended.
    pub(crate) finished_at: i64,
    /// Its exit code.
    pub(crate) exit_code: i32,
    /// Why it exited: `Completed`, `Error` or `OOMKilled`.
    pub reason: String,
    /// The runtime's message, if any.
    pub message: String,
    /// The image as the pod named it.
    pub image: String,
    /// The image's digest reference.
    pub(crate) image_id: String,
    /// The annotations set at creation.
    pub annotations: BTreeMap<String, String>,
}

/// An image in the runtime's store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Image {
    /// Its id (the digest of its configuration).
    pub id: String,
    /// Names with tags.
    pub tags: Vec<String>,
    /// Names with digests.
    pub digests: Vec<String>,
    /// Bytes.
    pub size: u64,
    /// The numeric user it runs as, if it names one.
    pub uid: Option<i64>,
    /// The user name it runs as, if it names one.
    pub user: String,
    /// Whether the runtime needs it itself.
    pub(crate) is_pinned: bool,
}

/// Credentials for a registry.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Auth {
    /// User name.
    pub username: String,
    /// Password.
    pub password: String,
    /// `user:password`, base64.
    pub auth: String,
    /// The registry.
    pub server: String,
    /// OAuth2 identity token.
    pub(crate) identity_token: String,
    /// OAuth2 registry token.
    pub(crate) registry_token: String,
}

/// The result of `ExecSync`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExecOutput {
    /// Exit code.
    pub code: i32,
    /// Standard output.
    pub stdout: Vec<u8>,
    /// Standard error.
    pub stderr: Vec<u8>,
}

/// A container runtime.
#[async_trait::async_trait]
pub trait Runtime: Send + Sync + 'static {
    /// Name and version.
    async fn version(&self) -> Result<Version>;
    /// Whether it can run pods.
    async fn health(&self) -> Result<Health>;
    /// Its optional features.
    async fn features(&self) -> Result<Features>;
    /// All pods it knows, by uid, without details.
    async fn list(&self) -> Result<BTreeMap<String, PodRecord>>;
    /// A number that changes whenever [`Runtime::list`] does, if the runtime has one.
    fn generation(&self) -> Option<u64> {
        None
    }
    /// One pod in full.
    async fn observe(&self, uid: &str) -> Result<Observed>;
    /// Creates and starts a sandbox.
    async fn run_sandbox(&self, spec: &SandboxSpec) -> Result<String>;
    /// Stops a sandbox's containers and releases its IP.
    async fn stop_sandbox(&self, id: &str) -> Result<()>;
    /// Removes a stopped sandbox and its containers.
    async fn remove_sandbox(&self, id: &str) -> Result<()>;
    /// Creates a container without starting it.
    async fn create_container(
        &self,
        sandbox: &str,
        spec: &ContainerSpec,
        sandbox_spec: &SandboxSpec,
    ) -> Result<String>;
    /// Starts it.
    async fn start_container(&self, id: &str) -> Result<()>;
    /// Changes its limits while it runs.
    async fn update_container(&self, id: &str, resources: &Resources) -> Result<()>;
    /// Sends the stop signal, and kills it after `grace`.
    async fn stop_container(&self, id: &str, grace: Duration) -> Result<()>;
    /// Removes an exited container.
    async fn remove_container(&self, id: &str) -> Result<()>;
    /// Runs a command in a container and waits for it.
    async fn exec(&self, id: &str, command: &[String], timeout: Duration) -> Result<ExecOutput>;
    /// A single-use URL of the runtime's streaming server.
    async fn stream(&self, what: &stream::Request) -> Result<String>;
    /// Tells the runtime that a container's log was moved away.
    async fn reopen_log(&self, id: &str) -> Result<()>;
    /// An image in the store, by name or id.
    async fn image(&self, name: &str) -> Result<Option<Image>>;
    /// All images in the store.
    async fn images(&self) -> Result<Vec<Image>>;
    /// Pulls an image and returns its ID.
    async fn pull(&self, name: &str, auth: Option<&Auth>) -> Result<String>;
    /// Removes an image.
    async fn remove_image(&self, id: &str) -> Result<()>;
    /// The usage of containers' writable layers, by ID.
    async fn written(&self) -> Result<BTreeMap<String, DiskUse>>;
}
