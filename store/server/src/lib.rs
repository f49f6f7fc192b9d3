//! A store member: Raft replication, the watch hub, gRPC services and HTTP endpoints.
//!
//! This is everything between a socket and the state machine; file formats are in `kijabi-disk`.
//! Services use only `store::Store`, and only the apply loop mutates the machine.

pub mod backup;
mod base;
mod cluster;
pub mod config;
pub mod fuzz;
mod hub;
mod maintenance;
mod member;
pub mod microbench;
mod replication;
mod security;
mod serve;
mod service;
pub mod standby;
mod store;
mod telemetry;
#[cfg(test)]
mod tests;
mod watch;

pub use base::fatal::MemberError;
pub use config::Config;
pub use member::{Member, StartError, Troubles, Vitals};
pub use member::{embed, memory, notify, takeover};
pub use serve::front;
pub use telemetry::logging;
pub use telemetry::usage;
