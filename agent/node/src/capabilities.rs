//! The Linux capabilities of the agent's process.

use rustix::thread::{CapabilitySet, capabilities};

/// Whether this process has CAP_SYS_RESOURCE, which some sandboxes withhold from root.
pub(crate) fn has_sys_resource() -> bool {
    capabilities(None).is_ok_and(|it| it.effective.contains(CapabilitySet::SYS_RESOURCE))
}
