//! Running roles: one by itself, all of one machine, or a whole cluster in this process.

pub(crate) mod balancer;
mod chores;
pub(crate) mod clients;
pub(crate) mod component;
pub(crate) mod down;
pub(crate) mod fence;
pub(crate) mod floating;
pub(crate) mod holder;
pub(crate) mod key_sync;
mod keys;
pub(crate) mod logging;
pub(crate) mod machine;
mod moved;
pub(crate) mod probe;
mod restored;
pub(crate) mod roles;
pub(crate) mod servers;
pub(crate) mod serving;
pub(crate) mod stored;
pub(crate) mod up;
pub(crate) mod vitals;
