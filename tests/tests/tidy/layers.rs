//! The top-level modules of a crate are layers: they form no cycle.

use std::collections::{BTreeMap, BTreeSet};

use super::sources;

/// The crates that still have cycles. The list may only shrink.
const CYCLIC: &[&str] = &[
    "agent/network",
    "benches",
    "common/base",
    "controlplane/apiserver",
    "controlplane/controllers",
    "controlplane/ingress",
    "controlplane/kinds",
    "controlplane/model",
    "controlplane/scheduler",
    "store/disk",
    "store/machine",
];

type Uses<'a> = BTreeSet<(&'a str, &'a str)>;

/// The modules at the top of a crate that `text` names by a path from `crate`.
fn top_modules_used(text: &str) -> impl Iterator<Item = &str> {
    let paths = text.lines().filter(|line| !line.trim_start().starts_with("//"));
    paths.flat_map(|line| line.split("crate::").skip(1)).flat_map(|path| {
        let list = path.strip_prefix('{');
        let names = list.unwrap_or(path).split(',').take(list.map_or(1, |_| usize::MAX));
        names
            .filter_map(|name| name.trim().split(|c: char| !c.is_alphanumeric() && c != '_').next())
    })
}

/// A use is in no cycle if nobody uses its user, or if what it uses uses nothing.
fn keep_cycles(uses: &mut Uses<'_>) {
    loop {
        let before = uses.clone();
        uses.retain(|(user, used)| {
            before.iter().any(|it| it.1 == *user) && before.iter().any(|it| it.0 == *used)
        });
        if *uses == before {
            return;
        }
    }
}

#[test]
fn modules_form_no_cycle() {
    let (sources, mut crates) = (sources(), BTreeMap::<_, Uses<'_>>::new());
    for (name, text) in sources.iter().filter(|(name, _)| !name.ends_with("/tests.rs")) {
        let Some((directory, path)) = name.split_once("/src/") else { continue };
        let user = path.split(['/', '.']).next().unwrap_or_default();
        let used = top_modules_used(text).filter(|used| *used != user);
        crates.entry(directory).or_default().extend(used.map(|used| (user, used)));
    }
    assert!(crates["agent/node"].contains(&("pod", "runtime")), "the imports could not be read");
    crates.values_mut().for_each(keep_cycles);
    crates.retain(|directory, uses| uses.is_empty() == CYCLIC.contains(directory));
    assert!(crates.is_empty(), "new cycles, or listed crates that have none: {crates:?}");
}

#[test]
fn only_replication_uses_openraft() {
    for (name, text) in sources().iter().filter(|(name, _)| name.starts_with("store/")) {
        let uses = text.lines().any(|line| line.trim_start().starts_with("use openraft"));
        assert!(!uses || name.starts_with("store/server/src/replication/"), "{name} uses openraft");
    }
}
