//! Decides which cluster problems block an upgrade.

use std::path::Path;

use anyhow::{anyhow, ensure};
use clap::ValueEnum as _;
use kijabi_lifecycle::cluster::rollout::{Rollout, Slot, is_full};
use kijabi_lifecycle::cluster::survey::Survey;
use kijabi_lifecycle::cluster::voters::{self, Effect};
use kijabi_lifecycle::machine::api::VERIFY_TIMEOUT;
use kijabi_lifecycle::machine::settings::Settings;

use crate::cli::upgrade::Upgrade;
use crate::operate::status::{self, Kind, Problem, Severity};

/// Begins the name under which an upgrade has a turn. A machine would end one in its own name before
/// it restarts.
const TURN: &str = "the upgrade of ";

pub(super) struct Gate<'a> {
    args: &'a Upgrade,
    data: &'a Path,
    ignored: Vec<Kind>,
}

impl<'a> Gate<'a> {
    pub(super) fn new(args: &'a Upgrade, data: &'a Path) -> anyhow::Result<Self> {
        let kinds = || Kind::value_variants().iter().filter(|it| **it != Kind::Quorum);
        let parse = |name: &String| {
            kinds().copied().find(|it| it.to_string() == *name).ok_or_else(|| {
                let all: Vec<_> = kinds().map(Kind::to_string).collect();
                anyhow!("--ignore: {name:?} is none of {}", all.join(", "))
            })
        };
        Ok(Self { args, data, ignored: args.ignore.iter().map(parse).collect::<Result<_, _>>()? })
    }

    pub(super) fn ignores_roles(&self) -> bool {
        self.ignored.contains(&Kind::Role)
    }

    fn waives(&self, problem: &Problem) -> bool {
        let is_skipped = problem.machine.as_ref().is_some_and(|it| self.args.skip.contains(it));
        self.ignored.contains(&problem.kind)
            || problem.severity == Severity::Warning
            || (is_skipped && problem.severity < Severity::Critical)
    }

    /// Waits until all problems are waived, and returns those. `next` is about to restart, and has
    /// its turn until [`Self::end_turn`].
    pub(super) async fn pass(&self, next: Option<&str>) -> anyhow::Result<Vec<String>> {
        super::wait(self.args.timeout, async || {
            let all = status::problems(self.data).await?;
            let (waived, rest): (Vec<_>, Vec<_>) = all.into_iter().partition(|it| self.waives(it));
            let kinds = Kind::value_variants()
                .iter()
                .filter(|kind| rest.iter().any(|it| it.kind == **kind));
            let advice = if rest.iter().any(|it| it.kind == Kind::Quorum) {
                "If an upgrade has caused this: kijabi upgrade --rollback".to_owned()
            } else {
                format!(
                    "If that is unrelated: --ignore {}",
                    kinds.map(Kind::to_string).collect::<Vec<_>>().join(",")
                )
            };
            ensure!(
                rest.is_empty(),
                "the cluster is not healthy: {}. {advice}",
                status::lines(&rest).join("; ")
            );
            if let Some(next) = next.filter(|_| !self.ignored.is_empty()) {
                check_quorum_without(self.data, next).await?;
            }
            if let Some(next) = next.filter(|_| !self.ignored.contains(&Kind::Settings)) {
                take_turn(self.data, next).await?;
            }
            Ok(status::lines(&waived))
        })
        .await
    }

    /// If this fails, the machines end the turn after its timeout.
    pub(super) async fn end_turn(&self) {
        let _ = super::wait(VERIFY_TIMEOUT, async || {
            let mut slot = Slot::open(self.data).await?;
            match slot.read().await? {
                Some(mut rollout) if is_own_turn(&rollout) => {
                    rollout.queue.clear();
                    slot.write(&mut rollout).await
                }
                _ => Ok(()),
            }
        })
        .await;
    }
}

/// A machine whose turn it is still looks healthy just before it restarts.
async fn take_turn(data: &Path, machine: &str) -> anyhow::Result<()> {
    let mut slot = Slot::open(data).await?;
    let Some(mut rollout) = slot.read().await? else { return Ok(()) };
    ensure!(
        rollout.queue.is_empty() || is_own_turn(&rollout),
        "a restart is under way on {}. If that is stuck: --ignore {}",
        rollout.queue.join(", "),
        Kind::Settings
    );
    rollout.queue = vec![format!("{TURN}{machine}")];
    match slot.write(&mut rollout).await {
        // A full store gives no other machine a turn either.
        Err(error) if is_full(&error) => Ok(()),
        written => written,
    }
}

/// It may be that of an interrupted command.
fn is_own_turn(rollout: &Rollout) -> bool {
    matches!(&rollout.queue[..], [only] if only.starts_with(TURN))
}

/// Fails unless the store has a quorum, and can do without `machine` during its restart.
pub(super) async fn check_quorum_without(data: &Path, machine: &str) -> anyhow::Result<()> {
    let survey = Survey::take(data, Settings::load(data)?.as_ref()).await;
    ensure!(survey.has_quorum, "the store has no quorum");
    voters::check(&survey, machine, Effect::Restart)
}
