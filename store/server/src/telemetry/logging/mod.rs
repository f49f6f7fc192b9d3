//! Sets up logging in zap's JSON or console format, as etcd's tools expect.
//!
//! Only a binary may call [`init`], because it installs the process's global subscriber.

mod format;
mod journal;
pub mod lines;
mod output;
mod repeats;
mod sample;

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Map, Value};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::config::{Config, Notice};
use format::{DYNAMIC_FIELDS, LogFormat};
use output::Outputs;
pub use repeats::Repeats;
use sample::Sampler;

/// The parts of openraft that warn of each failed request, many times a second while a member is
/// down. `cluster/quorum.rs` reports that state instead.
pub const RAFT_RETRIES: [&str; 4] = [
    "openraft::core::heartbeat",
    "openraft::core::raft_core",
    "openraft::engine::handler::replication_handler",
    "openraft::replication",
];

/// Set by [`init`], which a program that embeds a member does not call.
static STANDALONE: AtomicBool = AtomicBool::new(false);

/// Whether the process logs as etcd does, as opposed to embedding a member.
pub(crate) fn is_standalone() -> bool {
    STANDALONE.load(Ordering::Relaxed)
}

/// A log output cannot be opened.
#[derive(Debug, thiserror::Error)]
#[error("{output}: {source}")]
pub struct LogError {
    output: String,
    source: std::io::Error,
}

/// Installs the global subscriber with the outputs, format and level in `config`.
pub fn init(config: &Config) -> Result<(), LogError> {
    STANDALONE.store(true, Ordering::Relaxed);
    let outputs = Outputs::open(&config.log)?;
    let format = if config.log.format == "console" { LogFormat::Console } else { LogFormat::Json };
    let layer =
        tracing_subscriber::fmt::layer().event_format(format).with_writer(Mutex::new(outputs));
    // The filter is the first layer, so that a disabled event costs one comparison.
    let registry = tracing_subscriber::registry().with(filter(&config.log.level));
    if registry.with(Sampler::default()).with(layer).try_init().is_err() {
        tracing::debug!("logging was set up before");
    }
    for notice in &config.notices {
        log_notice(notice);
    }
    Ok(())
}

/// The filter for one of zap's levels.
fn filter(level: &str) -> Targets {
    let level = match level {
        "debug" => LevelFilter::DEBUG,
        "info" => LevelFilter::INFO,
        "warn" => LevelFilter::WARN,
        // zap's levels above `error` are used only just before the process exits.
        _ => LevelFilter::ERROR,
    };
    // openraft logs every step at `info`; show that only at `debug`.
    let raft = if level == LevelFilter::DEBUG { level } else { level.min(LevelFilter::WARN) };
    let retries = if level == LevelFilter::DEBUG { level } else { LevelFilter::ERROR };
    let http = level.min(LevelFilter::WARN);
    Targets::new()
        .with_default(level)
        .with_target("openraft", raft)
        .with_targets(RAFT_RETRIES.map(|target| (target, retries)))
        // It warns about dropped responders. That is normal here, because results come slightly
        // earlier from the apply loop.
        .with_target("openraft::raft::responder", level.min(LevelFilter::ERROR))
        .with_targets([("h2", http), ("hyper", http)])
}

/// Logs a message from parsing the configuration.
fn log_notice(notice: &Notice) {
    let fields: Map<String, Value> = notice
        .fields
        .iter()
        .map(|(name, value)| ((*name).to_owned(), value.as_str().into()))
        .collect();
    let fields = Value::Object(fields).to_string();
    let message = &notice.message;
    if notice.is_warning {
        tracing::warn!(target: DYNAMIC_FIELDS, fields, "{message}");
    } else {
        tracing::info!(target: DYNAMIC_FIELDS, fields, "{message}");
    }
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn filter_provides_a_max_level_hint() {
        for (level, expected) in [
            ("debug", LevelFilter::DEBUG),
            ("info", LevelFilter::INFO),
            ("warn", LevelFilter::WARN),
            ("error", LevelFilter::ERROR),
            ("panic", LevelFilter::ERROR),
        ] {
            let registry = tracing_subscriber::registry().with(filter(level));
            let logged = registry.with(Sampler::default()).with(tracing_subscriber::fmt::layer());
            assert_eq!(tracing::Subscriber::max_level_hint(&logged), Some(expected), "{level}");
        }
        assert!(!filter("info").would_enable("openraft::core", &Level::INFO));
        assert!(filter("debug").would_enable("openraft::core", &Level::DEBUG));
        assert!(!filter("info").would_enable("openraft::raft::responder", &Level::WARN));
        assert!(!filter("info").would_enable("openraft::core::heartbeat::worker", &Level::WARN));
        assert!(filter("info").would_enable("openraft::core::raft_core", &Level::ERROR));
        assert!(!filter("debug").would_enable("h2::proto", &Level::DEBUG));
    }
}
