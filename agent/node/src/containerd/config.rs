//! Generates containerd's configuration from what the host provides.
//!
//! Without CAP_SYS_RESOURCE, no container starts unless `restrict_oom_score_adj` is set.

use std::path::{Path, PathBuf};

use toml::{Table, Value};

use super::extra::{CRI, merge, nested};
use super::{Paths, handlers, installed};
use crate::Error;
use crate::capabilities::has_sys_resource;
use crate::command::version::Version;
use crate::digest::hex_sha256;
use crate::image::pause;
use crate::image::registries::Registries;
use crate::packages::Package;

/// Where CNI plugins are looked for: the places of Debian, upstream, and Fedora, SUSE and Alpine.
const CNI_DIRS: [&str; 3] = ["/usr/lib/cni", "/opt/cni/bin", "/usr/libexec/cni"];
/// The plugins that the built-in pod network needs.
const CNI_PLUGINS: [&str; 4] = ["bridge", "host-local", "loopback", "portmap"];
/// The variables that containerd reads once, when it starts.
const VARIABLES: [&str; 8] = [
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
];

/// The configuration, version 2, which containerd 1.6, 1.7 and 2 read. Its head names containerd's
/// version, file and environment, so that a change of these counts as a change of the configuration.
pub(super) fn containerd_toml(
    paths: &Paths,
    version: &Version,
    registries: &Registries,
    (additions, extra): (Table, Table),
    had_systemd_driver: bool,
) -> Result<String, Error> {
    let invalid = |error| Error::config(format!("containerd's configuration: {error}"));
    // Additions change nothing that the agent sets: some tools write all of containerd's defaults.
    let mut all = handlers::detected();
    merge(&mut all, additions);
    merge(&mut all, base(paths)?.parse::<Table>().map_err(|error| invalid(error.to_string()))?);
    let mut set = |keys: &[&str], value: Value| merge(&mut all, nested(keys, value));
    if version.is_2_or_later() {
        // The transfer service unpacks for overlayfs only, and reads one directory of hosts.
        set(&["plugins", "io.containerd.cri.v1.images", "use_local_image_pull"], true.into());
        // The usual socket belongs to the machine's own containerd.
        let socket = paths.containerd.join("nri.sock").display().to_string();
        set(&["plugins", "io.containerd.nri.v1.nri", "socket_path"], socket.into());
    }
    for (host, login) in &registries.logins {
        for (key, text) in [
            ("username", &login.username),
            ("password", &login.password),
            ("identitytoken", &login.identity_token),
        ] {
            set(&["plugins", CRI, "registry", "configs", host, "auth", key], text.as_str().into());
        }
    }
    let is_systemd = handlers::asked_driver(&all, &extra).unwrap_or(had_systemd_driver);
    merge(&mut all, extra);
    handlers::set_driver(&mut all, is_systemd);
    let environment = hex_sha256(format!("{:?}", VARIABLES.map(std::env::var_os)).as_bytes());
    Ok(format!(
        "# Kijabi keeps what is added here. To change its settings, use /etc/kijabi/containerd.toml.\n\
         # {}\n# program {}\n# environment {environment}\n{}",
        version.0,
        installed::identity("containerd").unwrap_or_default(),
        toml::to_string(&all).map_err(|error| invalid(error.to_string()))?
    ))
}

fn base(paths: &Paths) -> Result<String, Error> {
    let own_hosts = paths.generated_hosts();
    let hosts =
        format!("{}:{}:/etc/containerd/certs.d", paths.certs.display(), own_hosts.display());
    let quoted = |path: &Path| serde_json::Value::from(path.to_string_lossy()).to_string();
    let snapshotter = snapshotter(&paths.data);
    let (cni_bin, cni_conf) = match super::external_cni::selected(paths)? {
        Some(cni) => (cni.bin_dir, cni.conf_dir),
        None => (cni_folder()?, paths.cni_conf.clone()),
    };
    Ok(format!(
        r#"version = 2
root = {root}
state = {state}
required_plugins = ["{CRI}"]
disabled_plugins = [
  "io.containerd.snapshotter.v1.aufs",
  "io.containerd.snapshotter.v1.btrfs",
  "io.containerd.snapshotter.v1.devmapper",
  "io.containerd.snapshotter.v1.zfs",
  "io.containerd.tracing.processor.v1.otlp",
  "io.containerd.internal.v1.tracing",
]

[grpc]
  address = {socket}

[plugins."io.containerd.internal.v1.opt"]
  path = {opt}

[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "{pause}"
  stream_server_address = "127.0.0.1"
  stream_server_port = "0"
  restrict_oom_score_adj = {restrict}
  enable_cdi = true
  enable_unprivileged_ports = true
  enable_unprivileged_icmp = true
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = {cni_bin}
    conf_dir = {cni_conf}
  [plugins."io.containerd.grpc.v1.cri".containerd]
    snapshotter = "{snapshotter}"
    [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
      runtime_type = "io.containerd.runc.v2"
      [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
        Root = {runc}
  [plugins."io.containerd.grpc.v1.cri".registry]
    config_path = {certs}
"#,
        root = quoted(&paths.containerd.join("root")),
        state = quoted(&paths.state()),
        socket = quoted(&paths.socket),
        opt = quoted(&paths.containerd.join("opt")),
        runc = quoted(&paths.containerd.join("runc")),
        pause = pause::NAME,
        restrict = !has_sys_resource(),
        cni_bin = quoted(&cni_bin),
        cni_conf = quoted(&cni_conf),
        certs = quoted(Path::new(&hosts)),
    ))
}

/// The first directory that has all of the CNI plugins.
pub fn cni_folder() -> Result<PathBuf, Error> {
    let has_all = |dir: &PathBuf| CNI_PLUGINS.iter().all(|plugin| dir.join(plugin).exists());
    CNI_DIRS.iter().map(PathBuf::from).find(has_all).ok_or_else(|| {
        Error::missing(
            "the set of CNI plugins (bridge, host-local, loopback, portmap)",
            Package::Cni.hint(),
        )
    })
}

/// overlayfs where the kernel has it and the directory does not itself lie on an overlay.
pub(crate) fn snapshotter(data: &Path) -> &'static str {
    const OVERLAYFS_MAGIC: u64 = 0x794c_7630;
    let known = std::fs::read_to_string("/proc/filesystems")
        .is_ok_and(|list| list.lines().any(|line| line.ends_with("\toverlay")));
    let nested = rustix::fs::statfs(data)
        .is_ok_and(|stat| stat.f_type as u64 & 0xffff_ffff == OVERLAYFS_MAGIC);
    if known && !nested { "overlayfs" } else { "native" }
}
