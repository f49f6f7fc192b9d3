//! The quorum check that commands run before they restart, remove or erase a voter. No flag
//! overrides it.

use std::path::Path;

use anyhow::ensure;

use super::survey::{Member, Survey};
use crate::machine::settings::Settings;

/// What is about to happen to a member.
#[derive(Clone, Copy, Debug)]
pub enum Effect {
    Restart,
    /// It leaves the membership.
    Removal,
    /// Its data is deleted while it is still a member.
    Erasure,
}

/// Fails if the quorum depends on the member of the machine `name`.
pub fn check(survey: &Survey, name: &str, effect: Effect) -> anyhow::Result<()> {
    let voters = survey.members.iter().filter(|it| !it.is_learner);
    let (own, others): (Vec<_>, Vec<_>) = voters.partition(|it| it.name == name);
    // Without a quorum, a member that has restarted answers only on its peer port.
    let works = |it: &Member| if survey.has_quorum { it.status.is_some() } else { it.runs() };
    let missing = others.iter().filter(|it| !works(it));
    let missing: Vec<_> =
        missing.map(|it| if it.name.is_empty() { &*it.id } else { &*it.name }).collect();
    let (all, left) = (others.len() + 1, others.len() - missing.len());
    if own.is_empty() || others.is_empty() || left > all / 2 {
        return Ok(());
    }
    let is_needed = match effect {
        // Two members never have a quorum during a restart.
        Effect::Restart => survey.has_quorum && all > 2,
        Effect::Removal => survey.has_quorum && left <= others.len() / 2,
        Effect::Erasure => survey.has_quorum || left == all / 2,
    };
    let remedy = if !survey.has_quorum {
        "start it, or if it is lost, run `kijabi recover` on another machine".to_owned()
    } else if missing.is_empty() {
        "see `kijabi status`".to_owned()
    } else {
        format!("first start or `kijabi remove` {}", missing.join(", "))
    };
    ensure!(!is_needed, "the store would lose its quorum without {name}: {remedy}");
    Ok(())
}

/// Checks a restart of this machine, which may be a worker.
pub async fn check_restart(data: &Path, settings: &Settings) -> anyhow::Result<()> {
    if settings.control_plane.is_none() {
        return Ok(());
    }
    check(&Survey::take(data, Some(settings)).await, &settings.node_name, Effect::Restart)
}
