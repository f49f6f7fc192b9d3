//! A store member: consensus, watch hub, gRPC services, HTTP endpoints.
//!
//! Owns: everything between a socket and the state machine. Must not know: what is stored on top
//! (Kubernetes or anything else), nor files (that is `kijabi-disk`). A newcomer's trap: services
//! go through `store::Store` only; nothing but the apply loop changes the machine.

mod access;
mod auto_compaction;
pub mod backup;
mod check;
mod cluster;
mod condition;
pub mod config;
mod credentials;
mod crew;
mod drivers;
pub mod embed;
mod error;
mod fatal;
mod files;
mod framing;
pub mod front;
#[doc(hidden)]
pub mod fuzz;
mod hash;
mod history;
mod hub;
mod identity;
mod integrity;
mod leases;
mod limits;
pub mod logging;
mod machine_lock;
mod member;
pub mod memory;
mod metrics;
#[doc(hidden)]
pub mod microbench;
pub mod notify;
mod ports;
mod refusal;
mod repair;
mod replication;
mod serve;
mod service;
mod standing;
pub mod status;
mod store;
pub mod takeover;
mod tls;
mod view;
mod watch;
mod watchdog;

pub use config::Config;
pub use fatal::MemberError;
pub use member::{Member, StartError, Troubles, Vitals};
