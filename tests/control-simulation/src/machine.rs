//! The machines' roles, names and times.

use std::time::Duration;

use kijabi_simulation::kernel::with;

/// Shorter than the default, so that nodes are lost within a seed.
pub(crate) const NODE_GRACE: Duration = Duration::from_secs(20);
pub(crate) const INSTANCES_MAX: usize = 3;
pub(crate) const MACHINES: usize = ROLES.len() * INSTANCES_MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Store,
    Api,
    Manager,
    Scheduler,
    Node,
}

pub(crate) const ROLES: [Role; 5] =
    [Role::Store, Role::Api, Role::Manager, Role::Scheduler, Role::Node];

/// The true time. Each machine's own clock has another origin.
pub(crate) fn now() -> Duration {
    Duration::from_nanos(with(|kernel| kernel.now))
}

pub(crate) fn name_of(machine: usize) -> String {
    match ROLES.get(machine / INSTANCES_MAX) {
        Some(role) => format!("{role:?}{}", machine % INSTANCES_MAX).to_lowercase(),
        None => "==".to_owned(),
    }
}
