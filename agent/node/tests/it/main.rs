//! A node with real containers beside a fake API. One program, so that it is linked once.

#![allow(clippy::unwrap_used, reason = "tests may")]

mod csi;
mod files;
mod hollow;
mod pods;
mod registry;
mod server;
mod support;
mod termination;
