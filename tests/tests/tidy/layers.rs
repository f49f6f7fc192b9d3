//! The top-level modules of a crate are layers: they form no cycle. Test code is exempt.

use std::collections::{BTreeMap, BTreeSet};

use super::sources;

/// The API server's layers. Each uses only those after it.
const API_SERVER_LAYERS: [&str; 9] = [
    "lib",
    "serve",
    "endpoints",
    "controllers",
    "config",
    "history",
    "security",
    "backend",
    "base",
];

/// The order within a layer. Each group uses only itself and those after it.
const API_SERVER_GROUPS: [(&str, &[&str]); 3] = [
    ("serve", &["mod apiserver server spans tls certificates start_error", "filters flowcontrol"]),
    ("backend", &["mod registry metrics", "outbound objects", "cache", "storage"]),
    (
        "base",
        &[
            "mod loopback exchange request retry failures streamed body offload turn user",
            "status configuration limits system_fields version",
        ],
    ),
];

/// A module and one that it uses.
type Edge = (String, String);

fn is_separator(c: char) -> bool {
    !c.is_alphanumeric() && c != '_'
}

fn first_name(path: &str) -> &str {
    path.trim_start().split(is_separator).next().unwrap_or_default()
}

/// A file without its comments and its test module.
fn product_code(text: &str) -> String {
    let lines = text.lines().take_while(|line| !line.ends_with("mod tests {"));
    lines.filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n")
}

/// The first segment of a path, or of each path in a `{…}` group.
fn first_names(path: &str) -> Vec<&str> {
    if !path.starts_with('{') {
        return vec![first_name(path)];
    }
    let (mut names, mut depth) = (Vec::new(), 0);
    for (at, mark) in path.match_indices(['{', '}', ',']) {
        depth += i32::from(mark == "{") - i32::from(mark == "}");
        match depth {
            0 => break,
            1 if mark != "}" => names.push(first_name(&path[at + 1..])),
            _ => {}
        }
    }
    names
}

/// The module behind each name in the crate's root: the modules, and what the root imports.
fn root_names<'a>(files: &'a [(&str, String)]) -> BTreeMap<&'a str, &'a str> {
    let modules: BTreeSet<_> = files.iter().map(|(path, _)| first_name(path)).collect();
    let mut names = BTreeMap::new();
    for (_, code) in files.iter().filter(|(path, _)| matches!(*path, "lib.rs" | "main.rs")) {
        for (_, path) in code.split(';').filter_map(|item| item.split_once("use ")) {
            let path = path.trim_start_matches("self::").trim_start_matches("crate::");
            if let Some(module) = modules.get(first_name(path)) {
                let imported = path.split(is_separator).filter(|name| !name.is_empty());
                names.extend(imported.map(|name| (name, *module)));
            }
        }
    }
    names.extend(modules.iter().map(|module| (*module, *module)));
    names
}

/// The dependencies among a crate's top-level modules. Paths are relative to its `src/`.
fn edges(files: &[(&str, String)]) -> BTreeSet<Edge> {
    let (names, mut edges) = (root_names(files), BTreeSet::new());
    for (path, code) in files {
        let to_root = "super::".repeat(path.trim_end_matches("/mod.rs").split('/').count());
        let paths = code.split("crate::").skip(1).chain(code.split(&to_root).skip(1));
        let user = first_name(path);
        let used = paths.flat_map(first_names).filter_map(|name| names.get(name).copied());
        edges.extend(used.filter(|used| *used != user).map(|used| (user.into(), used.into())));
    }
    edges
}

fn is_in_cycle((user, used): &Edge, edges: &BTreeSet<Edge>) -> bool {
    let (mut reached, mut pending) = (BTreeSet::new(), vec![used]);
    while let Some(module) = pending.pop() {
        if reached.insert(module) {
            pending.extend(edges.iter().filter(|edge| edge.0 == *module).map(|edge| &edge.1));
        }
    }
    reached.contains(user)
}

/// The product code of each crate, by its directory.
fn crates(sources: &[(String, String)]) -> BTreeMap<&str, Vec<(&str, String)>> {
    let mut crates = BTreeMap::<_, Vec<_>>::new();
    for (name, text) in sources {
        let Some((directory, path)) = name.split_once("/src/") else { continue };
        if !path.ends_with("tests.rs") && !path.contains("tests/") {
            crates.entry(directory).or_default().push((path, product_code(text)));
        }
    }
    crates
}

fn cyclic_edges(sources: &[(String, String)]) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for (directory, files) in crates(sources) {
        let edges = edges(&files);
        let cyclic = edges.iter().filter(|edge| is_in_cycle(edge, &edges));
        lines.extend(cyclic.map(|(user, used)| format!("{directory}: {user} -> {used}")));
    }
    lines
}

#[test]
fn modules_form_no_cycle() {
    let found: Vec<_> = cyclic_edges(&sources()).into_iter().collect();
    assert!(found.is_empty(), "these dependencies are part of a cycle:\n{}", found.join("\n"));
}

#[test]
fn the_api_server_keeps_the_order_of_its_layers() {
    let layer = |module: &str| {
        let found = API_SERVER_LAYERS.iter().position(|it| *it == module);
        found.unwrap_or_else(|| panic!("add {module} to API_SERVER_LAYERS"))
    };
    let mut upward = edges(&crates(&sources())["controlplane/apiserver"]);
    upward.retain(|(user, _)| !matches!(user.as_str(), "e2e" | "testing"));
    upward.retain(|(user, used)| layer(used) < layer(user));
    assert!(upward.is_empty(), "these modules use one of a higher layer: {upward:?}");
}

#[test]
fn the_modules_within_a_layer_of_the_api_server_keep_their_order() {
    let sources = sources();
    for layer in API_SERVER_LAYERS.iter().filter(|layer| **layer != "history") {
        let as_crate = sources.iter().filter_map(|(name, text)| {
            let path = name.strip_prefix(&format!("controlplane/apiserver/src/{layer}/"))?;
            Some((
                format!("{layer}/src/{path}"),
                text.replace(&format!("crate::{layer}::"), "crate::"),
            ))
        });
        let as_crate: Vec<_> = as_crate.collect();
        assert_eq!(cyclic_edges(&as_crate), BTreeSet::new());
        let Some((_, groups)) = API_SERVER_GROUPS.iter().find(|it| it.0 == *layer) else {
            continue;
        };
        let group = |module: &str| {
            let found = groups.iter().position(|all| all.split(' ').any(|it| it == module));
            found.unwrap_or_else(|| panic!("add {layer}::{module} to API_SERVER_GROUPS"))
        };
        let mut upward = edges(&crates(&as_crate)[*layer]);
        assert!(!upward.is_empty(), "no dependency was found in {layer}");
        upward.retain(|(user, used)| group(used) < group(user));
        assert!(upward.is_empty(), "these modules of {layer} use a higher one: {upward:?}");
    }
}

#[test]
fn cycles_are_found_through_every_form_of_path() {
    for (file, text, is_cycle) in [
        ("b.rs", "use crate::a::A;", true),
        ("b.rs", "use super::a::A;", true),
        ("b/mod.rs", "fn f() { super::a::f() }", true),
        ("b/inner.rs", "use super::super::a;", true),
        ("b.rs", "use crate::{\n    c::{C, D},\n    a,\n};", true),
        ("b.rs", "use crate::Exported;", true),
        ("b/inner.rs", "use super::a;", false),
        ("b.rs", "use crate::{c::{C, a}};", false),
        ("b.rs", "/// See [`crate::a`].", false),
        ("b.rs", "mod tests {\n    use crate::a;\n}", false),
    ] {
        let files = [("lib.rs", "pub use a::Exported;"), ("a.rs", "use crate::b;"), (file, text)];
        let found = cyclic_edges(&files.map(|(path, text)| (format!("x/src/{path}"), text.into())));
        let expected = if is_cycle { vec!["x: a -> b", "x: b -> a"] } else { vec![] };
        assert_eq!(Vec::from_iter(found), expected, "{file}: {text}");
    }
}

#[test]
fn only_replication_uses_openraft() {
    for (name, text) in sources().iter().filter(|(name, _)| name.starts_with("store/")) {
        let uses = text.lines().any(|line| line.trim_start().starts_with("use openraft"));
        assert!(!uses || name.starts_with("store/server/src/replication/"), "{name} uses openraft");
    }
}
