//! A few seeds; `scripts/simulate.sh control` runs any number.

use std::process::Command;

/// What a run printed. All its seeds must pass.
fn simulate(arguments: &[&str]) -> String {
    let program = env!("CARGO_BIN_EXE_kijabi-control-simulation");
    let output = Command::new(program).args(arguments).output().expect("the simulation starts");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{text}");
    text
}

#[test]
fn drawn_seeds_keep_the_rules() {
    let text = simulate(&["6..10"]);
    assert!(text.contains("4 passed"), "{text}");
}

#[test]
fn the_quotas_of_their_theme_fill_up_under_faults() {
    let text = simulate(&["8"]);
    let (before, _) = text.split_once(" full quotas").expect("a verdict");
    let fills: usize = before.rsplit(' ').next().unwrap().parse().unwrap();
    assert!(text.starts_with("seed 8: quotas") && fills >= 3, "{text}");
}

#[test]
fn a_seed_replays_to_the_same_trace() {
    // This seed has both working webhooks.
    let first = simulate(&["24", "--seconds=15"]);
    let again = simulate(&["24", "--seconds=15", "--log"]);
    let verdict = first.strip_prefix("seed 24: ").unwrap();
    assert!(again.ends_with(verdict), "{first} but {:?}", again.lines().nth_back(1));
}

#[test]
#[ignore = "a minute of simulation: make prove"]
fn late_caches_and_lost_requests_mislead_no_controller() {
    // An eviction before its pod is seen, a pod's lost condition, a detach from a new Node, and
    // twice a create that arrives after the Job's pod has succeeded and gone.
    for seed in ["71", "177", "215", "331", "391"] {
        simulate(&[seed]);
    }
}
