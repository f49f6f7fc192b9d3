//! Translates the command lines of kube-apiserver, kube-scheduler and kube-controller-manager into
//! those of the equivalent subcommands.
//!
//! Supported flags go to the parser. Every other Kubernetes flag is in a table that says whether it
//! gets a warning or is rejected.

pub(super) mod apis;
pub(crate) mod apiserver_args;
mod gates;
pub(crate) mod table;
#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::path::Path;

use anyhow::Context as _;
use clap::{CommandFactory as _, FromArgMatches as _};

pub(crate) use self::gates::level;
pub(crate) use self::table::boolean;
use super::settings::{Action, Settings};
use super::{Cli, Command};

/// The Kubernetes component names that the binary can be invoked as, with their subcommands.
pub(crate) const PROGRAMS: [(&str, &str); 3] = [
    ("kube-apiserver", "apiserver"),
    ("kube-controller-manager", "controller-manager"),
    ("kube-scheduler", "scheduler"),
];
/// Flags for which an empty value is not the same as none.
pub(crate) const EMPTY_COUNTS: [&str; 2] = ["admission-control", "requestheader-allowed-names"];

/// The arguments for the parser, and warnings for the user.
#[derive(Debug, Default)]
struct Translated {
    arguments: Vec<OsString>,
    warnings: Vec<String>,
}

/// Looks up the component and subcommand for `argv[0]`.
pub(crate) fn linked(program: &Path) -> Option<(&'static str, &'static str)> {
    PROGRAMS.into_iter().find(|(name, _)| program.file_name().is_some_and(|own| own == *name))
}

/// Parses a Kubernetes component's arguments. `None` if they only ask for its version.
pub(crate) fn parse_linked(
    (program, command): (&'static str, &'static str),
    arguments: Vec<OsString>,
) -> anyhow::Result<Option<Cli>> {
    if arguments.iter().any(|one| one == "--version" || one == "--version=true") {
        return Ok(None);
    }
    let translated = translate(command, arguments)?;
    let mut parser = Cli::command().mut_subcommand(command, |own| {
        defaults(command, &translated.arguments)
            .into_iter()
            .fold(own.override_usage(format!("{program} [OPTIONS]")), |own, (id, value)| {
                own.mut_arg(id, |flag| flag.default_value(value))
            })
    });
    let all = [program, command].map(OsString::from).into_iter().chain(translated.print_warnings());
    match parser.try_get_matches_from_mut(all) {
        Ok(matches) => Ok(Some(with_flags(&parser, &matches)?)),
        Err(help) if !help.use_stderr() => help.exit(),
        Err(error) => Err(first_paragraph(error)),
    }
}

/// The parser's error as one line, without the usage.
fn first_paragraph(error: clap::Error) -> anyhow::Error {
    let text = error.to_string();
    let first = text.split("\n\n").next().unwrap_or_default().trim_start_matches("error:");
    anyhow::anyhow!(first.split_whitespace().collect::<Vec<_>>().join(" "))
}

/// Parses the command line of `kijabi`, or ends the process with the help or a usage error.
pub(crate) fn parse(arguments: impl Iterator<Item = OsString>) -> Cli {
    let arguments: Vec<OsString> = arguments.collect();
    if let Some(cli) = arguments.get(1..).and_then(super::test_cluster) {
        return cli;
    }
    let mut parser = super::groups::with_grouped_help(Cli::command());
    let matches = parser.try_get_matches_from_mut(arguments);
    matches.and_then(|matches| with_flags(&parser, &matches)).unwrap_or_else(|error| error.exit())
}

/// The parsed command line. An API server also keeps the text of its flags, for `/flagz`, and a
/// machine the names of those that were given, which override an old cluster's settings.
fn with_flags(parser: &clap::Command, matches: &clap::ArgMatches) -> Result<Cli, clap::Error> {
    let mut cli = Cli::from_arg_matches(matches)?;
    if let (Command::Apiserver(server), Some((name, given))) =
        (&mut cli.command, matches.subcommand())
    {
        let flags = parser.find_subcommand(name).into_iter().flat_map(clap::Command::get_arguments);
        let shown = flags.filter(|flag| !flag.is_hide_set()).filter_map(|flag| {
            let name = flag.get_long().filter(|name| !matches!(*name, "help" | "version"))?;
            let values = given.try_get_raw(flag.get_id().as_str()).ok()?.into_iter().flatten();
            let values: Vec<_> = values.map(|value| value.to_string_lossy()).collect();
            Some((name.to_owned(), values.join(",")))
        });
        server.flags = shown.collect();
    }
    let machine = match &mut cli.command {
        Command::Init(init)
        | Command::Settings(Settings { action: Some(Action::Set(init)), .. }) => {
            Some(&mut init.machine)
        }
        Command::Join(join) => Some(&mut join.machine),
        _ => None,
    };
    if let Some(machine) = machine {
        let (mut command, mut given) = (parser, matches);
        while let Some((name, inner)) = given.subcommand() {
            (command, given) = (command.find_subcommand(name).unwrap_or(command), inner);
        }
        let flags = command.get_arguments();
        let typed = Some(clap::parser::ValueSource::CommandLine);
        let flags = flags.filter(|flag| given.value_source(flag.get_id().as_str()) == typed);
        machine.given = flags.filter_map(|flag| Some(flag.get_long()?.to_owned())).collect();
    }
    Ok(cli)
}

/// Translates the arguments of `kijabi` if the subcommand is a Kubernetes component.
pub(crate) fn expand(mut arguments: Vec<OsString>) -> anyhow::Result<Vec<OsString>> {
    let at = match arguments.first().and_then(|first| first.to_str()) {
        Some("--log") => 2,
        first => usize::from(first.is_some_and(|first| first.starts_with("--log="))),
    };
    let is_named =
        |(_, command): &(&str, &str)| arguments.get(at).is_some_and(|one| one == *command);
    if let Some((_, command)) = PROGRAMS.into_iter().find(is_named) {
        let own = arguments.split_off(at + 1);
        arguments.extend(translate(command, own)?.print_warnings());
    }
    Ok(arguments)
}

impl Translated {
    /// Prints the warnings; logging has not started yet.
    fn print_warnings(self) -> Vec<OsString> {
        for warning in &self.warnings {
            eprintln!("kijabi: warning: {warning}");
        }
        self.arguments
    }
}

fn translate(command: &str, arguments: Vec<OsString>) -> anyhow::Result<Translated> {
    let rows = table::rows(command);
    let (mut out, mut verbosity) = (Translated::default(), 0);
    let mut arguments = arguments.into_iter();
    while let Some(argument) = arguments.next() {
        let Some((name, given)) = argument.to_str().and_then(split) else {
            out.arguments.push(argument);
            continue;
        };
        let own: Vec<_> = rows.iter().filter(|row| row.name == name).collect();
        let is_special =
            matches!(name.as_str(), "v" | "feature-gates" | "min-compatibility-version")
                || name == "emulated-version" && command != "apiserver"
                || name == "runtime-config" && command == "apiserver";
        if own.is_empty() && !is_special {
            match given {
                None => out.arguments.push(format!("--{name}").into()),
                Some("") if !EMPTY_COUNTS.contains(&name.as_str()) => {}
                Some(value) => out.arguments.push(format!("--{name}={value}").into()),
            }
            continue;
        }
        let value = match given {
            Some(value) => value.to_owned(),
            None if own.iter().any(|row| row.is_switch) => "true".to_owned(),
            None => {
                let next = arguments.next().with_context(|| format!("--{name} needs a value"))?;
                next.to_string_lossy().into_owned()
            }
        };
        match (name.as_str(), own.first()) {
            (_, Some(first)) => {
                let met: anyhow::Result<Vec<_>> =
                    own.iter().map(|row| row.is_met_by(&value)).collect();
                if !met?.contains(&true) {
                    out.warnings.push(first.unmet(&value)?);
                }
            }
            ("v", None) => {
                verbosity = value
                    .parse::<i32>()
                    .with_context(|| format!("invalid value {value:?} for --v"))?;
            }
            ("emulated-version" | "min-compatibility-version", None) => {
                gates::check_version(&name, &value)?;
            }
            ("feature-gates", None) => out.warnings.extend(gates::feature_gates(&value)?),
            (_, None) => {
                out.warnings.extend(apis::warning(&value)?);
                out.arguments.push(format!("--{name}={value}").into());
            }
        }
    }
    if verbosity >= 4 && !has(&out.arguments, "log") {
        out.arguments.push(if verbosity >= 8 { "--log=trace" } else { "--log=debug" }.into());
    }
    Ok(out)
}

/// Checks one flag against the tables and returns its warnings. `more` are flags that the caller knows.
pub(crate) fn judge(
    command: &str,
    flag: &str,
    value: &str,
    more: &[&str],
) -> anyhow::Result<Vec<String>> {
    let translated = translate(command, vec![format!("--{flag}={value}").into()])?;
    let known = table::rows(command)
        .into_iter()
        .map(|row| -> &str { row.name })
        .chain(more.iter().copied());
    anyhow::ensure!(
        translated.arguments.is_empty(),
        "a machine has no such setting{}",
        kijabi_common::spelling::hint(flag, known)
    );
    Ok(translated.warnings)
}

/// The name of a flag and the value that is attached to it. As in Kubernetes, `_` stands for `-`.
fn split(argument: &str) -> Option<(String, Option<&str>)> {
    if let Some(level) = argument.strip_prefix("-v") {
        let level = level.strip_prefix('=').unwrap_or(level);
        return Some(("v".to_owned(), Some(level).filter(|level| !level.is_empty())));
    }
    let flag = argument.strip_prefix("--")?;
    let (name, value) = flag.split_once('=').map_or((flag, None), |(a, b)| (a, Some(b)));
    Some((name.replace('_', "-"), value))
}

fn has(arguments: &[OsString], name: &str) -> bool {
    arguments.iter().filter_map(|one| split(one.to_str()?)).any(|(given, _)| given == name)
}

/// Kubernetes' defaults where the subcommand has others, by the name of the field.
fn defaults(command: &str, arguments: &[OsString]) -> Vec<(&'static str, &'static str)> {
    let mut defaults = match command {
        "controller-manager" => vec![("use_service_account_credentials", "false")],
        "apiserver" => vec![
            ("allow_privileged", "false"),
            ("anonymous_auth", "true"),
            ("as_kube_apiserver", "true"),
            ("authorization_mode", "AlwaysAllow"),
            ("cert_dir", "/var/run/kubernetes"),
            ("cluster_defaults", "never"),
            ("enable_bootstrap_token_auth", "false"),
            ("service_cluster_ip_range", "10.0.0.0/24"),
        ],
        _ => Vec::new(),
    };
    // Any name, but only where proxies were asked for: the headers have defaults here.
    if has(arguments, "requestheader-username-headers") {
        defaults.push(("requestheader_allowed_names", ""));
    }
    defaults
}
