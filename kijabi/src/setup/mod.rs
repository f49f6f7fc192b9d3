//! Machines of a cluster: how one is made, joined and taken out.
//!
//! Owns: `kijabi init`, `join`, `reset` and `token`, in kubeadm's form where kubeadm
//! has one, so that what people know and what is written about it holds. `init` and `join` prepare
//! the data folder and start `run`, which does the work and comes back after a reboot.

pub(crate) mod addons;
mod components;
mod converge;
mod given;
pub(crate) mod init;
pub(crate) mod join;
mod paths;
pub(crate) mod preflight;
mod preflight_network;
pub(crate) mod reset;
mod settings;
mod store_member;
pub(crate) mod token;

pub(crate) use init::init;
pub(crate) use join::join;
pub(crate) use reset::reset;
pub(crate) use settings::settings;
pub(crate) use token::token;
