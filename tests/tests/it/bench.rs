//! `kijabi bench compare`: both servers in turns, a table with ratios, charts.

use std::fs;
use std::process::Command;

use kijabi_harness::process;

#[test]
#[ignore = "needs etcd, 1 GiB in /dev/shm"]
fn a_comparison_with_etcd_ends_in_a_table_and_charts() {
    let folder = tempfile::tempdir().unwrap();
    let out = folder.path().join("bench");
    for only in ["put, ", "70 %", "10000 keys"] {
        let printed = process::succeed(
            Command::new(process::kijabi())
                .args(["--log=warn", "bench", "compare", "--rounds=1", "--members=1"])
                .args(["--storage=tmpfs", "--each=1s", "--clients-max=8", "--keys-max=10000"])
                .arg(format!("--only={only}"))
                .arg(format!("--out={}", out.join(only).display())),
        );
        assert!(printed.starts_with("etcd Version: "), "{printed}");
        assert_ne!(printed.contains(" ratio "), printed.contains("a debug build"), "{printed}");
    }
    for (only, load, unit) in [
        ("put, ", "put, 8 clients", "/s"),
        ("put, ", "put, 1000 clients", "µs CPU"),
        ("70 %", "puts at 70 % of etcd's peak", "ms p99"),
        ("10000 keys", "count with 10000 keys", "ms p50"),
        ("10000 keys", "memory with 10000 keys", "MB"),
        ("10000 keys", "SIGKILL to serving with 10000 keys", "s"),
    ] {
        let report = fs::read_to_string(out.join(only).join("report.md")).unwrap();
        let start = format!("| {load} | {unit} | ");
        let row = report.lines().find(|line| line.starts_with(&start));
        let row = row.unwrap_or_else(|| panic!("no row {start:?} in\n{report}"));
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let is_positive = |at: usize| cells[at].parse::<f64>().is_ok_and(|it| it > 0.0);
        assert!(is_positive(3) && is_positive(4), "{row}");
        assert_ne!(is_positive(5), report.contains("a debug build"), "{report}");
    }
    let chart = fs::read_to_string(out.join("put, /put-s-1-tmpfs.svg")).unwrap();
    let report = fs::read_to_string(out.join("put, /report.md")).unwrap();
    assert!(report.contains("puts against clients, /s"), "how cost grows: {report}");
    assert!(chart.contains("<svg") && chart.contains("kijabi"), "{chart}");
}

#[test]
fn a_cluster_benchmark_binds_each_pod_once_and_accounts_for_every_role() {
    let output = Command::new(process::kijabi())
        .args(["bench", "cluster", "--nodes=5", "--pods=40", "--json"])
        .args(["--network-watches", "--services=3", "--policies=2", "--deployments=3", "--restart"])
        .args(["--idle=200ms", "--warm-up=0s", "--timeout=2m"])
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["requests"]["post pods/binding 201"], 40, "{report}");
    assert_eq!(report["extra_pods"], 0);
    assert_eq!(report["restart"]["not_ready"], 0);
    assert!(report["open_watches"]["networkpolicies"].as_u64() >= Some(5), "{report}");
    assert!(report["bound_per_s"].as_f64() >= report["ready_per_s"].as_f64());
    let roles = report["roles"].as_array().unwrap();
    let names: Vec<_> = roles.iter().filter_map(|role| role["role"].as_str()).collect();
    assert_eq!(names, ["store", "apiserver", "scheduler", "controller-manager", "agent", "bench"]);
    assert!(roles.iter().all(|role| role["peak_mib"].as_u64() > Some(0)), "{report}");
}

#[test]
fn a_cluster_benchmark_can_run_the_control_plane_in_one_process() {
    let output = Command::new(process::kijabi())
        .args(["bench", "cluster", "--one-process", "--nodes=2", "--pods=6", "--json"])
        .args(["--idle=100ms", "--warm-up=0s", "--timeout=2m"])
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["requests"]["post pods/binding 201"], 6, "{report}");
    let names = report["roles"].as_array().unwrap().iter().map(|role| &role["role"]);
    assert_eq!(names.collect::<Vec<_>>(), ["up", "agent", "bench"]);
}
