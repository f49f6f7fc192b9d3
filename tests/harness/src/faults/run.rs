//! Starts processes for a schedule, and keeps their files if it fails.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use kijabi_faults::schedule::Schedule;
use kijabi_faults::{Load, Outcome, Report};
use tokio::sync::RwLock;

use super::cluster::{Cluster, Program};
use crate::member::other_etcd;
use crate::process::{self, kijabi};

/// A run of [`Schedule::rapid`] under full load.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The implementation.
    pub program: Program,
    /// How many members.
    pub members: usize,
    /// Decides everything that is drawn.
    pub seed: u64,
    /// How long faults and clients go on.
    pub span: Duration,
    /// How many clients, each with one request under way.
    pub clients: u32,
    /// How many watchers.
    pub watchers: u32,
    /// Whether members are replaced.
    pub replace: bool,
}

/// Runs a plan.
pub async fn run(plan: &Plan) -> Report {
    let Plan { program, members, seed, span, clients, watchers, replace } = *plan;
    let load = Load { clients, watchers, pace: Duration::ZERO, ..Load::light(seed) };
    let schedule = Schedule::rapid(seed, members, span, replace);
    carry_out(start(program, &schedule, false).await, load, &schedule).await.report
}

/// Runs any schedule; this needs root. An upgrade begins on `KIJABI_OLDER_BINARY`. etcd is the one
/// that `KIJABI_TEST_ETCD` names, or else Debian's.
pub async fn run_schedule(program: Program, load: Load, schedule: &Schedule) -> Outcome {
    carry_out(start(program, schedule, true).await, load, schedule).await
}

async fn start(program: Program, schedule: &Schedule, hosted: bool) -> Cluster {
    let binary = match program {
        Program::Kijabi if schedule.upgrades() => {
            std::env::var_os("KIJABI_OLDER_BINARY").expect("KIJABI_OLDER_BINARY is set").into()
        }
        Program::Kijabi => kijabi(),
        Program::Etcd => other_etcd().unwrap_or_else(|| "etcd".into()),
    };
    let mut flags = Vec::new();
    if let Some(count) = schedule.snapshot_count {
        flags.push(format!("--snapshot-count={count}"));
        // So that a member that was away needs a snapshot. etcd has the flag since 3.6.
        if program == Program::Kijabi || help(&binary).contains("--snapshot-catchup-entries") {
            flags.push(format!("--snapshot-catchup-entries={}", count / 5));
        }
    }
    Cluster::start_with(program, &binary, schedule.members, flags, hosted).await
}

fn help(binary: &Path) -> String {
    let output = process::run(Command::new(binary).arg("--help"));
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

async fn carry_out(cluster: Cluster, load: Load, schedule: &Schedule) -> Outcome {
    let cluster = Arc::new(RwLock::new(cluster));
    let mut outcome = kijabi_faults::run(Arc::clone(&cluster) as _, load, schedule).await;
    if !outcome.report.violations.is_empty() {
        let mut cluster = cluster.write().await;
        cluster.keep();
        // What cannot be written is only missed by whoever looks into it.
        let save = |name: &str, text: String| _ = fs::write(cluster.folder().join(name), text);
        save("history", format!("{:#?}", outcome.history));
        save("journal", outcome.journal.join("\n"));
        save("schedule.json", serde_json::to_string(schedule).expect("plain data"));
        outcome.report.evidence = Some(cluster.folder().to_owned());
    }
    outcome
}
