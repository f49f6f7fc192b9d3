//! Turns the value of `--log` into a tracing filter.

use anyhow::{anyhow, ensure};
use kijabi_server::logging::RAFT_RETRIES;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::EnvFilter;

/// Libraries that log every connection or request. They write only warnings and errors, unless the
/// filter sets levels by target.
const VERBOSE_LIBRARIES: [&str; 7] =
    ["h2", "hyper", "tower", "rustls", "kube", "openraft", "object_store"];
/// Failed requests, which their callers report.
const REPORTED_BY_CALLERS: &str = "kube_client::client::builder=off,\
    kube_client::client::tls=error,openraft::raft::responder=error";

/// `text` is a level, or directives such as `warn,kijabi_agent=debug`.
pub fn parse(text: &str) -> anyhow::Result<EnvFilter> {
    let (mut level, mut directives) = (None, Vec::new());
    for word in text.split(',').map(str::trim).filter(|word| !word.is_empty()) {
        if word.eq_ignore_ascii_case("warning") {
            level = Some(LevelFilter::WARN);
        } else if let Ok(parsed) = word.parse() {
            level = Some(parsed);
        } else {
            ensure!(
                names_target(word),
                "unknown log level {word:?} in --log or KIJABI_LOG: use error, warn, info, debug, \
                 trace, or TARGET=LEVEL"
            );
            directives.push(word.to_owned());
        }
    }
    // Without a level, a misspelt target would hide all errors.
    let default = if directives.is_empty() { LevelFilter::INFO } else { LevelFilter::ERROR };
    directives.push(level.unwrap_or(default).to_string());
    if !text.contains('=') {
        directives.extend(VERBOSE_LIBRARIES.map(|name| format!("{name}=warn")));
        directives.extend(RAFT_RETRIES.iter().map(|name| format!("{name}=error")));
        directives.push(REPORTED_BY_CALLERS.to_owned());
        if level == Some(LevelFilter::TRACE) {
            // Its trace lines have the frames of `kubectl exec`.
            directives.push("tungstenite=debug".to_owned());
        }
    }
    EnvFilter::try_new(directives.join(","))
        .map_err(|error| anyhow!("invalid filter {text:?} in --log or KIJABI_LOG: {error}"))
}

/// tracing takes every word that is not a level for a target.
fn names_target(word: &str) -> bool {
    word.contains(['=', '[', '_'])
        || word.contains("::")
        || word == "kijabi"
        || VERBOSE_LIBRARIES.contains(&word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_filter_has_a_level_for_all_targets() {
        for (text, expected) in [
            ("", "info"),
            ("Warning", "warn"),
            ("trace", "trace"),
            ("level=debug", "error"),
            ("kijabi_agent", "error"),
            ("kijabi_agent=debug, warning", "warn"),
            ("off,kijabi_agent=debug", "off"),
        ] {
            let filter = parse(text).unwrap().to_string();
            let levels: Vec<_> = filter.split(',').filter(|it| !it.contains('=')).collect();
            assert_eq!(levels, [expected], "{text}");
        }
        assert_eq!(parse("warn,h2=debug").unwrap().to_string(), "h2=debug,warn");
    }

    #[test]
    fn unknown_levels_are_refused() {
        for text in ["verbose", "9", "inf,kijabi_agent=debug", "kijabi_agent=loud"] {
            assert!(parse(text).unwrap_err().to_string().contains("--log"), "{text}");
        }
    }
}
