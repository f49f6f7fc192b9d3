//! Mounts `subPath` and `subPathExpr` safely.
//!
//! A container may replace directories with symlinks between a check and the mount
//! (CVE-2017-1002101, CVE-2021-25741). So the kernel resolves the path with `RESOLVE_BENEATH`, and
//! the open file descriptor is mounted, never a name.

use std::ffi::OsStr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Component, Path, PathBuf};

use anyhow::{anyhow, bail};
use rustix::fs::{FileType, Mode, OFlags, ResolveFlags};
use rustix::mount::{MountFlags, MountPropagationFlags, mount_change};

use crate::limits::SUB_PATH_PARTS_MAX;

/// Binds what [`open`] has found to `target`. Blocking.
pub(crate) fn bind(found: &OwnedFd, target: &Path, is_bidirectional: bool) -> anyhow::Result<()> {
    let io = |error: std::io::Error| anyhow!("{}: {error}", target.display());
    let kind = rustix::fs::fstat(found).map(|stat| FileType::from_raw_mode(stat.st_mode))?;
    // A mount of an earlier container run is replaced: the volume's file may be another by now.
    crate::mounts::detach(target);
    if kind == FileType::Directory {
        std::fs::create_dir_all(target).map_err(io)?;
    } else {
        if let Some(parent) = target.parent() {
            std::fs::create_dir_all(parent).map_err(io)?;
        }
        std::fs::OpenOptions::new().create(true).append(true).open(target).map_err(io)?;
    }
    let source = format!("/proc/self/fd/{}", found.as_raw_fd());
    let failed = |error| anyhow!("binding a subPath to {}: {error}", target.display());
    rustix::mount::mount(source.as_str(), target, "", MountFlags::BIND, None).map_err(failed)?;
    if !is_bidirectional {
        // It gets the host's mounts and passes them on, but no unmount goes back to the host.
        mount_change(target, MountPropagationFlags::DOWNSTREAM).map_err(failed)?;
        mount_change(target, MountPropagationFlags::SHARED).map_err(failed)?;
    }
    Ok(())
}

/// Opens a path beneath a volume, making missing directories on the way.
pub(crate) fn open(volume: &Path, sub_path: &str) -> anyhow::Result<OwnedFd> {
    let parts = parts(sub_path)?;
    let refuse = |error: rustix::io::Errno| match error {
        rustix::io::Errno::XDEV | rustix::io::Errno::LOOP => {
            anyhow!(
                "subpath {sub_path:?} not within volume path {:?}",
                volume.display().to_string()
            )
        }
        other => anyhow!("failed to open subpath {sub_path:?}: {other}"),
    };
    let folder = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let root = rustix::fs::open(volume, folder, Mode::empty()).map_err(refuse)?;
    let mode = rustix::fs::fstat(&root).map_err(refuse)?.st_mode & 0o3777;
    let beneath = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
    let anything = OFlags::PATH | OFlags::CLOEXEC;
    let mut path = PathBuf::from(".");
    let mut found =
        rustix::fs::openat2(&root, &path, anything, Mode::empty(), beneath).map_err(refuse)?;
    for part in parts {
        path.push(&part);
        found = match rustix::fs::openat2(&root, &path, anything, Mode::empty(), beneath) {
            Err(rustix::io::Errno::NOENT) => {
                // `found` is the parent, opened beneath the volume: the new directory is there,
                // too. It is as open as the volume itself, or a user other than root could not
                // write to it.
                make_dir(&found, &part, mode).map_err(refuse)?
            }
            other => other.map_err(refuse)?,
        };
    }
    Ok(found)
}

fn make_dir(parent: &OwnedFd, name: &OsStr, mode: u32) -> rustix::io::Result<OwnedFd> {
    rustix::fs::mkdirat(parent, name, Mode::from_raw_mode(0o700))?;
    // A container may have put something else in its place by now; that must not be changed.
    let folder = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let beneath = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    let made = rustix::fs::openat2(parent, name, folder, Mode::empty(), beneath)?;
    let path = format!("/proc/self/fd/{}", made.as_raw_fd());
    rustix::fs::chmod(path, Mode::from_raw_mode(mode))?;
    Ok(made)
}

fn parts(sub_path: &str) -> anyhow::Result<Vec<std::ffi::OsString>> {
    let mut parts = Vec::new();
    for part in Path::new(sub_path).components() {
        match part {
            Component::Normal(name) => parts.push(name.to_owned()),
            Component::CurDir => {}
            Component::RootDir | Component::Prefix(_) => {
                bail!("error SubPath `{sub_path}` must not be an absolute path");
            }
            Component::ParentDir => {
                bail!("unable to provision SubPath `{sub_path}`: must not contain '..'");
            }
        }
    }
    if parts.len() > SUB_PATH_PARTS_MAX {
        bail!("a subPath of {} parts is too deep", parts.len());
    }
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn nothing_outside_the_volume_can_be_opened() {
        let outside = tempfile::tempdir().unwrap();
        let volume = tempfile::tempdir().unwrap();
        let volume = volume.path();
        symlink(outside.path(), volume.join("absolute")).unwrap();
        symlink("../..", volume.join("relative")).unwrap();
        symlink("/proc/self/root", volume.join("magic")).unwrap();
        std::fs::create_dir(volume.join("real")).unwrap();
        symlink("real", volume.join("inside")).unwrap();
        let deep = "a/".repeat(SUB_PATH_PARTS_MAX + 1);
        let hostile =
            ["absolute", "absolute/x", "relative", "relative/etc", "magic", "../x", "/etc", &deep];
        for path in hostile {
            assert!(open(volume, path).is_err(), "{path}");
        }
        for path in ["real", "inside", "real/new/deeper", "./real", ""] {
            assert!(open(volume, path).is_ok(), "{path:?}");
        }
        assert!(volume.join("real/new/deeper").is_dir(), "missing folders are made");
    }

    #[test]
    #[ignore = "needs root"]
    fn a_missing_folder_is_as_open_as_its_volume() {
        use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};

        let volume = tempfile::tempdir().unwrap();
        let volume = volume.path();
        chown(volume, None, Some(9)).unwrap();
        std::fs::set_permissions(volume, std::fs::Permissions::from_mode(0o2777)).unwrap();
        open(volume, "a/b").unwrap();
        for (path, mode) in [("a", 0o2777), ("a/b", 0o2777)] {
            let it = std::fs::metadata(volume.join(path)).unwrap();
            assert_eq!((it.mode() & 0o7777, it.gid()), (mode, 9), "{path}");
        }
    }

    #[test]
    fn a_symlink_race_cannot_escape_the_volume() {
        let outside = tempfile::tempdir().unwrap();
        std::fs::write(outside.path().join("secret"), "x").unwrap();
        let volume = tempfile::tempdir().unwrap();
        let stop = std::sync::atomic::AtomicBool::new(false);
        std::fs::create_dir(volume.path().join("d")).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let (dir, link, name) =
                    (volume.path().join("d"), volume.path().join("l"), volume.path().join("x"));
                symlink(outside.path(), &link).unwrap();
                while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                    let _ = std::fs::rename(&dir, &name);
                    let _ = std::fs::rename(&link, &dir);
                    let _ = std::fs::rename(&dir, &link);
                    let _ = std::fs::rename(&name, &dir);
                }
            });
            for _ in 0..2_000 {
                if let Ok(found) = open(volume.path(), "d") {
                    let seen = std::fs::read_link(format!("/proc/self/fd/{}", found.as_raw_fd()));
                    assert!(!seen.unwrap().starts_with(outside.path()));
                }
            }
            stop.store(true, std::sync::atomic::Ordering::Relaxed);
        });
    }
}
