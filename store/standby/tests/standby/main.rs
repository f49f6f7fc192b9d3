//! A standby against Kijabi and the real etcd, with its members in this process.
#![allow(clippy::unwrap_used, reason = "a test may")]

mod bad_input;
mod door;
mod follow;
mod force;
mod linearizable;
mod promote;
mod promote_etcd;
mod rules;
mod support;
mod verify;
