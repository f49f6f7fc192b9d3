//! The Kubernetes API server. It keeps all cluster state in an etcd v3 store, so any number of
//! instances can run side by side.
//!
//! The directories are layers, and each uses only those after it: `serve`, `endpoints`,
//! `controllers`, `config`, `history`, `security`, `backend`, `base`.

pub mod backend;
pub mod base;
mod config;
mod controllers;
#[cfg(test)]
mod e2e;
pub mod endpoints;
pub mod history;
pub mod security;
pub mod serve;
#[cfg(test)]
mod testing;

pub use config::{ClusterDefaults, Config, PairFiles, ServiceRanges, TlsConfig};
pub use serve::apiserver::ApiServer;
pub use serve::start_error::StartError;
