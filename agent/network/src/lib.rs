//! The network of one node: the pod bridge, routes to other nodes, the service proxy, cluster DNS,
//! network policies and load balancer addresses.
//!
//! What is put into the kernel stays there when the agent stops, because containers keep running.

mod attachments;
pub mod balancers;
pub mod bridge;
pub mod command;
pub mod dns;
mod error;
pub mod firewall;
pub mod floating;
pub mod host_ports;
pub mod interfaces;
pub mod limits;
mod links;
mod managed_table;
mod metrics;
mod monitor;
mod names;
mod neighbours;
mod netlink;
mod nft;
mod node_view;
pub mod nodes;
mod options;
mod owner;
mod pod_network;
pub mod policies;
pub mod preflight;
pub mod private_ports;
pub mod proxy;
pub mod routes;
mod ruleset;
pub mod services;
pub mod simulated;
mod views;
pub mod wireguard;

pub use error::Error;
pub use monitor::Monitor;
pub use names::Names;
pub use options::{Backend, Options, ReservedPorts};
pub use pod_network::PodNetwork;
