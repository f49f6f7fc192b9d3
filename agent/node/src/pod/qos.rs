//! Caps all pods at the node's allocatable memory, and weights the QoS classes by their requests.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use tokio::sync::watch;

use super::admit::Amount;
use super::{Shared, resources};
use crate::blocking::blocking;
use crate::cgroups::Limits;
use crate::cgroups::memory_qos::Protection;
use crate::limits::RESYNC_EVERY;
use crate::node::host::Host;

/// The millicores of Burstable pods, and all pods' protection.
pub(super) type Requests = (i64, Protection);

pub(super) fn requests(pods: impl Iterator<Item = Arc<Pod>>, host: &Host) -> Requests {
    pods.fold(Requests::default(), |(cpu, kept), pod| {
        let own = if resources::qos_class(&pod) == "Burstable" { Amount::of(&pod).cpu } else { 0 };
        (cpu.saturating_add(own), kept.plus(resources::protection(&pod, host)))
    })
}

/// Follows the requests until their sender is gone. A write may wait for systemd.
pub(super) async fn keep(shared: Arc<Shared>, mut requests: watch::Receiver<Requests>) {
    loop {
        let (shared, wanted) = (shared.clone(), *requests.borrow_and_update());
        let written = blocking(move || write(&shared, wanted)).await;
        if let Err(error) = &written {
            tracing::warn!(error = error.to_string(), "cannot update a QoS cgroup");
        }
        tokio::select! {
            changed = requests.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RESYNC_EVERY), if written.is_err() => {}
        }
    }
}

fn write(shared: &Shared, (cpu, kept): Requests) -> anyhow::Result<()> {
    let (node, host) = (&shared.node, &shared.host);
    // Above allocatable by the threshold, so that eviction can act before the OOM killer.
    let memory = node.allocatable.1
        + host.settings.threshold("memory.available", host.machine.memory_bytes) as i64;
    // Against the rest of the machine, the requests of both classes are protected in full.
    let all = kept.min.saturating_add(kept.low);
    let written = [
        ("", node.allocatable.0, Some(memory), Protection { min: all, ..kept }),
        ("burstable", cpu, None, Protection { min: 0, ..kept }),
        ("besteffort", 0, None, Protection::default()),
    ]
    .map(|(class, cpu, memory_bytes, protection)| {
        let cpu_shares = resources::shares(cpu);
        let limits = Limits { cpu_shares, memory_bytes, protection, ..Limits::default() };
        host.cgroups.apply(&crate::cgroup_names::child(&node.cgroup, class), &limits)
    });
    written.into_iter().collect()
}
