//! The table of etcd's flags: names, defaults, help texts and setters.
//!
//! A test checks that COMPATIBILITY.md names every flag that is not [`Effect::Supported`].

mod clustering;
mod deprecated;
mod member;
mod monitoring;
mod security;
mod standby;

use super::settings::{AutoCompaction, Notice, Options};
use super::values::{parse_duration, parse_signed, parse_unsigned};
use super::{Config, DEFAULT_PEER_URL};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

pub(super) use deprecated::{Deprecated, RENAMED, find_deprecated};

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlagType {
    /// Any string.
    Text,
    /// May be given without a value.
    Bool,
    /// A Go duration; in a file, nanoseconds.
    Duration,
}

/// How far a flag is supported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// It behaves as in etcd.
    Supported,
    /// It is accepted with a warning that says why it has no effect.
    Ignored(&'static str),
    /// etcd uses it only to bootstrap. A new member fails with this reason.
    Unsupported(&'static str),
}

/// One flag.
pub(super) struct Flag {
    pub(super) name: &'static str,
    pub(super) default: &'static str,
    pub(super) doc: &'static str,
    pub(super) kind: FlagType,
    pub(super) effect: Effect,
    pub(super) setter: Setter,
}

pub(super) type Setter = fn(&mut Draft, &str) -> Result<(), String>;

/// A supported flag.
const fn flag(
    name: &'static str,
    default: &'static str,
    doc: &'static str,
    kind: FlagType,
    setter: Setter,
) -> Flag {
    Flag { name, default, doc, kind, effect: Effect::Supported, setter }
}

impl Flag {
    const fn ignored(self, reason: &'static str) -> Self {
        Self { effect: Effect::Ignored(reason), ..self }
    }

    const fn unsupported(self, reason: &'static str) -> Self {
        Self { effect: Effect::Unsupported(reason), ..self }
    }
}

/// The groups of flags, as `--help` shows them.
pub(super) const GROUPS: &[(&str, &[Flag])] = &[
    ("Member", member::FLAGS),
    ("Clustering", clustering::FLAGS),
    ("Discovery", clustering::DISCOVERY),
    ("Standby", standby::FLAGS),
    ("Security", security::FLAGS),
    ("Auth", security::AUTH),
    ("Profiling and Monitoring", monitoring::FLAGS),
    ("Logging", monitoring::LOGGING),
    ("Distributed tracing", monitoring::TRACING),
    ("Features", monitoring::FEATURES),
    ("Unsafe feature", monitoring::UNSAFE),
];

/// Finds a flag by name.
pub(super) fn find(name: &str) -> Option<&'static Flag> {
    all().find(|flag| flag.name == name)
}

/// All flags.
pub(super) fn all() -> impl Iterator<Item = &'static Flag> {
    GROUPS.iter().flat_map(|(_, flags)| flags.iter())
}

/// The configuration during parsing. Interdependent values stay raw until validation.
#[derive(Debug)]
pub(super) struct Draft {
    pub(super) config: Config,
    pub(super) options: Options,
    /// The flags set from any source, under the names used, including deprecated ones.
    pub(super) given: BTreeSet<String>,
    pub(super) data_dir: Option<PathBuf>,
    /// Why a new member cannot start with these flags.
    pub(super) unsupported: Option<String>,
    pub(super) compaction_mode: String,
    pub(super) compaction_retention: String,
    pub(super) feature_gates: String,
    pub(super) log_rotation: bool,
    pub(super) log_rotation_json: String,
    pub(super) tls_min: String,
    pub(super) tls_max: String,
    pub(super) heartbeat_ms: u64,
    pub(super) election_ms: u64,
}

impl Default for Draft {
    fn default() -> Self {
        let config =
            Config { listen_peer_urls: vec![DEFAULT_PEER_URL.into()], ..Config::default() };
        Self {
            config,
            options: Options::default(),
            given: BTreeSet::new(),
            data_dir: None,
            unsupported: None,
            compaction_mode: "periodic".into(),
            compaction_retention: "0".into(),
            feature_gates: String::new(),
            log_rotation: false,
            log_rotation_json: monitoring::ROTATION.into(),
            tls_min: "TLS1.2".into(),
            tls_max: String::new(),
            heartbeat_ms: 100,
            election_ms: 1000,
        }
    }
}

impl Draft {
    pub(super) fn was_given(&self, name: &str) -> bool {
        self.given.contains(name)
    }

    pub(super) fn notice(&mut self, notice: Notice) {
        self.config.notices.push(notice);
    }
}

#[allow(clippy::unnecessary_wraps, reason = "setters end with it")]
fn set<T>(field: &mut T, value: T) -> Result<(), String> {
    *field = value;
    Ok(())
}

fn duration(text: &str) -> Result<Duration, String> {
    parse_duration(text).map_err(|_| "parse error".into())
}

/// A number whose type in etcd is Go's `uint`.
fn unsigned(text: &str) -> Result<u64, String> {
    parse_unsigned(text, u64::MAX)
}

fn size(text: &str) -> Result<usize, String> {
    Ok(usize::try_from(unsigned(text)?).unwrap_or(usize::MAX))
}

fn path(text: &str) -> Option<PathBuf> {
    (!text.is_empty()).then(|| PathBuf::from(text))
}

/// Accepts only one of `allowed`.
fn one_of(text: &str, allowed: &[&str]) -> Result<String, String> {
    if allowed.contains(&text) { Ok(text.into()) } else { Err("invalid value".into()) }
}

/// Validates a value that is not used.
fn validate_only<T>(checked: Result<T, String>) -> Result<(), String> {
    checked.map(|_| ())
}

/// Parses `--auto-compaction-*` as etcd does: a bare number means hours, or revisions.
pub(super) fn auto_compaction(mode: &str, retention: &str) -> Result<AutoCompaction, String> {
    let retention = if retention.is_empty() { "0" } else { retention };
    let invalid = |reason: String| format!("error parsing CompactionRetention: {reason}");
    let number = parse_signed(retention).ok().filter(|number| *number >= 0);
    let as_duration = || parse_duration(retention).map_err(|reason| invalid(reason.to_string()));
    match mode {
        "revision" => {
            let revisions = match number {
                Some(number) => number,
                // etcd reads a duration as its number of nanoseconds.
                None => as_duration()?.as_nanos() as i64,
            };
            Ok(if revisions == 0 {
                AutoCompaction::Off
            } else {
                AutoCompaction::Revision(revisions)
            })
        }
        "periodic" => {
            let period = match number {
                Some(hours) => hours
                    .unsigned_abs()
                    .checked_mul(3600)
                    .filter(|seconds| *seconds < i64::MAX as u64 / 1_000_000_000)
                    .map(Duration::from_secs)
                    .ok_or_else(|| invalid(format!("time: invalid duration \"{retention}\"")))?,
                None => as_duration()?,
            };
            Ok(if period.is_zero() {
                AutoCompaction::Off
            } else {
                AutoCompaction::Periodic(period)
            })
        }
        "" => Err("undefined auto-compaction-mode".into()),
        mode => Err(format!("unknown auto-compaction-mode \"{mode}\"")),
    }
}
