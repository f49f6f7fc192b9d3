//! Parses the command line with Go's flag syntax (`-x v`, `--x=v`, …), and applies etcd's
//! precedence.
//!
//! With `--config-file`, all other flags and the environment are ignored. Without it, a flag
//! together with its variable is an error, whatever their values.

use std::collections::BTreeMap;

use super::settings::{Notice, Options};
use super::table::{self, Deprecated, Draft, Effect, FlagType};
use super::values::parse_bool;
use super::{Config, environment, file, validate};

/// What the command line asks for.
#[derive(Debug)]
pub enum Parsed {
    /// Run a member.
    Run(Box<Config>),
    /// Print [`super::VERSION_TEXT`] and exit.
    Version,
    /// Print [`super::help_text`] and exit.
    Help,
}

/// An invalid command line: one line on standard error, exit code 2.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct UsageError(pub(super) String);

/// Parses a command line (without the program's name) and an environment. Flags that belong to
/// [`Options`] are an error.
pub fn parse<A, E>(args: A, env: E) -> Result<Parsed, UsageError>
where
    A: IntoIterator<Item = String>,
    E: IntoIterator<Item = (String, String)>,
{
    let (parsed, options) = parse_with_options(args, env)?;
    if !options.standby.endpoints.is_empty() {
        return Err(UsageError("this program does not support --standby-of".into()));
    }
    if options != Options::default() {
        let reason = "this program supports neither --discovery-srv nor --compact-near-quota";
        return Err(UsageError(reason.into()));
    }
    Ok(parsed)
}

/// [`parse`] for all flags.
pub fn parse_with_options<A, E>(args: A, env: E) -> Result<(Parsed, Options), UsageError>
where
    A: IntoIterator<Item = String>,
    E: IntoIterator<Item = (String, String)>,
{
    let mut draft = Draft::default();
    let mut version = false;
    let mut file = None;
    for argument in split(args)? {
        match argument {
            Argument::Help => return Ok((Parsed::Help, draft.options)),
            Argument::Flag(name, value) if name == "version" => {
                version = boolean("version", &value)?;
            }
            Argument::Flag(name, value) => {
                if name == "config-file" {
                    file = Some(value.clone());
                }
                set_flag(&mut draft, &name, &value)
                    .map_err(|reason| UsageError(invalid_value(&name, &value, &reason)))?;
            }
        }
    }
    if version {
        return Ok((Parsed::Version, draft.options));
    }
    let env: BTreeMap<String, String> =
        env.into_iter().filter(|(name, _)| name.starts_with(environment::PREFIX)).collect();
    let file = file.filter(|path| !path.is_empty()).or_else(|| environment::config_file(&env));
    if let Some(path) = file {
        draft = Draft::default();
        let read = file::read(&path, &mut draft);
        read.map_err(|reason| UsageError(format!("error verifying flags, {path}: {reason}")))?;
    } else {
        environment::apply(&env, &mut draft).map_err(UsageError)?;
        // As in etcd, custom listen URLs require advertised URLs.
        if draft.was_given("listen-client-urls") && !draft.was_given("advertise-client-urls") {
            let reason =
                "--advertise-client-urls is required when --listen-client-urls is set explicitly";
            return Err(UsageError(reason.into()));
        }
    }
    let options = draft.options.clone();
    Ok((Parsed::Run(Box::new(validate::finish(draft).map_err(UsageError)?)), options))
}

/// Go's error message for an invalid flag value.
fn invalid_value(name: &str, value: &str, reason: &str) -> String {
    match flag_type(name) {
        Some(FlagType::Bool) => format!("invalid boolean value \"{value}\" for -{name}: {reason}"),
        _ => format!("invalid value \"{value}\" for flag -{name}: {reason}"),
    }
}

/// A flag's type; `None` if there is no such flag.
pub(super) fn flag_type(name: &str) -> Option<FlagType> {
    match name {
        "version" => Some(FlagType::Bool),
        name => table::find(name)
            .map(|flag| flag.kind)
            .or_else(|| table::find_deprecated(name).map(|(_, kind)| kind)),
    }
}

/// Sets a flag from any source. The caller has checked that it exists.
pub(super) fn set_flag(draft: &mut Draft, name: &str, value: &str) -> Result<(), String> {
    draft.given.insert(name.to_owned());
    let stable = match table::find_deprecated(name) {
        Some((Deprecated::Renamed(new), _)) => {
            draft.notice(Notice::warning(format!(
                "--{name} is deprecated in v3.6 and will be decommissioned in v3.7. Use '--{new}' instead."
            )));
            new
        }
        Some((Deprecated::Gate(gate), _)) => {
            draft.notice(Notice::warning(format!(
                "--{name} is deprecated in v3.6 and will be decommissioned in v3.7. Use '--feature-gates={gate}=true' instead."
            )));
            return draft.config.feature_gates.set_one(gate, parse_bool(value)?);
        }
        Some((Deprecated::Ignored, _)) if name == "proxy" && value != "off" => {
            return Err("there is no v2 proxy: use the gateway or grpc-proxy".into());
        }
        Some((Deprecated::Ignored, _)) => {
            draft.notice(Notice::warning(format!("--{name} has no effect")));
            return Ok(());
        }
        None => name,
    };
    let Some(flag) = table::find(stable) else { return Ok(()) };
    (flag.setter)(draft, value)?;
    match flag.effect {
        Effect::Unsupported(reason) if value != flag.default => {
            draft.unsupported = Some(format!("--{name} cannot be used: {reason}"));
        }
        Effect::Ignored(reason) if value != flag.default => {
            draft.notice(Notice::warning(format!("--{name} has no effect: {reason}")));
        }
        _ => {}
    }
    if matches!(stable, "max-snapshots" | "v2-deprecation") {
        draft.notice(Notice::warning(format!(
            "--{stable} is deprecated in 3.6 and will be decommissioned in 3.8."
        )));
    }
    Ok(())
}

/// One argument of the command line.
enum Argument {
    Help,
    Flag(String, String),
}

/// Splits the command line into names and values as Go's `flag` package does.
fn split<A: IntoIterator<Item = String>>(args: A) -> Result<Vec<Argument>, UsageError> {
    let mut arguments = Vec::new();
    let mut args = args.into_iter();
    while let Some(arg) = args.next() {
        if arg == "--" {
            match args.next() {
                Some(rest) => return Err(UsageError(format!("\"{rest}\" is not a valid flag"))),
                None => break,
            }
        }
        let name = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')).unwrap_or("");
        if name.is_empty() {
            return Err(UsageError(format!("\"{arg}\" is not a valid flag")));
        }
        if name.starts_with('-') || name.starts_with('=') {
            return Err(UsageError(format!("bad flag syntax: {arg}")));
        }
        let (name, value) = match name.split_once('=') {
            Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
            None => (name.to_owned(), None),
        };
        let Some(kind) = flag_type(&name) else {
            if name == "help" || name == "h" {
                arguments.push(Argument::Help);
                break;
            }
            return Err(UsageError(format!("flag provided but not defined: -{name}")));
        };
        let value = match value {
            Some(value) => value,
            None if kind == FlagType::Bool => "true".into(),
            None => {
                args.next().ok_or_else(|| UsageError(format!("flag needs an argument: -{name}")))?
            }
        };
        arguments.push(Argument::Flag(name, value));
    }
    Ok(arguments)
}

fn boolean(name: &str, value: &str) -> Result<bool, UsageError> {
    parse_bool(value).map_err(|reason| UsageError(invalid_value(name, value, &reason)))
}
