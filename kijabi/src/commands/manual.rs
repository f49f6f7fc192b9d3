//! Generates shell completions and man pages.
//!
//! The store, its member commands and its proxies have their own parsers, so they are grafted onto
//! the main command tree here.

use std::io::{ErrorKind, Write as _};
use std::path::Path;

use anyhow::Context as _;
use clap::{Arg, ArgAction, Command, CommandFactory as _, ValueHint};
use clap_complete::Shell;
use kijabi_server::config::{self, FlagHelp};
use kijabi_store::{local, member};

use crate::cli::Cli;

const PROGRAM: &str = "kijabi";

/// Prints the completion script for `shell`.
pub(crate) fn print_completion(shell: Shell) -> anyhow::Result<()> {
    match std::io::stdout().write_all(&completion(shell)) {
        // A closed pipe is not an error.
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        written => written.context("cannot write to standard output"),
    }
}

/// Writes `kijabi.1` and a page for each command below it, such as `kijabi-store-member-add.1`.
pub(crate) fn write_pages(folder: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(folder)
        .and_then(|()| clap_mangen::generate_to(commands(), folder))
        .with_context(|| format!("cannot write to {}", folder.display()))
}

fn completion(shell: Shell) -> Vec<u8> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut commands(), PROGRAM, &mut script);
    script
}

/// The whole command line.
fn commands() -> Command {
    let root = Cli::command().mut_arg("log", |log| log.global(false));
    let log = root.get_arguments().find(|flag| flag.get_id() == "log");
    let log = log.expect("the field of this name in `Cli`").clone();
    root.mut_subcommands(|command| match command.get_name() {
        "store" => store(command),
        _ => with_flag(command, &log),
    })
}

/// Adds `flag` to `command` and its subcommands. It cannot be a global flag: the store does not
/// take it.
fn with_flag(command: Command, flag: &Arg) -> Command {
    command.arg(flag.clone()).mut_subcommands(|below| with_flag(below, flag))
}

fn store(command: Command) -> Command {
    let dry_run = Arg::new("dry-run").long("dry-run").action(ArgAction::SetTrue);
    let version = Arg::new("version").long("version").action(ArgAction::SetTrue);
    command
        .disable_version_flag(true)
        .disable_help_subcommand(true)
        .after_help(config::FORMS)
        .arg(version.help("Print the version"))
        .arg(dry_run.help("Say what stands in the way of taking over from etcd"))
        .args(config::flag_help().map(store_flag))
        .subcommand(member::command())
        .subcommand(local::Local::command())
        .subcommands(kijabi_proxy::commands())
}

fn store_flag(flag: FlagHelp) -> Arg {
    let hint = match flag.name {
        name if name.ends_with("-dir") => ValueHint::DirPath,
        name if name.ends_with("-file") => ValueHint::FilePath,
        _ => ValueHint::Unknown,
    };
    let arg = Arg::new(flag.name).long(flag.name).help(flag.doc).help_heading(flag.group);
    if flag.is_switch && flag.default == "false" {
        return arg.action(ArgAction::SetTrue);
    }
    if flag.is_switch {
        return arg.num_args(0..=1).require_equals(true).default_value(flag.default);
    }
    let arg = arg.value_hint(hint);
    if flag.default.is_empty() { arg } else { arg.default_value(flag.default) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The names of all commands, as their pages are called.
    fn names(command: &Command, above: &str, found: &mut BTreeSet<String>) {
        let name = format!("{above}{}", command.get_name());
        for below in command.get_subcommands().filter(|it| !it.is_hide_set()) {
            names(below, &format!("{name}-"), found);
        }
        found.insert(name);
    }

    #[test]
    fn every_command_has_a_manual_page_with_its_flags() {
        commands().debug_assert();
        let folder = tempfile::tempdir().unwrap();
        let pages = folder.path().join("man1");
        write_pages(&pages).unwrap();
        let written = std::fs::read_dir(&pages).unwrap().map(|entry| entry.unwrap().file_name());
        let written: BTreeSet<String> =
            written.map(|name| name.to_str().unwrap().strip_suffix(".1").unwrap().into()).collect();
        let mut wanted = BTreeSet::new();
        names(&commands(), "", &mut wanted);
        assert_eq!(written, wanted);

        let page = |name: &str| std::fs::read_to_string(pages.join(name)).unwrap();
        let store = page("kijabi-store.1").replace('\\', "");
        for flag in config::flag_help() {
            assert!(store.contains(&format!("--{}", flag.name)), "{}", flag.name);
        }
        assert!(!store.contains("tracing filter"), "the store has etcd's flags only");
        assert!(page("kijabi-token-create.1").contains("tracing filter"));
        assert!(page("kijabi-store-member-add.1").contains("learner"));
        assert!(page("kijabi-store-grpc-proxy-start.1").contains("Address to listen on"));
    }

    #[test]
    fn shells_know_every_command_and_the_stores_flags() {
        let mut all = BTreeSet::new();
        names(&commands(), "", &mut all);
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let script = String::from_utf8(completion(shell)).unwrap();
            for word in all.iter().filter_map(|name| name.rsplit('-').next()) {
                assert!(script.contains(word), "{shell}: {word}");
            }
            for flag in config::flag_help() {
                assert!(script.contains(flag.name), "{shell}: --{}", flag.name);
            }
        }
    }
}
