//! The Kubernetes API server. It keeps all cluster state in an etcd v3 store, so any number of
//! instances can run side by side.
//!
//! The directories are layers, and each uses only those after it: `serve`, `endpoints`,
//! `controllers`, `config`, `history`, `security`, `backend`, `base`.

mod backend;
mod base;
pub mod config;
mod controllers;
#[cfg(test)]
mod e2e;
mod endpoints;
pub mod history;
mod security;
mod serve;
#[cfg(test)]
mod testing;

pub use backend::{cache, metrics, objects, registry, storage};
pub use base::{body, configuration, exchange, limits, loopback, request, status, user, version};
pub use config::{ClusterDefaults, Config, ServiceRanges};
pub use controllers::{allocate, bootstrap, definitions};
pub use endpoints::{
    aggregation, connect, discovery, handler, health, issuer, logs, negotiate, nodes, openapi,
    router, usage, zpages,
};
pub use security::{admission, audit, authn, authz, impersonation};
pub use serve::apiserver::{ApiServer, StartError};
pub use serve::{apiserver, certificates, filters, flowcontrol, server, tls};
