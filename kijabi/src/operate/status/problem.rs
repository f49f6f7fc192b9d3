//! A problem in the status report, with its severity and remedy.

use std::fmt;

use clap::ValueEnum;
use serde::Serialize;

/// Machines that are named in one line.
const NAMES_MAX: usize = 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Problem {
    pub(crate) kind: Kind,
    /// A node's name; `None` if it concerns the whole cluster.
    pub(crate) machine: Option<String>,
    pub(crate) severity: Severity,
    pub(crate) message: String,
    pub(crate) remedy: String,
    /// The setting in which the control plane machines differ.
    #[serde(skip)]
    pub(crate) setting: Option<String>,
    /// The state of a node, in which others may be too.
    #[serde(skip)]
    pub(super) node_state: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Severity {
    /// Nothing is down yet.
    Warning,
    /// A worker, or a path to one, does not work.
    Error,
    /// The control plane is down or has lost redundancy.
    Critical,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Kind {
    Process,
    Quorum,
    Store,
    ApiServer,
    FloatingAddress,
    Role,
    Node,
    Network,
    Settings,
    Clock,
    Certificate,
    Backup,
    Addon,
    Upgrade,
}

impl Problem {
    /// A line does not repeat a `remedy` that is part of the `message`.
    pub(crate) fn new(
        kind: Kind,
        severity: Severity,
        message: impl fmt::Display,
        remedy: impl fmt::Display,
    ) -> Self {
        Self {
            kind,
            machine: None,
            severity,
            message: message.to_string(),
            remedy: remedy.to_string(),
            setting: None,
            node_state: None,
        }
    }

    pub(super) fn of_node(
        name: &str,
        state: &'static str,
        severity: Severity,
        remedy: &str,
    ) -> Self {
        let problem = Self::new(Kind::Node, severity, nodes_in(state, &[name]), remedy).on(name);
        Self { node_state: Some(state), ..problem }
    }

    pub(crate) fn on(self, machine: impl Into<String>) -> Self {
        Self { machine: Some(machine.into()), ..self }
    }
}

impl Severity {
    /// The severity of an outage on a control plane machine or a worker.
    pub(super) fn of_outage(is_master: bool) -> Self {
        if is_master { Self::Critical } else { Self::Error }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { message, remedy, .. } = self;
        if message.contains(remedy) {
            return f.write_str(message);
        }
        let joint = if message.contains(": ") || remedy.contains(": ") { ';' } else { ':' };
        write!(f, "{message}{joint} {remedy}")
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().unwrap_or_default().get_name())
    }
}

/// The first of these names, with commas.
pub(super) fn listed(names: &[&str]) -> String {
    let more = if names.len() > NAMES_MAX { ", …" } else { "" };
    format!("{}{more}", names[..names.len().min(NAMES_MAX)].join(", "))
}

fn nodes_in(state: &str, names: &[&str]) -> String {
    format!("nodes {state}: {}", listed(names))
}

/// A line for each problem. Nodes in the same state share one.
pub(crate) fn lines(problems: &[Problem]) -> Vec<String> {
    let line = |same: &[Problem]| {
        let mut first = same[0].clone();
        if let Some(state) = first.node_state {
            let names: Vec<_> = same.iter().filter_map(|it| it.machine.as_deref()).collect();
            first.message = nodes_in(state, &names);
        }
        first.to_string()
    };
    problems
        .chunk_by(|a, b| a.node_state.is_some() && a.node_state == b.node_state)
        .map(line)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nodes_in_the_same_state_share_a_line() {
        let node = |name, state| Problem::of_node(name, state, Severity::Error, "look");
        let other = |name: &str| {
            Problem::new(Kind::Node, Severity::Error, format!("no report of {name}"), "ask")
                .on(name)
        };
        let problems = [
            node("a", "not ready"),
            node("b", "not ready"),
            node("b", "with a full disk"),
            other("c"),
            other("d"),
        ];
        assert_eq!(
            lines(&problems),
            [
                "nodes not ready: a, b; look",
                "nodes with a full disk: b; look",
                "no report of c: ask",
                "no report of d: ask"
            ]
        );
    }
}
