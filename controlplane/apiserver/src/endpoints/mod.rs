//! The router and the handlers behind it: resources, discovery, proxies and health checks.

pub mod aggregation;
pub mod connect;
pub mod discovery;
pub(crate) mod forward;
pub mod handler;
pub mod health;
pub mod issuer;
pub mod logs;
pub mod negotiate;
pub mod nodes;
pub mod openapi;
pub mod router;
pub mod usage;
pub mod zpages;
