//! Records and reports the outcome for each old setting. Values may be secret, so only names are shown.

use std::collections::BTreeMap;
use std::str::FromStr;

use anyhow::ensure;
use kijabi_agent::node::settings::Settings;
use kijabi_common::terminal::say;

use crate::cli::component_flags::kubelet_hint;
use crate::cli::kube::boolean;
use crate::cli::machine::Machine;
use crate::migrate::arguments::Arguments;
use crate::migrate::k3s_config::{FLAGS, row};

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Kept,
    /// By a flag of the user.
    Overridden,
    NotNeeded,
    /// With the reason.
    Lost(String),
    /// Dropping it would lose security, backups or data.
    Refused(String),
}

pub(super) struct Ledger {
    /// The settings that have no outcome yet.
    pub(super) left: Arguments,
    pub(super) outcomes: BTreeMap<String, Outcome>,
    given: Vec<String>,
}

impl Ledger {
    pub(super) fn new(left: Arguments, machine: &Machine) -> Self {
        Self { left, outcomes: BTreeMap::new(), given: machine.given.clone() }
    }

    /// Whether the user has given this flag of Kijabi.
    pub(super) fn is_given(&self, flag: &str) -> bool {
        self.given.iter().any(|it| it == flag)
    }

    /// Records a setting's outcome, if it is set, and returns its values.
    pub(super) fn settle(&mut self, name: &str, outcome: Outcome) -> Vec<String> {
        let values = self.left.remove(name);
        if !values.is_empty() {
            self.outcomes.insert(name.to_owned(), outcome);
        }
        values
    }

    pub(super) fn lose(&mut self, name: &str, why: &str) {
        self.outcomes.insert(name.to_owned(), Outcome::Lost(why.to_owned()));
    }

    pub(super) fn refuse(&mut self, name: &str, why: &str) {
        self.outcomes.insert(name.to_owned(), Outcome::Refused(why.to_owned()));
    }

    /// The value for Kijabi's `flag`, unless the user has given that.
    pub(super) fn take<T: FromStr>(&mut self, name: &str, flag: &str) -> Option<T> {
        if self.is_given(flag) {
            self.settle(name, Outcome::Overridden);
        }
        let value = self.settle(name, Outcome::Kept).pop()?.parse().ok();
        if value.is_none() {
            self.lose(name, &format!("--{flag} does not take its value"));
        }
        value
    }

    /// The entries of a list.
    pub(super) fn take_all(&mut self, name: &str) -> Vec<String> {
        let all = self.left.all(name);
        self.settle(name, Outcome::Kept);
        all
    }

    pub(super) fn take_switch(&mut self, name: &str) -> bool {
        let value = self.settle(name, Outcome::Kept).pop().map_or(Ok(false), |it| boolean(&it));
        value.inspect_err(|why| self.lose(name, why)).unwrap_or(false)
    }

    /// The names of the settings that are left and begin with `prefix`.
    pub(super) fn names(&self, prefix: &str) -> Vec<String> {
        self.left.names().filter(|it| it.starts_with(prefix)).map(str::to_owned).collect()
    }

    /// Resolves the remaining settings from the table.
    pub(super) fn close(mut self) -> Self {
        if self.is_given("container-runtime-endpoint") {
            for name in [
                "container-runtime-endpoint",
                "kubelet-arg:container-runtime-endpoint",
                "KubeletConfiguration:containerRuntimeEndpoint",
            ] {
                self.settle(name, Outcome::Overridden);
            }
        }
        for name in self.names("") {
            let outcome = by_table(&name, self.left.get(&name).unwrap_or_default());
            self.settle(&name, outcome);
        }
        self
    }

    /// Prints all outcomes. Fails if a refused setting is not among the `accepted` losses.
    pub(super) fn report(&self, accepted: &[String]) -> anyhow::Result<()> {
        let list = |heading: &str, is_listed: fn(&Outcome) -> bool| {
            let names = self.outcomes.iter().filter(|it| is_listed(it.1)).map(|it| it.0.as_str());
            let names = names.collect::<Vec<_>>().join(", ");
            if !names.is_empty() {
                say(format_args!("[takeover] settings that {heading}: {names}"));
            }
        };
        list("are kept", |it| *it == Outcome::Kept);
        list("your flags override", |it| *it == Outcome::Overridden);
        list("are not needed", |it| *it == Outcome::NotNeeded);
        list("were not taken over (see --apiserver-arg)", |it| {
            matches!(it, Outcome::Lost(_) | Outcome::Refused(_))
        });
        let mut refused = Vec::new();
        for (name, outcome) in &self.outcomes {
            match outcome {
                Outcome::Refused(why) if !accepted.iter().any(|it| it == name || it == "all") => {
                    say(format_args!("\t[ERROR {name}]: {why}"));
                    refused.push(name.as_str());
                }
                Outcome::Lost(why) | Outcome::Refused(why) => {
                    say(format_args!("\t[WARNING {name}]: {why}"));
                }
                _ => {}
            }
        }
        ensure!(
            refused.is_empty(),
            "protection, backups or data would be lost, so nothing was changed; to go on regardless, add --accept-loss={}",
            refused.join(",")
        );
        Ok(())
    }
}

fn by_table(name: &str, value: &str) -> Outcome {
    if name.starts_with('$') {
        return Outcome::Lost("set proxy variables in /etc/default/kijabi".to_owned());
    }
    let groups = name.rmatch_indices([':', '.']).map(|(at, _)| &name[..at]);
    let Some(found) = [name].into_iter().chain(groups).find_map(row) else {
        let hint = kijabi_common::spelling::hint(name, FLAGS.iter().map(|it| it.name));
        return Outcome::Lost(format!("it is not a known setting{hint}"));
    };
    match found.verdict() {
        ("same", _) => Outcome::Kept,
        ("skip", _) => Outcome::NotNeeded,
        _ if found.name == name && found.is_met_by(value).unwrap_or(false) => Outcome::Kept,
        ("refuse", why) => Outcome::Refused(why.to_owned()),
        (_, why) => {
            let hint = match name.split_once(':') {
                Some(("kubelet-arg", flag)) => kubelet_hint(flag),
                Some(("KubeletConfiguration", field)) => Settings::hint(field),
                _ => String::new(),
            };
            Outcome::Lost(format!("{why}{hint}"))
        }
    }
}
