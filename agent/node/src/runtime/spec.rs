//! Specifications of the sandboxes and containers that a runtime is asked to create.

use std::collections::BTreeMap;

/// Name resolution in a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Dns {
    /// `nameserver` lines.
    pub servers: Vec<String>,
    /// The `search` line.
    pub(crate) searches: Vec<String>,
    /// The `options` line.
    pub options: Vec<String>,
}

/// A container's port made reachable on the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortMapping {
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// In the pod.
    pub(crate) container_port: i32,
    /// On the host.
    pub host_port: i32,
    /// On this address of the host, or all.
    pub(crate) host_ip: String,
}

/// User and group IDs in the user namespace of a pod.
pub(crate) const USER_NAMESPACE_IDS: u32 = 65_536;

/// What a pod shares with the host, or its containers among each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sharing {
    /// The host's network.
    pub(crate) host_network: bool,
    /// The host's processes.
    pub(crate) host_pid: bool,
    /// The host's IPC.
    pub(crate) host_ipc: bool,
    /// One process namespace for all containers of the pod.
    pub(crate) pod_pid: bool,
    /// The host ID that root maps to, if the pod has a user namespace.
    pub(crate) user_namespace: Option<u32>,
}

/// The configuration of a sandbox.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SandboxSpec {
    /// The pod's name.
    pub name: String,
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's uid.
    pub uid: String,
    /// How many sandboxes it had before.
    pub attempt: u32,
    /// Hostname in the pod.
    pub hostname: String,
    /// Directory of the pod's logs.
    pub(crate) log_dir: String,
    /// resolv.conf.
    pub dns: Option<Dns>,
    /// Host ports.
    pub ports: Vec<PortMapping>,
    /// Labels, on the sandbox.
    pub labels: BTreeMap<String, String>,
    /// Annotations.
    pub annotations: BTreeMap<String, String>,
    /// The pod's cgroup.
    pub cgroup: String,
    /// Namespaces.
    pub(crate) sharing: Sharing,
    /// User of the sandbox process.
    pub(crate) run_as_user: Option<i64>,
    /// Group of the sandbox process.
    pub(crate) run_as_group: Option<i64>,
    /// Supplemental groups.
    pub groups: Vec<i64>,
    /// Kernel parameters.
    pub sysctls: BTreeMap<String, String>,
    /// Whether a privileged container may follow.
    pub privileged: bool,
    /// The runtime handler; empty for the default.
    pub handler: String,
    /// The pod overhead of its RuntimeClass.
    pub(crate) overhead: Option<Resources>,
}

/// Mount propagation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Propagation {
    /// Not at all.
    #[default]
    Private,
    /// From the host.
    HostToContainer,
    /// Both ways.
    Bidirectional,
}

/// A path of the host seen in a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mount {
    /// Where in the container.
    pub container: String,
    /// Which path of the host.
    pub host: String,
    /// Not writable.
    pub(crate) readonly: bool,
    /// Mounts below it are not writable either.
    pub(crate) recursive_read_only: bool,
    /// Propagation of mounts below it.
    pub(crate) propagation: Propagation,
}

/// A device node of the host, exposed in a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    /// Path in the container.
    pub container: String,
    /// Path on the host.
    pub host: String,
    /// Cgroup permissions: any of `r`, `w` and `m`.
    pub permissions: String,
}

/// The kernel's limits for a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Resources {
    /// CFS weight.
    pub(crate) cpu_shares: i64,
    /// CFS quota in µs per period; 0: none.
    pub(crate) cpu_quota: i64,
    /// CFS period in µs.
    pub(crate) cpu_period: i64,
    /// Bytes; 0: no limit.
    pub(crate) memory_bytes: i64,
    /// The OOM killer's score adjustment.
    pub(crate) oom_score_adj: i64,
}

/// A seccomp or AppArmor profile.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Profile {
    /// None.
    #[default]
    Unconfined,
    /// The runtime's.
    RuntimeDefault,
    /// One of the node: a path for seccomp, a name for AppArmor.
    Localhost(String),
}

/// A container's privileges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Security {
    /// All of the host's devices and capabilities.
    pub privileged: bool,
    /// User.
    pub(crate) run_as_user: Option<i64>,
    /// User by name, if there is no number.
    pub(crate) run_as_username: String,
    /// Group.
    pub(crate) run_as_group: Option<i64>,
    /// Supplemental groups.
    pub groups: Vec<i64>,
    /// Capabilities added.
    pub(crate) caps_add: Vec<String>,
    /// Capabilities taken away.
    pub(crate) caps_drop: Vec<String>,
    /// Root file system not writable.
    pub(crate) readonly_rootfs: bool,
    /// No way to gain privileges.
    pub(crate) no_new_privs: bool,
    /// System-call filter.
    pub seccomp: Profile,
    /// AppArmor profile; `None` leaves the choice to the runtime.
    pub(crate) apparmor: Option<Profile>,
    /// SELinux user, role, type and level.
    pub selinux: Option<[String; 4]>,
    /// Whether the groups that the image gives the user are left out.
    pub(crate) strict_groups: bool,
    /// `procMount: Unmasked`.
    pub(crate) unmasked_proc: bool,
}

/// The configuration of a container.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ContainerSpec {
    /// Name in the pod.
    pub name: String,
    /// How many runs there were before.
    pub attempt: u32,
    /// The image's id in the runtime's store.
    pub image: String,
    /// The image as the pod names it.
    pub(crate) user_image: String,
    /// Replaces the image's entrypoint, unless empty.
    pub command: Vec<String>,
    /// Replaces the image's arguments, unless empty.
    pub args: Vec<String>,
    /// Working directory; empty: the image's.
    pub(crate) working_dir: String,
    /// Environment, in order.
    pub env: Vec<(String, String)>,
    /// Mounts.
    pub(crate) mounts: Vec<Mount>,
    /// Device nodes.
    pub devices: Vec<Device>,
    /// Fully qualified names of CDI devices.
    pub(crate) cdi_devices: Vec<String>,
    /// Further cgroup v2 files and their values.
    pub(crate) cgroup_files: Vec<(String, String)>,
    /// Limits in bytes by huge page size (`2MB`).
    pub(crate) huge_pages: BTreeMap<String, i64>,
    /// Labels.
    pub labels: BTreeMap<String, String>,
    /// Annotations.
    pub annotations: BTreeMap<String, String>,
    /// Log file, relative to the sandbox's log directory.
    pub log_path: String,
    /// Keep standard input open.
    pub stdin: bool,
    /// Close it after the first attach.
    pub(crate) stdin_once: bool,
    /// A terminal.
    pub(crate) tty: bool,
    /// Limits.
    pub resources: Resources,
    /// Privileges.
    pub security: Security,
    /// Namespaces, the sandbox's.
    pub(crate) sharing: Sharing,
    /// The id of the container whose processes it sees; empty for its own.
    pub(crate) processes_of: String,
}
