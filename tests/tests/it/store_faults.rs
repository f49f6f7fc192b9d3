//! Members under load and faults: linearizability, complete watches, lease TTLs, and progress of a
//! connected majority.
//!
//! `make test-all` runs most fixed schedules and a few seeds; `make prove` runs many, with exact
//! bounds. `tests/README.md` has the settings.

#![allow(clippy::print_stdout, reason = "what a run was like is its result")]

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs};

use kijabi_faults::schedule::Schedule;
use kijabi_faults::{Load, Report};
use kijabi_harness::faults::{ClusterProgram, Plan, run, run_schedule};

/// How long faults go on.
const SPAN: Duration = Duration::from_secs(20);
/// In the quick runs.
const QUICK_SPAN: Duration = Duration::from_secs(9);
/// The minimum for a meaningful run, even on a busy machine.
const REQUESTS_MIN: usize = 300;
/// The same for light traffic.
const LIGHT_REQUESTS_MIN: usize = 20;
/// Three times what is promised: the quick runs share the machine with other tests.
const QUICK_BOUND: Duration = Duration::from_secs(30);

/// As many clients as have requests enough under way in the long runs.
const CLIENTS: u64 = 96;
/// In the quick runs, whose members may have been built without optimisation.
const QUICK_CLIENTS: u32 = 48;

fn plan(seed: u64, members: usize, span: Duration) -> Plan {
    Plan {
        program: ClusterProgram::Kijabi,
        members,
        seed,
        span,
        clients: QUICK_CLIENTS,
        watchers: 12,
        replace: false,
    }
}

/// A number from the environment.
fn setting(name: &str, default: u64) -> u64 {
    let text = env::var(name);
    text.map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is no number")))
}

/// Asserts that the run had no violations and did enough work.
fn verdict(report: &Report, requests_min: usize) -> Result<(), String> {
    println!("{report}");
    let worth = report.requests.0 > requests_min && !report.faults.is_empty();
    match report.violations.first() {
        None if worth => Ok(()),
        None => Err("no load or no faults".to_owned()),
        Some(violation) => Err(violation.rule.to_owned()),
    }
}

async fn prove(plan: &Plan) -> Result<(), String> {
    verdict(&run(plan).await, REQUESTS_MIN)
}

async fn prove_schedule(
    program: ClusterProgram,
    load: Load,
    schedule: &Schedule,
) -> Result<(), String> {
    let outcome = run_schedule(program, load, schedule).await;
    println!("{}", outcome.journal.join("\n"));
    println!("{} leases, {} with the lock", outcome.leases, outcome.locks);
    verdict(&outcome.report, LIGHT_REQUESTS_MIN)
}

fn schedules() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/schedules")
}

/// A fixed schedule by its file's name, or any by its absolute path.
fn read(file: &str) -> Schedule {
    let text = fs::read_to_string(schedules().join(file)).map_err(|error| error.to_string());
    text.and_then(|text| Schedule::parse(&text)).unwrap_or_else(|why| panic!("{file}: {why}"))
}

async fn survives(file: &str) {
    let load = Load { bound: QUICK_BOUND, ..Load::light(1) };
    prove_schedule(ClusterProgram::Kijabi, load, &read(file)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn one_member_under_kills_pauses_and_compactions() {
    prove(&plan(1, 1, QUICK_SPAN)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn three_members_under_kills_pauses_partitions_and_compactions() {
    prove(&plan(2, 3, QUICK_SPAN)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_member_returns_while_lookups_are_slow() {
    survives("slow-names.yaml").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn members_with_slow_disks_elect_a_leader() {
    survives("slow-disks.yaml").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn members_work_together_if_one_can_connect_to_the_other() {
    survives("one-way-connections.yaml").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_distant_member_keeps_the_quorum() {
    survives("distant-member.yaml").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_leader_without_a_quorum_lets_the_majority_elect() {
    survives("leader-holds-one-follower.yaml").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_leader_that_hangs_in_a_snapshot_hands_over() {
    survives("hung-snapshot.yaml").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_leader_that_hangs_in_a_sync_hands_over() {
    survives("hung-sync.yaml").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn earlier_clock_drift_does_not_shorten_a_lease() {
    survives("clock-drift.yaml").await;
}

/// The schedules and seeds of a long run.
fn long_runs(program: ClusterProgram) -> Vec<(String, u64)> {
    let (runs, first) = (setting("KIJABI_PROVE_RUNS", 30), setting("KIJABI_PROVE_SEED", 1000));
    let upgrades = program == ClusterProgram::Kijabi && env::var("KIJABI_OLDER_BINARY").is_ok();
    let all = format!("fixed,rapid,combined{}", if upgrades { ",upgrade" } else { "" });
    let mut chosen = Vec::new();
    for name in env::var("KIJABI_PROVE_SCHEDULES").unwrap_or(all).split(',') {
        if name == "fixed" {
            let files = fs::read_dir(schedules()).unwrap().map(|file| file.unwrap().file_name());
            chosen.extend(files.map(|file| (file.into_string().unwrap(), first)));
        } else {
            chosen.extend((first..first + runs).map(|seed| (name.to_owned(), seed)));
        }
    }
    chosen
}

/// The long part, in stages of `make prove`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "minutes to hours: make prove; needs root"]
async fn many_seeds() {
    let span = Duration::from_secs(setting("KIJABI_PROVE_SECONDS", SPAN.as_secs()));
    let etcd = env::var("KIJABI_PROVE_PROGRAM").is_ok_and(|name| name == "etcd");
    let program = if etcd { ClusterProgram::Etcd } else { ClusterProgram::Kijabi };
    let (runs, mut failures) = (long_runs(program), Vec::new());
    for (name, seed) in runs.iter().cloned() {
        let again =
            format!("KIJABI_PROVE_SCHEDULES={name} KIJABI_PROVE_SEED={seed} KIJABI_PROVE_RUNS=1");
        println!("== {again}");
        let members = setting("KIJABI_PROVE_MEMBERS", [3, 5, 3, 5, 3, 1, 3][seed as usize % 7]);
        let members = members as usize;
        let mut load = Load::light(seed);
        load.clients = setting("KIJABI_PROVE_CLIENTS", load.clients.into()) as u32;
        let result = match name.as_str() {
            "rapid" => {
                let clients = setting("KIJABI_PROVE_CLIENTS", CLIENTS) as u32;
                let replace = members >= 3 && seed % 2 == 1;
                prove(&Plan { program, replace, clients, ..plan(seed, members, span) }).await
            }
            "combined" => {
                prove_schedule(program, load, &Schedule::combined(seed, members, span)).await
            }
            "upgrade" => prove_schedule(program, load, &Schedule::upgrade(seed, members)).await,
            file => prove_schedule(program, load, &read(file)).await,
        };
        failures.extend(result.err().map(|why| format!("{why}: {again}")));
    }
    println!("{} passed, {} failed", runs.len() - failures.len(), failures.len());
    let command = "cargo test -p kijabi-tests --test it -- many_seeds --ignored --nocapture";
    assert!(
        failures.is_empty(),
        "to run one again, add its settings to `{command}`: {failures:#?}"
    );
}
