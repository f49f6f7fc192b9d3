//! What a node does only as the machine's service. `kijabi up`, a lab or a test on a workstation leaves
//! systemd and the kernel's settings alone.

use std::os::unix::fs::MetadataExt as _;

/// The inode of the machine's own PID namespace, `PROC_PID_INIT_INO`.
const INITIAL_PID_NAMESPACE: u64 = 0xEFFF_FFFC;
/// What the kubelet sets. None of these belongs to a namespace.
const SYSCTLS: [(&str, &str); 6] = [
    ("vm/overcommit_memory", "1"),
    ("vm/panic_on_oom", "0"),
    ("kernel/panic", "10"),
    ("kernel/panic_on_oops", "1"),
    ("kernel/keys/root_maxkeys", "1000000"),
    ("kernel/keys/root_maxbytes", "25000000"),
];

fn is_service() -> bool {
    let groups = procfs::process::Process::myself().and_then(|it| it.cgroups());
    groups.into_iter().flatten().any(|it| it.pathname.ends_with("/kijabi.service"))
}

/// Whether the systemd cgroup driver can be used. It needs the system bus.
pub(crate) async fn offers_cgroups() -> bool {
    let ping = "call --system org.freedesktop.systemd1 / org.freedesktop.DBus.Peer Ping";
    let arguments: Vec<_> = ping.split(' ').collect();
    is_service() && crate::command::with_input("busctl", &arguments, "").await.is_ok()
}

/// Sets the kubelet's kernel parameters, but never from inside a container.
pub(crate) fn set_sysctls() {
    let namespace = std::fs::metadata("/proc/self/ns/pid");
    if !(is_service() && namespace.is_ok_and(|it| it.ino() == INITIAL_PID_NAMESPACE)) {
        return;
    }
    for (name, value) in SYSCTLS {
        if let Err(error) = std::fs::write(format!("/proc/sys/{name}"), value) {
            tracing::warn!(name, value, %error, "cannot set a kernel parameter");
        }
    }
}
