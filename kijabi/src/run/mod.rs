//! Running roles: one by itself, all of one machine, or a whole cluster in this process.

pub(crate) mod assembly;
pub(crate) mod balancer;
mod chores;
pub(crate) mod clients;
mod cloned_node;
pub(crate) mod down;
pub(crate) mod failover;
pub(crate) mod fence;
pub(crate) mod floating;
mod follow_servers;
mod keys;
pub(crate) mod machine;
mod moved;
pub(crate) mod privileges;
pub(crate) mod probe;
pub(crate) mod reconfigure;
mod restored;
mod retired;
mod round_trips;
pub(crate) mod serving;
pub(crate) mod startup;
pub(crate) mod turn;
pub(crate) mod up;
pub(crate) mod validate;
