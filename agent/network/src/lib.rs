//! The network of one node: the pod bridge, routes to other nodes, the service proxy, cluster DNS,
//! network policies and load balancer addresses.
//!
//! What is put into the kernel stays there when the agent stops, because containers keep running.

pub mod balancers;
pub mod bridge;
pub mod cidr;
pub mod command;
pub mod dns;
mod error;
pub mod limits;
mod names;
mod nft;
pub mod policies;
pub mod proxy;
pub mod routes;
pub mod services;

pub use error::Error;
pub use ipnet::Ipv4Net;
pub use names::Names;
