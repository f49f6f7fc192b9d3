//! Keeps what other programs, such as NVIDIA's GPU Operator, add to containerd's `config.toml`.
//!
//! The agent keeps a copy of what it wrote. What differs from that at containerd's next start moves to
//! a file of its own, and is merged into each later configuration.

use std::path::{Path, PathBuf};

use toml::{Table, Value};

use super::Paths;
use super::extra::{merge, read_any};
use crate::Error;
use crate::image::write_private;

/// The header of files from releases that kept no copy.
const FORMER_HEAD: &str = "# Written by kijabi at each start.";

fn file(paths: &Paths) -> PathBuf {
    paths.data.join("containerd-additions.toml")
}

fn copy(paths: &Paths) -> PathBuf {
    paths.containerd.join("config.written")
}

/// The configuration as an agent last wrote it.
pub(super) fn written(paths: &Paths) -> Option<Table> {
    let (file, copy) = (paths.config_file(), copy(paths));
    let is_former = std::fs::read_to_string(&file).is_ok_and(|it| it.starts_with(FORMER_HEAD));
    read_any(&copy).ok().filter(|_| !is_former).or_else(|| read_any(&file).ok())
}

/// Writes `config.toml`. The copy is missing in between, so that a crash cannot look like an edit.
pub(super) fn write_config(paths: &Paths, text: &str) -> Result<(), Error> {
    let (file, copy) = (paths.config_file(), copy(paths));
    if std::fs::read_to_string(&copy).is_ok_and(|old| old != text) {
        std::fs::remove_file(&copy).map_err(Error::file(&copy))?;
    }
    write_private(&file, text.as_bytes()).map_err(Error::file(&file))?;
    write_private(&copy, text.as_bytes()).map_err(Error::file(&copy))
}

/// The additions with the edits since `written`, which are saved, and without them.
pub(super) fn collect(paths: &Paths, written: Option<&Table>) -> Result<(Table, Table), Error> {
    let (file, config) = (file(paths), paths.config_file());
    let before = if file.exists() { read_any(&file)? } else { Table::new() };
    let mut all = before.clone();
    match (written.filter(|_| config.exists()), read_any(&config)) {
        (Some(written), Ok(edited)) if !edited.is_empty() => follow(&mut all, written, edited),
        (Some(_), Err(error)) => {
            let aside = config.with_extension("rejected");
            tracing::error!(%error, "the edited file is moved to {}", aside.display());
            std::fs::rename(&config, &aside).map_err(Error::file(&aside))?;
        }
        _ => {}
    }
    if all != before {
        tracing::info!("keeping the additions to containerd's configuration in {}", file.display());
        save(paths, &all)?;
    }
    Ok((all, before))
}

pub(super) fn save(paths: &Paths, additions: &Table) -> Result<(), Error> {
    let file = file(paths);
    write_private(&file, additions.to_string().as_bytes()).map_err(Error::file(&file))
}

/// The additions with the content of their imports.
pub(super) fn resolved(paths: &Paths, mut all: Table) -> Table {
    // containerd 1 would replace a plug-in's whole section by that of an imported file.
    let imports = all.remove("imports");
    let patterns = imports.iter().filter_map(Value::as_array).flatten().filter_map(Value::as_str);
    for import in patterns.flat_map(|it| matching(&paths.containerd.join(it))) {
        match read_any(&import) {
            Ok(_) if import == paths.config_file() => {}
            Ok(more) => merge(&mut all, more),
            Err(error) => tracing::error!(%error, "containerd runs without an imported file"),
        }
    }
    all.remove("imports");
    all
}

/// Makes in `additions` the changes that lead from `written` to `edited`.
fn follow(additions: &mut Table, written: &Table, edited: Table) {
    additions.retain(|key, _| edited.contains_key(key) || !written.contains_key(key));
    for (key, value) in edited {
        match (written.get(&key), value) {
            (Some(old), value) if *old == value => {}
            (Some(Value::Table(old)), Value::Table(new)) => {
                if let Value::Table(below) = additions.entry(key).or_insert(Table::new().into()) {
                    follow(below, old, new);
                }
            }
            // An installer does not see the imports of earlier ones.
            (None, Value::Array(mut new)) if key == "imports" => {
                let old =
                    additions.get(&key).and_then(Value::as_array).cloned().unwrap_or_default();
                new.retain(|it| !old.contains(it));
                additions.insert(key, Value::Array([old, new].concat()));
            }
            (_, value) => drop(additions.insert(key, value)),
        }
    }
}

/// The files that an import names. Its last part may have one `*`.
fn matching(pattern: &Path) -> Vec<PathBuf> {
    let name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let last = name(pattern);
    let (Some((head, tail)), Some(directory)) = (last.split_once('*'), pattern.parent()) else {
        return vec![pattern.to_owned()];
    };
    // Reading the pattern itself reports the error.
    let mut files =
        crate::records::children(directory).unwrap_or_else(|_| vec![pattern.to_owned()]);
    files.retain(|it| name(it).strip_prefix(head).is_some_and(|rest| rest.ends_with(tail)));
    files.sort();
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_config_addition_persists_until_it_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        let paths = Paths::new(folder.path());
        std::fs::create_dir_all(paths.containerd.join("d")).unwrap();
        std::fs::write(paths.containerd.join("d/a.toml"), "t.c = 3").unwrap();
        let former = format!("{FORMER_HEAD}\nt.z = 9");
        for (own, edited, kept) in [
            ("t.a = 1", "t = { a = 1, b = 2 }", "t.b = 2"),
            ("t = { a = 5, b = 2 }", "t = { a = 5, b = 2 }", "t.b = 2"),
            ("t = { a = 5, b = 2 }", "t = = broken", "t.b = 2"),
            ("t = { a = 5, b = 2 }", former.as_str(), "t.b = 2"),
            ("t = { a = 5, b = 2 }", "imports = ['d/*.toml']\nt.a = 5", "t.c = 3"),
            ("t = { a = 5, c = 3 }", "t = { a = 5, c = 3 }", "t.c = 3"),
        ] {
            write_config(&paths, own).unwrap();
            std::fs::write(paths.config_file(), edited).unwrap();
            let found = resolved(&paths, collect(&paths, written(&paths).as_ref()).unwrap().0);
            assert_eq!(found, kept.parse::<Table>().unwrap(), "{edited}");
        }
    }
}
