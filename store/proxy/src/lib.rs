//! etcd's two proxies: `gateway`, a TCP proxy, and `grpc-proxy`, which caches ranges and coalesces
//! watches. From `kijabi-server` they use only its listeners (`front`), settings and logging.
//!
//! A proxy has no credentials of its own: each request is forwarded with its client's auth token.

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

use kijabi_common::tasks::Shutdown;
use kijabi_server::Config;

pub use flags::Stop;

/// A parsed proxy command.
#[derive(Debug)]
pub struct Command(flags::Command);

/// Both commands with their flags, for manual pages and completion.
pub fn commands() -> Vec<clap::Command> {
    flags::commands()
}

/// Parses a command line that begins with `gateway` or `grpc-proxy`. `program` is the name shown
/// before it in usage texts.
pub fn parse(program: &str, arguments: &[OsString]) -> Result<Command, Stop> {
    flags::parse(program, arguments).map(Command)
}

/// Whether a command line starts one of the proxies.
pub fn is_for(arguments: &[OsString]) -> bool {
    arguments.first().is_some_and(|first| first == "gateway" || first == "grpc-proxy")
}

// === impl Command ===

impl Command {
    /// The proxy's logging configuration.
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
