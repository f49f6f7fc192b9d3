//! Finds the manifests in a directory, and tells when one has changed or is being written. All calls block.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};

/// The maximum number of directory entries scanned.
const ENTRIES_MAX: usize = 10_000;
/// The length of an Addon's name, which is part of a field manager's.
const NAME_MAX: usize = 100;

/// Inode, size and time of the last change; `None` for what is no regular file.
pub(crate) type Stamp = Option<(u64, u64, i64, i64)>;

pub(crate) fn stamp(path: &Path) -> Stamp {
    let found = path.metadata().ok().filter(|it| it.is_file())?;
    Some((found.ino(), found.size(), found.ctime(), found.ctime_nsec()))
}

/// The manifests below `root`, following symlinks.
pub(crate) fn find(root: &Path) -> Result<BTreeMap<PathBuf, Stamp>> {
    let (mut found, mut seen, mut count) = (BTreeMap::new(), BTreeSet::new(), 0);
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        if !directory.metadata().is_ok_and(|it| seen.insert((it.dev(), it.ino()))) {
            continue;
        }
        for entry in std::fs::read_dir(&directory).into_iter().flatten().flatten() {
            count += 1;
            if count > ENTRIES_MAX {
                bail!("{} has more than {ENTRIES_MAX} entries", root.display());
            }
            let (path, mut name) = (entry.path(), entry.file_name());
            let ending = path.extension().unwrap_or_default().to_ascii_lowercase();
            if name.as_encoded_bytes().starts_with(b".") {
                continue;
            }
            name.push(".skip");
            if path.is_dir() {
                directories.push(path);
            } else if ["yaml", "yml", "json"].iter().any(|it| ending == *it)
                && !directory.join(name).exists()
            {
                found.insert(path.clone(), stamp(&path));
            }
        }
    }
    Ok(found)
}

/// The name of a file's Addon.
pub(crate) fn name(path: &Path) -> String {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy().to_lowercase();
    let letters = stem.chars().map(|it| if it.is_ascii_alphanumeric() { it } else { '-' });
    let name: String = letters.take(NAME_MAX).collect();
    Some(name.trim_matches('-')).filter(|it| !it.is_empty()).unwrap_or("unnamed").to_owned()
}

/// The name of its Addon in k3s.
pub(crate) fn name_in_k3s(path: &Path) -> &str {
    path.file_name().and_then(|it| it.to_str()?.split('.').next()).unwrap_or_default()
}

/// Whether k3s applied the object with this metadata for that Addon.
pub(crate) fn was_owner_in_k3s(path: &Path, metadata: &serde_json::Value) -> bool {
    let owner =
        |part: &str| &metadata["annotations"][format!("objectset.rio.cattle.io/owner-{part}")];
    owner("gvk") == "k3s.cattle.io/v1, Kind=Addon" && owner("name") == name_in_k3s(path)
}

/// Whether `wanted` is the name of the file, of its Addon, or of a directory between it and `root`.
pub(crate) fn is_named(root: &Path, path: &Path, wanted: &str) -> bool {
    let directories = path.strip_prefix(root).ok().and_then(Path::parent);
    name(path) == wanted
        || is_named_in_k3s(root, path, wanted)
        || directories.is_some_and(|it| it.iter().any(|part| part == wanted))
}

/// k3s knows only the file's name, and the paths of its directories from `root`.
pub(crate) fn is_named_in_k3s(root: &Path, path: &Path, wanted: &str) -> bool {
    let mut directories = path.strip_prefix(root).into_iter().flat_map(|it| it.ancestors().skip(1));
    path.file_stem().is_some_and(|it| it == wanted)
        || (!wanted.is_empty() && directories.any(|it| it.as_os_str() == wanted))
}

/// Those of the files that some process has open for writing. procfs would garble a name that is
/// not UTF-8.
pub(crate) fn being_written(files: &[PathBuf]) -> BTreeSet<PathBuf> {
    let entries = |directory: PathBuf| std::fs::read_dir(directory).into_iter().flatten().flatten();
    let real: BTreeMap<_, _> =
        files.iter().filter_map(|it| Some((it.canonicalize().ok()?, it))).collect();
    let descriptors =
        entries("/proc".into()).flat_map(|process| entries(process.path().join("fd")));
    let written = descriptors.filter_map(|link| {
        let file = *real.get(&link.path().read_link().ok()?)?;
        // The link's own mode is that of the descriptor.
        (link.metadata().ok()?.mode() & 0o200 != 0).then(|| file.clone())
    });
    written.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_also_named_by_its_path() {
        let names = |wanted| is_named("/m".as_ref(), "/m/apps/old/a.b.yaml".as_ref(), wanted);
        assert!(["apps", "apps/old", "old", "a.b", "a-b"].into_iter().all(names));
        assert!(!["", "m", "a", "apps/ol"].into_iter().any(names));
    }
}
