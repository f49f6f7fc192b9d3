//! Starts the server and takes each request from the socket through the filter chain.

pub(crate) mod apiserver;
pub mod certificates;
pub(crate) mod filters;
pub(crate) mod flowcontrol;
pub(crate) mod server;
mod spans;
pub(crate) mod start_error;
pub mod tls;
