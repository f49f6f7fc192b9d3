//! Kubernetes' `AtomicWriter`: readers see either all old or all new files.
//!
//! The layout is `name -> ..data/name` and `..data -> ..<time>`, so one rename switches everything.
//! A file that is already open keeps its old content.

use std::io::{self, Write as _};
use std::os::unix::fs::{
    MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chown, symlink,
};
use std::path::Path;

use super::payload::{Payload, PayloadFile};

const DATA: &str = "..data";
const DATA_NEXT: &str = "..data_tmp";

/// Makes `dir` hold exactly `files`, readable for `group`. Does nothing if it does already.
pub(super) fn write(dir: &Path, files: &Payload, group: Option<u32>) -> io::Result<()> {
    let found = std::fs::metadata(dir)?;
    // The kubelet's mode, sticky on a tmpfs. Containers mount the volume read-only.
    let mode = dir_mode(group) | 0o777 | (found.mode() & 0o1000);
    // Only if needed, since every chmod wakes inotify watchers.
    if found.mode() & 0o7777 != mode || group.is_some_and(|it| it != found.gid()) {
        set_mode(dir, mode, None, group)?;
    }
    // This runs as root, so follow the link only to one of our timestamped directories.
    let current = std::fs::read_link(dir.join(DATA)).ok();
    if let Some(current) = current.filter(|to| to.to_str().is_some_and(is_stamp))
        && holds(&dir.join(current), files, group)
    {
        return Ok(());
    }
    let name = unused_stamp(dir);
    let outcome = switch(dir, &name, files, group);
    let shown = std::fs::read_link(dir.join(DATA)).ok();
    // Remove earlier versions and the remains of failed attempts.
    for entry in std::fs::read_dir(dir)?.flatten() {
        let Ok(other) = entry.file_name().into_string() else { continue };
        if is_stamp(&other) && shown.as_deref() != Some(Path::new(&other)) {
            let _ = kijabi_files::remove_tree(&entry.path());
        }
    }
    outcome
}

/// A file that [`write`] has put there.
pub(super) fn read(dir: &Path, path: &str) -> Option<Vec<u8>> {
    let current =
        std::fs::read_link(dir.join(DATA)).ok().filter(|to| to.to_str().is_some_and(is_stamp))?;
    let version = dir.canonicalize().ok()?.join(current);
    let file = version.join(path).canonicalize().ok()?;
    (file.starts_with(version) && file.is_file()).then(|| std::fs::read(file).ok())?
}

/// Whether a name is one that [`write`] gives its directories: two dots and a time.
fn is_stamp(name: &str) -> bool {
    let time = name.strip_prefix("..").unwrap_or_default();
    time.starts_with(|it: char| it.is_ascii_digit())
        && time.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'_' | b'.'))
}

fn unused_stamp(dir: &Path) -> String {
    let time = crate::time::now().strftime("%Y_%m_%d_%H_%M_%S").to_string();
    let mut suffix = kijabi_common::clock::wall_ms() % 1_000 * 1_000_000;
    while dir.join(format!("..{time}.{suffix:09}")).symlink_metadata().is_ok() {
        suffix += 1;
    }
    format!("..{time}.{suffix:09}")
}

/// Writes the files to the new directory `name`, then points `..data` at it.
fn switch(dir: &Path, name: &str, files: &Payload, group: Option<u32>) -> io::Result<()> {
    let next = dir.join(name);
    // Fails rather than write through an existing path.
    make_dir(&next, group)?;
    for (path, file) in files {
        let mut parent = next.clone();
        for part in Path::new(path).parent().into_iter().flatten() {
            parent.push(part);
            if !parent.is_dir() {
                make_dir(&parent, group)?;
            }
        }
        // Nobody else may read it before its own mode is set.
        let target = next.join(path);
        let mut options = std::fs::OpenOptions::new();
        options.write(true).create_new(true).mode(0o600).open(&target)?.write_all(&file.bytes)?;
        set_mode(&target, file_mode(file, group), file.owner, group)?;
    }
    let link = dir.join(DATA_NEXT);
    let _ = std::fs::remove_file(&link);
    symlink(name, &link)?;
    std::fs::rename(&link, dir.join(DATA))?;
    link_names(dir, files)
}

/// A new directory that everybody in the pod can read, whatever the umask.
fn make_dir(path: &Path, group: Option<u32>) -> io::Result<()> {
    std::fs::create_dir(path)?;
    set_mode(path, dir_mode(group), None, group)
}

fn dir_mode(group: Option<u32>) -> u32 {
    if group.is_some() { 0o2755 } else { 0o755 }
}

/// The group must be able to read what is made for it.
fn file_mode(file: &PayloadFile, group: Option<u32>) -> u32 {
    if group.is_some() { file.mode | 0o440 } else { file.mode }
}

fn set_mode(path: &Path, mode: u32, owner: Option<u32>, group: Option<u32>) -> io::Result<()> {
    // In this order, because a change of owner takes the setgid bit away.
    chown(path, owner, group)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))
}

/// Links the first component of each path into `..data`, and removes stale links.
fn link_names(dir: &Path, files: &Payload) -> io::Result<()> {
    let first = |path: &str| path.split('/').next().unwrap_or_default().to_owned();
    let names: std::collections::BTreeSet<String> = files.keys().map(|path| first(path)).collect();
    for name in &names {
        match symlink(Path::new(DATA).join(name), dir.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    for entry in std::fs::read_dir(dir)?.flatten() {
        let Ok(name) = entry.file_name().into_string() else { continue };
        // What is no link is a mount point.
        if !name.starts_with("..") && !names.contains(&name) && entry.path().is_symlink() {
            let _ = std::fs::remove_file(entry.path());
        }
    }
    Ok(())
}

/// Whether a written directory has exactly these files, each with its owner, group and mode.
fn holds(dir: &Path, files: &Payload, group: Option<u32>) -> bool {
    let same = files.iter().all(|(path, file)| {
        let path = dir.join(path);
        let is_owned = std::fs::symlink_metadata(&path).is_ok_and(|it| {
            it.mode() & 0o7777 == file_mode(file, group)
                && file.owner.is_none_or(|owner| owner == it.uid())
                && group.is_none_or(|group| group == it.gid())
        });
        is_owned && std::fs::read(path).is_ok_and(|bytes| bytes == file.bytes)
    });
    same && count_files(dir) == files.len()
}

fn count_files(dir: &Path) -> usize {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .map(|entry| match entry.file_type() {
            Ok(kind) if kind.is_dir() => count_files(&entry.path()),
            _ => 1,
        })
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn payload(files: &[(&str, &str)]) -> Payload {
        let file =
            |text: &str| PayloadFile { bytes: text.as_bytes().to_vec(), mode: 0o640, owner: None };
        files.iter().map(|(path, text)| ((*path).to_owned(), file(text))).collect()
    }

    fn visible(dir: &Path) -> Vec<String> {
        let mut names: Vec<_> = std::fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .filter(|name| !name.starts_with(".."))
            .collect();
        names.sort();
        names
    }

    #[test]
    fn a_change_switches_all_files_and_leaves_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        write(dir, &payload(&[("a", "1"), ("d/b", "2")]), None).unwrap();
        assert_eq!(visible(dir), ["a", "d"]);
        assert_eq!(std::fs::read_to_string(dir.join("d/b")).unwrap(), "2");
        let mode = std::fs::metadata(dir.join("a")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o640);
        let before = std::fs::read_link(dir.join(DATA)).unwrap();

        write(dir, &payload(&[("a", "1"), ("d/b", "2")]), None).unwrap();
        assert_eq!(std::fs::read_link(dir.join(DATA)).unwrap(), before, "nothing changed");

        write(dir, &payload(&[("c", "3")]), None).unwrap();
        assert_eq!(visible(dir), ["c"]);
        assert_eq!(std::fs::read_to_string(dir.join("c")).unwrap(), "3");
        let hidden = std::fs::read_dir(dir).unwrap().count();
        assert_eq!(hidden, 3, "the link, ..data and one folder");
    }

    /// Owner, group and mode, as `stat -c %u:%g:%a` shows them.
    fn stat(path: &Path) -> String {
        let it = std::fs::metadata(path).unwrap();
        format!("{}:{}:{:o}", it.uid(), it.gid(), it.mode() & 0o7777)
    }

    #[test]
    #[ignore = "needs root"]
    fn files_and_directories_get_their_owner_group_and_mode() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let mut files = payload(&[("d/token", "1"), ("d/e/conf", "2")]);
        let token = files.get_mut("d/token").unwrap();
        (token.mode, token.owner) = (0o600, Some(7));
        write(dir, &files, None).unwrap();
        assert_eq!(stat(&dir.join("d/token")), "7:0:600");
        assert_eq!(stat(&dir.join("d/e/conf")), "0:0:640");
        assert_eq!(stat(dir), "0:0:777");
        for path in ["d", "d/e"] {
            assert_eq!(stat(&dir.join(path)), "0:0:755", "{path:?}");
        }
        // As after an update of the agent: the same bytes, but for others to read.
        write(dir, &files, Some(9)).unwrap();
        assert_eq!(stat(&dir.join("d/token")), "7:9:640");
        assert_eq!(stat(&dir.join("d/e/conf")), "0:9:640");
        assert_eq!(stat(dir), "0:9:2777");
        for path in ["d", "d/e"] {
            assert_eq!(stat(&dir.join(path)), "0:9:2755", "{path:?}");
        }
    }

    #[test]
    fn a_write_succeeds_after_an_interrupted_one() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        std::fs::create_dir(dir.join("..1")).unwrap();
        symlink("..1", dir.join(DATA_NEXT)).unwrap();
        write(dir, &payload(&[("a", "1")]), None).unwrap();
        assert_eq!(std::fs::read_to_string(dir.join("a")).unwrap(), "1");
    }

    #[test]
    fn a_link_out_of_the_volume_is_never_followed() {
        let outside = tempfile::tempdir().unwrap();
        std::fs::write(outside.path().join("kept"), "1").unwrap();
        let dir = tempfile::tempdir().unwrap();
        symlink(outside.path(), dir.path().join(DATA)).unwrap();
        write(dir.path(), &payload(&[("a", "1")]), None).unwrap();
        assert_eq!(std::fs::read_to_string(dir.path().join("a")).unwrap(), "1");
        let left: Vec<_> = std::fs::read_dir(outside.path()).unwrap().collect();
        assert_eq!(left.len(), 1, "nothing was removed from or added to the link's target");
    }

    #[test]
    fn a_write_that_fails_leaves_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        for _ in 0..3 {
            // A file cannot also be a directory.
            write(dir.path(), &payload(&[("a", "1"), ("a/b", "2")]), None).unwrap_err();
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
