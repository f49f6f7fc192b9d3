//! Proxies between clients of the store and its members, as etcd has them in its binary.
//!
//! Owns: `gateway`, which passes bytes on, and `grpc-proxy`, which knows the API, keeps answers and
//! shares watches. Must not know: how a member works; it uses of `kijabi-server` only how it listens
//! (`front`), its settings and its log. A newcomer's trap: a proxy has no rights of its own, so each
//! request goes on with the token of whoever sent it.

mod cache;
mod cluster;
mod flags;
mod gateway;
mod http;
mod kv;
mod lease;
mod limits;
mod metadata;
mod metrics;
mod namespace;
mod proxy;
mod relay;
mod serve;
mod upstream;
mod watch;

use std::ffi::OsString;

use kijabi_base::tasks::Shutdown;
use kijabi_server::Config;

pub use flags::Stop;

/// What a command line asks for.
#[derive(Debug)]
pub struct Command(flags::Command);

/// Both commands with their flags, for manual pages and completion.
pub fn commands() -> Vec<clap::Command> {
    flags::commands()
}

/// Reads a command line that begins with `gateway` or `grpc-proxy`. `program` is what stands before
/// it.
pub fn parse(program: &str, arguments: &[OsString]) -> Result<Command, Stop> {
    flags::parse(program, arguments).map(Command)
}

/// Whether a command line is for this crate.
pub fn is_for(arguments: &[OsString]) -> bool {
    arguments.first().is_some_and(|first| first == "gateway" || first == "grpc-proxy")
}

// === impl Command ===

impl Command {
    /// How the proxy logs.
    pub fn logging(&self) -> Config {
        let mut config = Config::default();
        if matches!(&self.0, flags::Command::GrpcProxy(flags) if flags.debug) {
            config.log.level = "debug".into();
        }
        config
    }

    /// Runs the proxy until the shutdown; `ready` is called once it listens.
    pub async fn run(self, ready: impl FnOnce(), shutdown: Shutdown) -> anyhow::Result<()> {
        match self.0 {
            flags::Command::Gateway(flags) => gateway::run(flags, ready, shutdown).await,
            flags::Command::GrpcProxy(flags) => proxy::run(*flags, ready, shutdown).await,
        }
    }
}

/// The gRPC proxy's name in logs and in the metrics of roles.
const ROLE: &str = "grpc-proxy";
