//! The program `kijabi-store`, as its user meets it.

use std::fs;
use std::path::Path;
use std::process::Command;

use kijabi_harness::poll;
use kijabi_harness::process::{self, Program};
use serde_json::Value;
use tempfile::{TempDir, tempdir};

const PROGRAM: &str = env!("CARGO_BIN_EXE_kijabi-store");
const RATES: [&str; 5] = [
    "1 client: puts a second",
    "1,000 clients: puts a second",
    "1 client: gets a second",
    "1,000 clients: gets a second",
    "1,000 watchers: events a second",
];

fn command(directory: &Path, line: &str) -> Command {
    let mut command = Command::new(PROGRAM);
    command.env_clear().env("PATH", directory).env("TMPDIR", directory).current_dir(directory);
    command.args(line.split(' '));
    command
}

fn succeed(directory: &Path, line: &str) -> String {
    process::succeed(&mut command(directory, line))
}

fn refusal(directory: &Path, line: &str) -> String {
    let output = command(directory, line).output().expect("run the program");
    assert_eq!(output.status.code(), Some(1), "{line}: {output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// A store of one member, which is killed when this is dropped.
struct Store {
    _program: Program,
    url: String,
    _directory: TempDir,
}

impl Store {
    fn start() -> Self {
        let directory = tempdir().expect("a directory");
        let mut local = command(directory.path(), "store local --members=1 --port=0");
        let program = Program::start(&mut local, &directory.path().join("log"));
        let url = poll::blocking("the endpoints", poll::TIMEOUT, || {
            let output = program.output();
            let line =
                output.split_once("export ETCDCTL_ENDPOINTS=").and_then(|it| it.1.split_once('\n'));
            line.map(|it| it.0.to_owned()).ok_or_else(|| output.clone())
        });
        Self { _program: program, url, _directory: directory }
    }
}

#[test]
fn keys_survive_a_snapshot_an_import_and_an_export() {
    let (store, directory) = (Store::start(), tempdir().unwrap());
    let run = |line: &str| succeed(directory.path(), &line.replace("URL", &store.url));
    run("kv put colour blue --endpoints=URL");
    assert_eq!(run("kv get colour --endpoints=URL"), "colour\nblue\n");
    assert!(run("store member list --endpoints=URL").contains("started, m0"));
    run("backup save saved --endpoints=URL");
    run("backup restore saved --data-dir=restored");
    run("import saved --data-dir=imported");
    run("export exported --data-dir=imported");
    let hash = |file: &str| run(&format!("backup hash {file}")).replace(file, "");
    assert_eq!(hash("exported"), hash("saved"));
    let status: Value = serde_json::from_str(&run("backup status exported -wjson")).unwrap();
    assert_eq!(status["revision"], 2);
}

#[test]
fn the_directory_of_a_cluster_is_left_alone() {
    let directory = tempdir().unwrap();
    fs::write(directory.path().join("machine.yaml"), "").unwrap();
    for line in ["store --dry-run", "import a", "backup restore a", "export a"] {
        let said = refusal(directory.path(), &format!("{line} --data-dir=."));
        assert!(said.contains("belongs to a machine"), "{line}: {said}");
    }
    assert!(refusal(directory.path(), "store member list --data-dir=.").contains("--endpoints"));
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
}

#[test]
fn what_is_missing_is_named_before_anything_is_measured() {
    let (store, directory) = (Store::start(), tempdir().unwrap());
    let gone = Store::start().url.clone();
    for (line, expected) in [
        ("bench store".to_owned(), "cannot start etcd"),
        ("bench compare".to_owned(), "cannot start etcd"),
        ("bench suite --sections=store,dns".to_owned(), "only the sections store"),
        (format!("bench store --endpoints={} --beside={gone}", store.url), &*gone),
    ] {
        let said = refusal(directory.path(), &line);
        assert!(said.contains(expected) && !said.contains("round 1"), "{line}: {said}");
    }
}

#[test]
fn the_table_has_writes_reads_and_watches_and_ratios_only_if_optimised() {
    let directory = tempdir().unwrap();
    // Under that name the program stands in for etcd.
    std::os::unix::fs::symlink(PROGRAM, directory.path().join("etcd")).unwrap();
    let mut bench = command(directory.path(), "bench store --members=1 --rounds=1");
    // Variables of the user's own etcd: a member that got them would refuse to start.
    let output = bench.env("ETCD_NAME", "own").env("ETCD_WAL_DIR", "own").output().unwrap();
    assert!(output.status.success() && !directory.path().join("own").exists(), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    let table: Vec<_> = text.lines().skip_while(|it| !it.starts_with("Throughput")).collect();
    assert!(table[0].contains(" Kijabi  etcd 3."), "{text}");
    let (end_of_values, columns) = if cfg!(debug_assertions) {
        assert!(text.contains("ratios: none") && !table[0].contains("ratio"), "{text}");
        (table[0].len(), 2)
    } else {
        (table[0].find("ratio").unwrap() + "ratio".len(), 3)
    };
    for (row, name) in table[2..7].iter().zip(RATES) {
        assert_eq!(row.trim_end_matches('*').len(), end_of_values, "{text}");
        let cells = row.trim().strip_prefix(name).unwrap().split_whitespace();
        let cells: Vec<f64> = cells.map(|it| it.trim_end_matches('*').parse().unwrap()).collect();
        assert!(cells.len() == columns && cells.iter().all(|it| *it > 0.0), "{text}");
    }
}

#[test]
fn two_running_stores_are_offered_the_same_rates_and_keep_no_keys() {
    let (ours, other, directory) = (Store::start(), Store::start(), tempdir().unwrap());
    let line =
        format!("bench store --rounds=1 --json --endpoints={} --beside={}", ours.url, other.url);
    let results: Value = serde_json::from_str(&succeed(directory.path(), &line)).unwrap();
    let figures = results["figures"].as_array().unwrap();
    let count =
        |text: &str| figures.iter().filter(|it| it["name"].to_string().contains(text)).count();
    assert!(RATES.iter().all(|name| count(name) == 1), "{results:#}");
    assert_eq!([count("CPU"), count("p99"), count("of the other store's peak")], [5, 9, 9]);
    for figure in figures {
        for side in ["ours", "peer"] {
            assert!(figure[side]["values"][0].as_f64() > Some(0.0), "{figure}");
        }
    }
    for store in [ours, other] {
        let line = format!("kv get / --prefix --limit=1 -wjson --endpoints={}", store.url);
        let found: Value = serde_json::from_str(&succeed(directory.path(), &line)).unwrap();
        assert!(
            found["kvs"].is_null() && found["header"]["revision"].as_u64() > Some(2),
            "{found}"
        );
    }
}

#[test]
fn diff_lists_the_flags_of_loads_and_warns_of_them() {
    let directory = tempdir().unwrap();
    let help = succeed(directory.path(), "bench diff --help");
    assert!(help.contains("--json") && help.contains("--conns"), "{help}");
    let said = refusal(directory.path(), "bench --clients=1 diff a b --conns=1");
    assert!(said.contains("--conns has no effect") && said.contains("a is not a result"), "{said}");
}
