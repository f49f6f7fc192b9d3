//! Mount points for volumes below a ConfigMap, Secret, projected or downward API volume.
//!
//! Those are mounted read-only, so the runtime cannot make the mount points itself. They stand beside
//! `..data`, not in it: an update replaces that directory, and a mount in it would be lost.
// Differs from Kubernetes: a single file can be mounted there, too.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};

use anyhow::anyhow;

use crate::runtime::Mount;

/// Makes the mount points of those `mounts` of a container that lie directly in one of `volumes`,
/// which are paths on the host that only the agent writes to. Blocking.
pub(crate) fn make_mount_points(mounts: &[Mount], volumes: &[PathBuf]) -> anyhow::Result<()> {
    let by_path: std::collections::BTreeMap<_, _> =
        mounts.iter().map(|mount| (cleaned(&mount.container), Path::new(&mount.host))).collect();
    for (path, source) in &by_path {
        let outer = path.ancestors().skip(1).find_map(|it| Some((it, *by_path.get(it)?)));
        if let Some((parent, volume)) = outer
            && volumes.iter().any(|it| it == volume)
            && let Ok(relative) = path.strip_prefix(parent)
        {
            let is_directory = !source.metadata().is_ok_and(|it| !it.is_dir());
            make(volume, relative, is_directory).map_err(|error| {
                anyhow!("unable to create nested volume mountpoints: {}: {error}", path.display())
            })?;
        }
    }
    Ok(())
}

/// A mount path as the runtime reads it: absolute, without `.` and `..`.
fn cleaned(path: &str) -> PathBuf {
    let mut clean = PathBuf::from("/");
    for part in Path::new(path).components() {
        match part {
            Component::Normal(name) => clean.push(name),
            Component::ParentDir => drop(clean.pop()),
            _ => {}
        }
    }
    clean
}

fn make(volume: &Path, relative: &Path, is_directory: bool) -> io::Result<()> {
    if relative.as_os_str().as_encoded_bytes().starts_with(b"..") {
        return Err(io::Error::other("names that start with '..' are reserved"));
    }
    let target = volume.join(relative);
    if !is_directory && target.exists() {
        return Ok(());
    }
    let mut path = volume.to_owned();
    for part in relative {
        path.push(part);
        // As in the kubelet, a mount point hides the key of the same name.
        if path.is_symlink() {
            std::fs::remove_file(&path)?;
        }
        if path == target && !is_directory {
            std::fs::File::create_new(&path)?;
        } else if !path.is_dir() {
            std::fs::create_dir(&path)?;
            std::fs::set_permissions(&path, Permissions::from_mode(0o755))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;
    use crate::volume::atomic;
    use crate::volume::payload::PayloadFile;

    fn mount(container: &str, host: &Path) -> Mount {
        let host = host.display().to_string();
        Mount { container: container.to_owned(), host, ..Mount::default() }
    }

    #[test]
    fn mount_points_survive_updates_of_their_volume() {
        let [volume, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (volume, other) = (volume.path(), other.path());
        let write = |key: &str| {
            let file = PayloadFile { bytes: Vec::new(), mode: 0o644, owner: None };
            atomic::write(volume, &[(key.to_owned(), file)].into(), None).unwrap();
        };
        write("tls");
        let mounts = [
            mount("/etc/app/", volume),
            mount("etc/app/x/../tls", other),
            mount("/etc/app/tls/inner", other),
            mount("/etc/app/a/b", other),
            mount("/etc/app/file", Path::new("/dev/null")),
            mount("/etc/application", other),
        ];
        make_mount_points(&mounts, &[volume.to_owned()]).unwrap();
        let points =
            || ["tls", "a/b", "file"].map(|it| volume.join(it).symlink_metadata().unwrap());
        let before = points();
        assert_eq!(before.each_ref().map(std::fs::Metadata::is_dir), [true, true, false]);
        assert!(!volume.join("tls/inner").exists());
        assert_eq!(std::fs::read_dir(other).unwrap().count(), 0);
        write("new");
        make_mount_points(&mounts, &[volume.to_owned()]).unwrap();
        assert_eq!(points().map(|it| it.ino()), before.map(|it| it.ino()));

        let reserved = [mount("/v", volume), mount("/v/..data/x", other)];
        assert!(make_mount_points(&reserved, &[volume.to_owned()]).is_err());
        assert!(volume.join("new").exists());
    }
}
