//! The peer transport: connections, wire messages and admission.
//!
//! A request whose response is lost may have taken effect; only [`client::never_sent`] proves that
//! it has not.

mod activity;
pub(crate) mod admit;
pub(crate) mod client;
pub(crate) mod connect;
mod contact;
pub(crate) mod forward;
pub(crate) mod reads;
pub(crate) mod renewals;
pub(crate) mod report;
pub(super) mod resolver;
pub(crate) mod snapshot;
mod streams;
pub(crate) mod tunnel;
pub(crate) mod wire;

pub(crate) use activity::PeerActivity;
pub(crate) use client::{Link, Peers};
pub(crate) use contact::LeaderContact;
pub(crate) use streams::{AppendStreams, StreamGuard};
