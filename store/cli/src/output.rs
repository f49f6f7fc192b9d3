//! Standard output of commands. A closed pipe is not an error.

use std::process::ExitCode;

use kijabi_common::terminal::say;

/// Prints a command's whole output, such as its help.
pub fn print(text: &str) -> ExitCode {
    say(format_args!("{}", text.trim_end()));
    ExitCode::SUCCESS
}

/// An error's text, in which a member's refusal is only its own words, as in etcdctl.
pub(crate) fn plain(error: &anyhow::Error) -> String {
    let text = |cause: &(dyn std::error::Error + 'static)| {
        cause.downcast_ref().map_or_else(|| cause.to_string(), kijabi_store_client::Error::reason)
    };
    error.chain().map(text).collect::<Vec<_>>().join(": ")
}
