//! The members of a cluster among themselves: connections, messages, and who may speak.
//!
//! Owns: the transport. Must not know: what Raft decides, or what clients want. A
//! newcomer's trap: a request whose answer is lost may have been carried out; only
//! [`client::never_sent`] tells that one was not.

mod activity;
pub(crate) mod admit;
pub(crate) mod client;
pub(crate) mod connect;
mod contact;
pub(crate) mod forward;
pub(super) mod names;
pub(crate) mod renewals;
pub(crate) mod report;
pub(crate) mod snapshot;
mod streams;
pub(crate) mod tunnel;
pub(crate) mod wire;

pub(crate) use activity::Activity;
pub(crate) use client::{Link, Peers};
pub(crate) use contact::Contact;
pub(crate) use streams::{Open, Streams};
