//! `kijabi envtest`: creates a directory of links that serves as controller-runtime's envtest binaries.

use std::ffi::OsString;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

use crate::cli::kube::PROGRAMS;
use crate::cli::testing::Envtest;

/// Marks a directory whose links are ours to replace. It holds the version to emulate, if any.
const MARKER: &str = ".kijabi-envtest";

/// Writes the links and prints the directory.
pub(crate) fn write(args: &Envtest) -> anyhow::Result<()> {
    let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let cache = variable("XDG_CACHE_HOME")
        .map(PathBuf::from)
        .or_else(|| Some(PathBuf::from(variable("HOME")?).join(".cache")));
    let version = args.emulated_version.map(|it| it.to_string()).unwrap_or_default();
    let name = format!("kijabi/envtest-{version}");
    let directory =
        args.directory.clone().or_else(|| Some(cache?.join(name.trim_end_matches('-'))));
    let directory = std::path::absolute(directory.context("HOME is not set: name a directory")?)?;
    let program = std::env::current_exe().context("cannot find this program")?;
    // envtest runs kubectl only for tests that ask for it.
    let kubectl = std::env::split_paths(&variable("PATH").unwrap_or_default())
        .find_map(|dir| dir.join("kubectl").canonicalize().ok());
    link_all(&directory, &program, kubectl.as_deref(), &version)
        .with_context(|| format!("cannot write {}", directory.display()))?;
    Ok(writeln!(std::io::stdout(), "{}", directory.display())?)
}

/// Prepends the emulated version that the link's directory was created for.
pub(crate) fn with_version(link: &Path, mut arguments: Vec<OsString>) -> Vec<OsString> {
    let path =
        std::env::var_os("PATH").filter(|_| link.components().count() == 1).unwrap_or_default();
    let mut places = std::env::split_paths(&path).map(|directory| directory.join(link));
    let link = places.find(|it| it.exists()).unwrap_or_default();
    let version = std::fs::read_to_string(link.with_file_name(MARKER)).unwrap_or_default();
    if !version.is_empty() {
        arguments.insert(0, format!("--emulated-version={version}").into());
    }
    arguments
}

fn link_all(
    directory: &Path,
    program: &Path,
    kubectl: Option<&Path>,
    version: &str,
) -> anyhow::Result<()> {
    std::fs::create_dir_all(directory)?;
    let names = PROGRAMS.into_iter().map(|(name, _)| name).chain(["etcd"]);
    let mut links: Vec<_> = names.map(|name| (directory.join(name), program)).collect();
    let own_kubectl = directory.join("kubectl");
    for (link, _) in &links {
        // The marker is written before any link, so it is looked for after them.
        let is_free = link.symlink_metadata().is_err()
            || link.is_symlink() && directory.join(MARKER).exists();
        ensure!(is_free, "{} is there already and was not made by this command", link.display());
    }
    if !own_kubectl.exists() {
        links.extend(kubectl.map(|kubectl| (own_kubectl, kubectl)));
    }
    kijabi_files::replace(&directory.join(MARKER), version.as_ref(), 0o666)?;
    for (link, target) in links {
        // Other suites may be using the directory, so replace the link atomically.
        let part = link.with_extension(std::process::id().to_string());
        std::os::unix::fs::symlink(target, &part)?;
        std::fs::rename(&part, &link)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_links_are_replaced_and_real_programs_are_not() {
        let (ours, theirs) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        for program in ["/old/kijabi", "/new/kijabi"] {
            link_all(ours.path(), Path::new(program), None, "").unwrap();
            assert_eq!(ours.path().join("kube-apiserver").read_link().unwrap(), Path::new(program));
        }
        std::fs::write(theirs.path().join("etcd"), "real").unwrap();
        assert!(link_all(theirs.path(), Path::new("/new/kijabi"), None, "").is_err());
        assert_eq!(std::fs::read_dir(theirs.path()).unwrap().count(), 1);
    }
}
