//! Starts stores for the Rust tests, and talks to them. The cluster tests have their own harness.
//!
//! Whatever goes wrong here panics, and so fails the test. No Kubernetes crate may become a
//! dependency, because the store's tests must build without one.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

pub mod authority;
pub mod clients;
#[cfg(feature = "embedded")]
pub mod embedded;
pub mod faults;
pub mod files;
pub mod member;
pub mod poll;
pub mod ports;
pub mod process;
pub mod raw_client;
pub mod relay;
pub mod request;
pub mod web;
