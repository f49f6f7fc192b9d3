//! Starts the server and takes each request from the socket through the filter chain.

pub mod apiserver;
pub mod certificates;
pub mod filters;
pub mod flowcontrol;
pub mod server;
mod spans;
pub(crate) mod start_error;
pub mod tls;
