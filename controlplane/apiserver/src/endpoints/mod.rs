//! The router and the handlers behind it: resources, discovery, proxies and health checks.

pub(crate) mod aggregation;
pub mod connect;
pub(crate) mod discovery;
pub(crate) mod forward;
pub(crate) mod handler;
pub(crate) mod health;
pub(crate) mod issuer;
pub(crate) mod logs;
pub(crate) mod negotiate;
pub(crate) mod nodes;
pub(crate) mod openapi;
pub(crate) mod router;
pub(crate) mod usage;
pub(crate) mod zpages;
