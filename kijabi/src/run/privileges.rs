//! Whether this process may run containers. Root in an unprivileged container may not.

use rustix::fs::Access;
use rustix::io::Errno;
use rustix::thread::CapabilitySet;

use crate::cli;

const CAPABILITIES: [(CapabilitySet, &str); 2] =
    [(CapabilitySet::SYS_ADMIN, "CAP_SYS_ADMIN"), (CapabilitySet::NET_ADMIN, "CAP_NET_ADMIN")];
/// Of cgroup v2 and v1. With v1, `/sys/fs/cgroup` itself is read-only on an ordinary host.
const CGROUP_FILES: [&str; 2] =
    ["/sys/fs/cgroup/cgroup.procs", "/sys/fs/cgroup/memory/cgroup.procs"];

/// Fails if `kijabi up` would start a containerd that cannot run containers.
pub(crate) fn check(args: &cli::Up) -> anyhow::Result<()> {
    if args.hollow > 0 || args.container_runtime_endpoint.is_some() {
        return Ok(());
    }
    let Some(problem) = problem() else { return Ok(()) };
    let more = if missing().contains(&"root") { " and a --data-dir of your own" } else { "" };
    anyhow::bail!("{problem}, or add --hollow=3{more} for simulated nodes")
}

/// Why this process cannot run containers, and what to do.
pub(crate) fn problem() -> Option<String> {
    let missing = missing().join(", ");
    (!missing.is_empty()).then(|| {
        format!(
            "containers cannot run here (missing: {missing}); run as root on a host or in a \
             privileged container"
        )
    })
}

/// The privileges known to be missing. A failed probe does not count.
fn missing() -> Vec<&'static str> {
    if !rustix::process::geteuid().is_root() {
        return vec!["root"];
    }
    let held = rustix::thread::capabilities(None).map_or(CapabilitySet::all(), |it| it.effective);
    let lacking = CAPABILITIES.into_iter().filter(|(needed, _)| !held.contains(*needed));
    let mut missing: Vec<_> = lacking.map(|(_, name)| name).collect();
    if CGROUP_FILES.iter().any(|it| rustix::fs::access(*it, Access::WRITE_OK) == Err(Errno::ROFS)) {
        missing.push("a writable /sys/fs/cgroup");
    }
    missing
}
