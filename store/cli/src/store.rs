//! Dispatches the command `store`, whose subcommands have parsers of their own.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use crate::host::Host;
use crate::{local, member, serve};

/// Runs `store` if that is the command, or if the program is invoked as `etcd`.
pub fn run_store(host: &Host, program: &Path, arguments: &[OsString]) -> Option<ExitCode> {
    let mut arguments = arguments.to_vec();
    if arguments.starts_with(&["help".into(), "store".into()]) {
        arguments.remove(0);
        arguments.push("--help".into());
    }
    if program.file_name().is_some_and(|name| name == "etcd") {
        return Some(serve::main(host, "etcd", &arguments));
    }
    let (_, rest) = arguments.split_first().filter(|(first, _)| *first == "store")?;
    Some(match rest.first().and_then(|it| it.to_str()) {
        Some("member") => member::main(host, &rest[1..]),
        Some("local") => local::main(host, &rest[1..]),
        _ => serve::main(host, &format!("{} store", host.name), rest),
    })
}
