//! The `kijabi` binary: parses the command line and starts the requested roles.
//!
//! Invoked as `etcd`, it runs `kijabi store`, which has its own parser for etcd's flags.

mod backup;
mod cli;
mod cluster;
mod commands;
mod container_image;
mod demo;
mod image;
mod kv;
mod local_store;
mod machine;
mod member;
mod migrate;
mod operate;
mod process;
mod program;
mod run;
mod setup;
mod testing;
mod tour;

use std::ffi::OsString;
use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

/// Runs the program. It is public only for `bin/kijabi.rs`, and is no stable interface.
#[doc(hidden)]
pub fn main(commit: &'static str) -> ExitCode {
    process::COMMIT.get_or_init(|| commit);
    kijabi_server::memory::use_small_pages();
    kijabi_allocator::use_few_arenas();
    kijabi_allocator::use_built_in_name_services();
    let mut arguments = std::env::args_os();
    let program = arguments.next().unwrap_or_default();
    let mut rest: Vec<OsString> = arguments.collect();
    if rest.starts_with(&["help".into(), "store".into()]) {
        // The store has parsers of its own.
        rest.remove(0);
        rest.push("--help".into());
    }
    if Path::new(&program).file_name().is_some_and(|name| name == "etcd") {
        return run::store::main("etcd", &rest);
    }
    if rest.starts_with(&["store".into(), "member".into()]) {
        return member::main(&rest[2..]);
    }
    if rest.starts_with(&["store".into(), "local".into()]) {
        return local_store::main(&rest[2..]);
    }
    if rest.first().is_some_and(|first| first == "store") {
        return run::store::main("kijabi store", &rest[1..]);
    }
    let ran = match cli::kube::linked(Path::new(&program)) {
        Some(linked) => match cli::kube::parse_linked(
            linked,
            testing::assets::with_version(Path::new(&program), rest),
        )
        .transpose()
        {
            Some(parsed) => parsed.and_then(commands::run),
            None => {
                let version = kijabi_apiserver::version::GIT_VERSION;
                return run::store::print(&format!("Kubernetes {version}"));
            }
        },
        None => match kijabi_inspect::plug_in(Path::new(&program), &rest) {
            Some(command) => kijabi_inspect::run(command),
            None => cli::config_file::expand(rest).and_then(cli::kube::expand).and_then(|all| {
                commands::run(cli::kube::parse(std::iter::once(program).chain(all)))
            }),
        },
    };
    match ran {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // One line, with the whole error chain.
            _ = writeln!(std::io::stderr(), "kijabi: {error:#}");
            ExitCode::from(1)
        }
    }
}
