//! System programs that the agent calls, with the agent's error type.

pub(crate) mod version;

pub(crate) use kijabi_network::command::{command, find};

use crate::Error;

/// Runs a program that reads `input`, and returns what it said if it failed.
pub(crate) async fn with_input(
    program: &'static str,
    arguments: &[&str],
    input: &str,
) -> Result<(), Error> {
    Ok(kijabi_network::command::with_input(program, arguments, input).await?)
}

/// Checks that a program is installed.
pub(crate) fn require(program: &'static str, hint: &'static str) -> Result<(), Error> {
    Ok(kijabi_network::command::require(program, hint)?)
}
