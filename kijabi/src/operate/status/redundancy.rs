//! Determines whether the cluster would survive the loss of any one control plane machine.

use kijabi_lifecycle::cluster::survey::Survey;
use kijabi_lifecycle::machine::reachability::Port;
use serde::Serialize;

use super::machines::Reporter;
use super::problem::{Kind, Problem, listed};
use crate::run::assembly::{CONTROLLERS, SCHEDULER};

/// Prefixes of the settings without which users cannot log in or Secrets cannot be read.
const VITAL: [&str; 8] = [
    "cert-extra-sans",
    "control-plane-endpoint",
    "floating-address",
    "service-account-issuers",
    "--token-auth-file",
    "--authentication-config",
    "--oidc-",
    "--requestheader-",
];

fn is_vital(setting: &str) -> bool {
    // Not `--encryption-provider-config-automatic-reload`.
    setting.ends_with("--encryption-provider-config") || VITAL.iter().any(|it| setting.contains(it))
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Redundancy {
    /// `None` if a machine gives no report.
    pub(super) survives_loss_of_any_master: Option<bool>,
    /// Why not, or why that is unknown.
    pub(super) reasons: Vec<String>,
}

pub(super) fn judge(store: &Survey, machines: &[Reporter], problems: &[Problem]) -> Redundancy {
    let verdict = |survives, reasons| Redundancy { survives_loss_of_any_master: survives, reasons };
    let no = |reason: String| verdict(Some(false), vec![reason]);
    let voters = store.members.iter().filter(|it| !it.is_learner && it.status.is_some());
    let running: Vec<&str> = voters.map(|it| it.name.as_str()).collect();
    let all = store.voters().1;
    if !store.has_quorum {
        return no("the store has no quorum".to_owned());
    } else if all < 3 {
        return no(format!("that takes three control plane machines, and the cluster has {all}"));
    }
    let cluster = Cluster { running, needed: all / 2 + 1, machines, problems };
    if cluster.running.len() <= cluster.needed {
        return no(format!("the quorum needs all {} store members that run", cluster.needed));
    }
    let fatal = |lost: &&str| Some(format!("without {lost}, {}", cluster.without(lost)?));
    let mut reasons: Vec<_> = cluster.running.iter().filter_map(fatal).collect();
    let locks_out = |it: &&Problem| it.setting.as_deref().is_some_and(is_vital);
    reasons.extend(
        problems
            .iter()
            .find(locks_out)
            .map(|_| "the API servers differ in names, logins or keys".to_owned()),
    );
    if !reasons.is_empty() {
        return verdict(Some(false), reasons);
    }
    let unasked = cluster.running.iter().copied().filter(|name| cluster.machine(name).is_none());
    let silent = machines.iter().filter(|it| it.report.is_none()).map(|it| it.name.as_str());
    match &unasked.chain(silent).collect::<Vec<_>>()[..] {
        [] => verdict(Some(true), reasons),
        names => verdict(None, vec![format!("no report from {}", listed(names))]),
    }
}

impl Redundancy {
    pub(super) fn deny(&mut self, reason: String) {
        self.survives_loss_of_any_master = Some(false);
        self.reasons.push(reason);
    }
}

struct Cluster<'a> {
    /// The machines with a voter that serves.
    running: Vec<&'a str>,
    needed: usize,
    machines: &'a [Reporter],
    problems: &'a [Problem],
}

impl Cluster<'_> {
    fn machine(&self, name: &str) -> Option<&Reporter> {
        self.machines.iter().find(|it| it.name == name)
    }

    fn are_linked(&self, one: &str, other: &str) -> bool {
        let misses = |from, to| self.machine(from).is_some_and(|it| it.misses(to, Port::StorePeer));
        !misses(one, other) && !misses(other, one)
    }

    /// What would stop working.
    fn without(&self, lost: &str) -> Option<String> {
        let rest = || self.running.iter().copied().filter(|it| *it != lost);
        let around = |leader| rest().filter(|it| self.are_linked(leader, it)).collect::<Vec<_>>();
        let mut quorum = rest().map(around).max_by_key(Vec::len).unwrap_or_default();
        if quorum.len() < self.needed {
            return Some("too few store members reach each other".to_owned());
        }
        for role in [SCHEDULER, CONTROLLERS] {
            let failure = |name| self.machine(name)?.report.as_ref()?.roles.get(role)?.as_ref();
            if rest().all(|it| failure(it).is_some()) {
                return Some(format!("no {role} runs"));
            }
        }
        quorum.retain(|name| {
            !self
                .problems
                .iter()
                .any(|it| it.kind == Kind::ApiServer && it.machine.as_deref() == Some(name))
        });
        if quorum.is_empty() {
            return Some("no API server is ready".to_owned());
        }
        let is_stranded = |it: &&Reporter| {
            it.name != lost && quorum.iter().all(|to| it.misses(to, Port::ApiServer))
        };
        let stranded: Vec<_> =
            self.machines.iter().filter(is_stranded).map(|it| &*it.name).collect();
        (!stranded.is_empty()).then(|| format!("{} would reach no API server", listed(&stranded)))
    }
}

#[cfg(test)]
mod tests {
    use kijabi_lifecycle::cluster::report::{Probed, Report};
    use kijabi_lifecycle::cluster::survey::{Member, Status};
    use kijabi_lifecycle::machine::reachability::Target;

    use super::*;

    /// Of these masters and the worker `w`. A fault is `a-b` for a closed peer port, `w>a` for a closed
    /// API port, `a!` for a failed scheduler, `a?` for no report and `a.` for a machine that is off.
    fn verdict(masters: &str, faults: &str) -> String {
        let has = |fault: String| faults.contains(&fault);
        let member = |it: char| Member {
            name: it.into(),
            status: (!has(format!("{it}."))).then(Status::default),
            ..Member::default()
        };
        let reporter = |it: char| {
            let mut report = Report::default();
            report.roles.insert(SCHEDULER.into(), has(format!("{it}!")).then(String::new));
            for (sign, port) in [('-', Port::StorePeer), ('>', Port::ApiServer)] {
                report.paths.extend(masters.chars().map(|to| Probed {
                    to: Target { machine: to.into(), port, addresses: Vec::new() },
                    round_trip_ms: (!has(format!("{it}{sign}{to}"))).then_some(1),
                }));
            }
            Reporter {
                name: it.into(),
                report: (!has(format!("{it}?"))).then_some(report),
                ..Reporter::default()
            }
        };
        let store = Survey {
            has_quorum: true,
            members: masters.chars().map(member).collect(),
            ..Survey::default()
        };
        let found =
            judge(&store, &masters.chars().chain(['w']).map(reporter).collect::<Vec<_>>(), &[]);
        format!("{:?} {}", found.survives_loss_of_any_master, found.reasons.join("; "))
    }

    #[test]
    fn surviving_a_server_loss_needs_quorum_components_and_connected_workers() {
        for (masters, faults, expected) in [
            ("abc", "", "Some(true)"),
            ("abc", "a! w>b", "Some(true)"),
            ("abcde", "a. b-c", "Some(true)"),
            ("ab", "", "Some(false) that takes three"),
            ("abcd", "a.", "Some(false) the quorum needs all 3"),
            ("abc", "b-c", "Some(false) without a, too few"),
            ("abc", "a! c!", "Some(false) without b, no kube-scheduler"),
            ("abc", "w>a w>b", "Some(false) without c, w would reach no"),
            ("abc", "b? w?", "None no report from b, w"),
        ] {
            let found = verdict(masters, faults);
            assert!(found.starts_with(expected), "{masters} {faults}: {found}");
        }
    }
}
