//! Decides which cluster problems block an upgrade.

use std::path::Path;

use anyhow::{anyhow, ensure};
use clap::ValueEnum as _;

use crate::cli::upgrade::Upgrade;
use crate::cluster::rollout::Slot;
use crate::cluster::survey::Survey;
use crate::cluster::voters::{self, Effect};
use crate::machine::settings::Settings;
use crate::operate::status::{self, Kind, Problem, Severity};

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

    /// Waits until all problems are waived, and returns those. `next` is about to restart.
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
            if next.is_some() && !self.ignored.contains(&Kind::Settings) {
                check_no_turn(self.data).await?;
            }
            Ok(status::lines(&waived))
        })
        .await
    }
}

/// A machine whose turn it is still looks healthy just before it restarts.
async fn check_no_turn(data: &Path) -> anyhow::Result<()> {
    let queue = Slot::open(data).await?.read().await?.unwrap_or_default().queue;
    ensure!(
        queue.is_empty(),
        "a restart is under way on {}. If that is stuck: --ignore {}",
        queue.join(", "),
        Kind::Settings
    );
    Ok(())
}

/// Fails unless the store has a quorum, and can do without `machine` during its restart.
pub(super) async fn check_quorum_without(data: &Path, machine: &str) -> anyhow::Result<()> {
    let survey = Survey::take(data, Settings::load(data)?.as_ref()).await;
    ensure!(survey.has_quorum, "the store has no quorum");
    voters::check(&survey, machine, Effect::Restart)
}
