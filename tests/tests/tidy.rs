//! What must hold of the source itself: who may use what, documentation, sizes, links.
//!
//! A size is a ratchet: the counts below may only fall.

#[path = "tidy/basics.rs"]
mod basics;
#[path = "tidy/layers.rs"]
mod layers;
#[path = "tidy/pages.rs"]
mod pages;

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::path::{Path, PathBuf};

/// Source files longer than 500 lines that there may be at most.
const LONG_FILES_MAX: usize = 12;
/// Functions longer than 70 lines that there may be at most.
const LONG_FUNCTIONS_MAX: usize = 12;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ is in the workspace").to_owned()
}

/// All files below `folder` with this ending, the build's and git's own left out.
fn files(folder: &Path, ending: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).expect("read a folder").flatten() {
            let (path, name) = (entry.path(), entry.file_name());
            let name = name.to_string_lossy();
            if path.is_dir() && name != "target" && !name.starts_with('.') {
                folders.push(path);
            } else if name.ends_with(ending) {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

fn sources() -> Vec<(String, String)> {
    let root = root();
    let read = |path: PathBuf| {
        let name = path.strip_prefix(&root).expect("below the root").display().to_string();
        (name, fs::read_to_string(&path).expect("read a source file"))
    };
    files(&root, ".rs").into_iter().map(read).collect()
}

/// The names under `[dependencies]` of a crate's manifest.
fn dependencies(folder: &str) -> BTreeSet<String> {
    let manifest = fs::read_to_string(root().join(folder).join("Cargo.toml")).expect("a manifest");
    let mut inside = false;
    let mut names = BTreeSet::new();
    for line in manifest.lines() {
        if line.starts_with('[') {
            inside = line == "[dependencies]";
        } else if inside && let Some((name, _)) = line.split_once(['.', '=', ' ']) {
            names.insert(name.trim().to_owned());
        }
    }
    names
}

#[test]
fn the_pure_crates_use_nothing_that_touches_the_world() {
    let impure =
        ["tokio", "tonic", "openraft", "rocksdb", "hyper", "kube", "rand", "rustix", "ring"];
    for folder in [
        "common/duration",
        "store/machine",
        "controlplane/model",
        "controlplane/cel",
        "controlplane/kinds",
    ] {
        let used = dependencies(folder);
        for name in impure {
            assert!(!used.contains(name), "{folder} is pure but depends on {name}");
        }
        for (name, text) in
            sources().iter().filter(|(name, _)| name.starts_with(&format!("{folder}/src")))
        {
            for banned in [
                "std::fs",
                "TcpStream",
                "UdpSocket",
                "std::time::Instant",
                "SystemTime",
                "Timestamp::now",
            ] {
                assert!(!text.contains(banned), "{name} is in a pure crate but uses {banned}");
            }
        }
    }
}

#[test]
fn crates_use_only_what_they_may() {
    let may_not = [
        ("common/base", vec!["kijabi-"]),
        ("store/client", vec!["kijabi-server", "kijabi-disk", "kijabi-machine"]),
        ("controlplane/model", vec!["kijabi-"]),
        ("controlplane/cel", vec!["kijabi-kinds", "kijabi-common"]),
        ("proto", vec!["kijabi-"]),
        ("store/machine", vec!["kijabi-disk", "kijabi-server", "kijabi-kinds", "kijabi-apiserver"]),
        ("store/disk", vec!["kijabi-server", "kijabi-kinds", "kijabi-apiserver", "openraft"]),
        ("store/snapshot", vec!["kijabi-server", "kijabi-disk"]),
        ("store/archive", vec!["kijabi-server"]),
        ("store/server", vec!["kijabi-kinds", "kijabi-apiserver", "kijabi-agent", "kube"]),
        ("common/credentials", vec!["kijabi-"]),
        (
            "controlplane/kinds",
            vec![
                "kijabi-common",
                "kijabi-proto",
                "kijabi-client",
                "kijabi-apiserver",
                "kijabi-server",
            ],
        ),
        (
            "controlplane/apiserver",
            vec!["kijabi-server", "kijabi-disk", "kijabi-machine", "kube", "rocksdb"],
        ),
        (
            "controlplane/controllers",
            vec!["kijabi-apiserver", "kijabi-server", "kijabi-proto", "kijabi-kinds"],
        ),
        (
            "controlplane/scheduler",
            vec!["kijabi-apiserver", "kijabi-server", "kijabi-proto", "kijabi-kinds"],
        ),
        (
            "controlplane/ingress",
            vec!["kijabi-apiserver", "kijabi-server", "kijabi-proto", "kijabi-kinds"],
        ),
        (
            "agent/network",
            vec!["kijabi-agent", "kijabi-apiserver", "kijabi-server", "kijabi-kinds"],
        ),
        ("agent/node", vec!["kijabi-apiserver", "kijabi-server", "kijabi-proto", "kijabi-kinds"]),
    ];
    for (folder, banned) in may_not {
        // Durations are below everything.
        for name in dependencies(folder).into_iter().filter(|name| name != "kijabi-duration") {
            let is_banned = banned
                .iter()
                .any(|ban| name == *ban || (ban.ends_with('-') && name.starts_with(ban)));
            assert!(!is_banned, "{folder} may not depend on {name}");
        }
    }
}

/// Cargo.lock also lists what tests and benches need, so this holds for them, too.
#[test]
fn the_stores_program_compiles_no_kubernetes_crate() {
    let lock = fs::read_to_string(root().join("Cargo.lock")).expect("the lock file");
    let (mut reached, mut pending) = (BTreeSet::new(), vec!["kijabi-store"]);
    while let Some(name) = pending.pop() {
        if reached.insert(name) {
            let head = format!("\nname = \"{name}\"\n");
            let packages = lock.split("[[package]]").filter(|it| it.starts_with(&head));
            let lines = packages.flat_map(str::lines).filter_map(|it| it.strip_prefix(" \""));
            pending.extend(lines.filter_map(|it| it.split([' ', '"']).next()));
        }
    }
    assert!(reached.contains("openraft") && reached.contains("criterion"), "{reached:?}");
    let manifests = ["controlplane", "agent"].map(|it| files(&root().join(it), "Cargo.toml"));
    let above: String = manifests.concat().iter().flat_map(fs::read_to_string).collect();
    for name in reached {
        let is_kubernetes = name.starts_with("kube")
            || name.starts_with("k8s")
            || above.contains(&format!("[package]\nname = \"{name}\""));
        assert!(!is_kubernetes, "store/cli depends on {name}");
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|it: char| !it.is_alphanumeric() && it != '_').filter(|it| !it.is_empty())
}

#[test]
fn an_item_is_pub_only_if_another_crate_names_it() {
    // Wire types, a library that shares its folder with its program, and the manual's `Member`.
    let exempt = ["proto/", "tests/simulation/", "store/server/src/member/mod.rs"];
    let keywords = ["fn", "const", "static", "async", "unsafe"];
    let sources = sources();
    let mut only_in = HashMap::new();
    let mut items = Vec::new();
    for (name, text) in &sources {
        let is_program = name.contains("/src/bin/") || name.ends_with("/src/main.rs");
        let library = name.split_once("/src/").filter(|_| !is_program).map(|it| it.0);
        let is_exempt = exempt.iter().any(|it| name.starts_with(it));
        for line in text.lines() {
            // An exported macro expands in other crates.
            let user = library.filter(|_| !line.contains("$crate"));
            for word in words(line) {
                only_in.entry(word).or_insert(user).take_if(|known| Some(*known) != user);
            }
            let item = line.trim_start().strip_prefix("pub ").unwrap_or_default();
            if !is_exempt && words(item).next().is_some_and(|it| keywords.contains(&it)) {
                items.extend(words(item).find(|it| !keywords.contains(it)).map(|it| (name, it)));
            }
        }
    }
    items.retain(|(_, item)| only_in[item].is_some());
    assert!(items.is_empty(), "no other crate names these: {items:#?}");
}

#[test]
fn every_source_file_says_what_it_owns() {
    for (name, text) in sources() {
        let first = text.lines().next().unwrap_or_default();
        assert!(first.starts_with("//!"), "{name} does not open with a //! line");
    }
}

#[test]
fn nothing_unfinished_is_left() {
    let marks = ["FIX".to_owned() + "ME", "TO".to_owned() + "DO", "XX".to_owned() + "X:"];
    for (name, text) in sources() {
        for mark in &marks {
            assert!(!text.contains(mark.as_str()), "{name} has a {mark}");
        }
    }
}

#[test]
fn every_deviation_is_in_the_list_of_differences() {
    let page = fs::read_to_string(root().join("docs/reference/differences.md")).expect("the list");
    for (name, text) in sources() {
        if name.starts_with("tests/") {
            continue;
        }
        if text.contains("Differs from etcd:") || text.contains("Differs from Kubernetes:") {
            assert!(
                page.contains(&name),
                "{name} has a deviation that docs/reference/differences.md does not name"
            );
        }
    }
}

#[test]
fn every_invariant_is_asserted() {
    let catalogue =
        fs::read_to_string(root().join("store/base/src/invariant.rs")).expect("the catalogue");
    let ids: Vec<_> = catalogue
        .lines()
        .filter_map(|line| line.trim().strip_prefix("/// ")?.split_once(':'))
        .map(|(id, _)| id.to_owned())
        .filter(|id| {
            id.contains('-')
                && id.chars().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '-')
        })
        .collect();
    assert!(ids.len() >= 9, "the catalogue could not be read: {ids:?}");
    let sources = sources();
    for id in ids {
        let check = format!("check!({}{},", &id[..1], id[1..].to_lowercase().replace('-', ""));
        let users = sources
            .iter()
            .filter(|(name, text)| {
                !name.starts_with("store/base")
                    && text.split_whitespace().collect::<String>().contains(&check)
            })
            .count();
        assert!(users > 0, "{id} is in the catalogue, but no code asserts it");
    }
}

#[test]
fn files_and_functions_stay_small() {
    let mut long_files = Vec::new();
    let mut long_functions = Vec::new();
    for (name, text) in sources() {
        let lines: Vec<_> = text.lines().collect();
        if lines.len() > 500 {
            long_files.push((lines.len(), name.clone()));
        }
        let mut start: Option<(usize, usize)> = None;
        for (number, line) in lines.iter().enumerate() {
            let indent = line.len() - line.trim_start().len();
            let trimmed = line.trim_start();
            let opens = [
                "fn ",
                "pub fn ",
                "pub(crate) fn ",
                "async fn ",
                "pub async fn ",
                "pub(crate) async fn ",
            ]
            .iter()
            .any(|head| trimmed.starts_with(head));
            if opens && start.is_none() {
                start = Some((number, indent));
            } else if let Some((from, at)) = start
                && trimmed.starts_with('}')
                && indent == at
            {
                if number - from > 70 {
                    long_functions.push((number - from, format!("{name}:{}", from + 1)));
                }
                start = None;
            }
        }
    }
    for list in [&mut long_files, &mut long_functions] {
        list.sort_unstable_by(|a, b| b.cmp(a));
        println!("the longest: {:#?}", &list[..list.len().min(10)]);
    }
    assert!(
        long_files.len() <= LONG_FILES_MAX,
        "{} files over 500 lines: {long_files:#?}",
        long_files.len()
    );
    assert!(
        long_functions.len() <= LONG_FUNCTIONS_MAX,
        "{} functions over 70 lines: {long_functions:#?}",
        long_functions.len()
    );
}
