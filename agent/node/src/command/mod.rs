//! System programs that the agent calls.

pub(crate) mod version;

pub(crate) use kijabi_network::command::{command, find, require, with_input};
