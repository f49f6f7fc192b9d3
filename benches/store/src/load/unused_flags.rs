//! Warns about shared `bench` flags that have no effect on the chosen subcommand.

use clap::Args as _;

use super::args::{Shared, Workload};

/// Whether the shared flag of this name has an effect on `workload`.
pub(crate) fn applies(workload: &Workload, flag: &str) -> bool {
    match workload {
        Workload::LeaseGrant | Workload::LeaseKeepAlive => {
            !matches!(flag, "key-size" | "val-size" | "keys")
        }
        Workload::WatchIdle(_) => {
            !matches!(flag, "key-size" | "val-size" | "keys" | "clients" | "rate" | "seed")
        }
        Workload::Kubernetes(_) => !matches!(flag, "key-size" | "val-size"),
        _ => true,
    }
}

/// Prints a warning for each shared flag on the command line that does not apply.
pub fn warn(command: &str, applies: impl Fn(&str) -> bool) {
    for flag in flags(&arguments(), applies) {
        eprintln!("warning: --{flag} has no effect on `bench {command}`");
    }
}

/// Copies of the shared flags for a subcommand, whose help then lists only those that apply. clap
/// passes a global flag down unless the subcommand has one of that name.
pub(crate) fn hide_others(applies: impl Fn(&str) -> bool) -> Vec<clap::Arg> {
    /// After the subcommand's own flags.
    const DISPLAY_ORDER: usize = 100;
    let shared = Shared::augment_args(clap::Command::new("bench"));
    let copy = |flag: &clap::Arg| {
        let is_hidden = flag.is_hide_set() || !flag.get_long().is_some_and(&applies);
        flag.clone().hide(is_hidden).display_order(DISPLAY_ORDER)
    };
    shared.get_arguments().map(copy).collect()
}

/// Whether the command line has this flag, even if with its default value.
pub(crate) fn is_given(flag: &str) -> bool {
    has(&arguments(), flag)
}

/// The command line for a report, without user and password.
pub(crate) fn public_arguments() -> Vec<String> {
    let is_secret = |flag: &str| matches!(flag, "--user" | "--password");
    let quoted = |word: &str| shlex::try_quote(word).unwrap_or_default().into_owned();
    let shown = |pair: &[String]| match pair[1].split_once('=') {
        _ if is_secret(&pair[0]) => "***".to_owned(),
        Some((flag, _)) if is_secret(flag) => format!("{flag}=***"),
        Some((flag, value)) => format!("{}={}", quoted(flag), quoted(value)),
        None => quoted(&pair[1]),
    };
    arguments().windows(2).map(shown).collect()
}

fn arguments() -> Vec<String> {
    std::env::args_os().map(|it| it.to_string_lossy().into()).collect()
}

fn has(arguments: &[String], flag: &str) -> bool {
    arguments
        .iter()
        .any(|it| it.strip_prefix("--").and_then(|it| it.split('=').next()) == Some(flag))
}

fn flags(arguments: &[String], applies: impl Fn(&str) -> bool) -> Vec<String> {
    let shared = Shared::augment_args(clap::Command::new("bench"));
    let names = shared.get_arguments().filter_map(clap::Arg::get_long);
    names.filter(|it| !applies(it) && has(arguments, it)).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::super::Bench;

    #[test]
    fn a_flag_without_effect_is_found_in_any_place_and_with_its_default_value() {
        for (line, unused) in [
            ("--clients=100 watch-idle --keys 10000 --watchers=9", "clients keys"),
            ("lease-grant --val-size=9 --rate=5", "val-size"),
            ("put --rate=5", ""),
        ] {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let workload = Bench::parse(&words).unwrap().workload;
            let found = super::flags(&words, |flag| super::applies(&workload, flag));
            assert_eq!(found.join(" "), unused);
        }
    }
}
