//! The commands that inspect a cluster and its history: `history`, `blame`, `at`, `undo`, `trace`,
//! `why`, `trash` and `console`.
//!
//! All are ordinary API clients that use the user's kubeconfig. Objects are plain JSON, so custom
//! resources need no special code. Text from the cluster is untrusted and must be printed through
//! `terminal::Screen`.

mod at;
mod blame;
mod cli;
mod console;
mod desired;
mod diff;
mod erase;
mod history;
mod history_api;
mod kubeconfig;
mod limits;
mod objects;
mod resources;
mod session;
mod suggested;
mod terminal;
mod times;
mod trace;
mod trash;
mod undo;
mod why;
mod yaml_lines;

use std::ffi::OsString;
use std::path::Path;

use anyhow::{Context as _, anyhow};
use clap::{Parser as _, Subcommand as _};

pub use self::cli::{Command, Trash};
pub use self::kubeconfig::parse as parse_kubeconfig;
pub use self::session::without_content;

/// Runs a command to completion.
pub fn run(command: Command) -> anyhow::Result<()> {
    block_on(async {
        match command {
            Command::History(args) => history::run(args).await,
            Command::Blame(args) => blame::run(args).await,
            Command::At(args) => at::run(args).await,
            Command::Undo(args) => undo::run(args).await,
            Command::Trace(args) => trace::run(args).await,
            Command::Why(args) => why::run(args).await,
            Command::Console(args) => console::run(args).await,
        }
    })
}

/// Runs `kijabi trash` to completion.
pub fn trash(args: Trash) -> anyhow::Result<()> {
    block_on(trash::run(args))
}

fn block_on(command: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    let result = runtime.block_on(Box::pin(command));
    runtime.shutdown_background();
    result.map_err(|error| anyhow!(terminal::escape(&format!("{error:#}")).into_owned()))
}

/// Parses the command if the binary was invoked as a kubectl plugin, such as `kubectl-why`.
pub fn plug_in(program: &Path, arguments: &[OsString]) -> Option<Command> {
    let name = program.file_name()?.to_str()?.strip_prefix("kubectl-")?;
    let all = ["kubectl", name].map(OsString::from).into_iter().chain(arguments.iter().cloned());
    Command::has_subcommand(name).then(|| cli::PlugIn::parse_from(all).command)
}
