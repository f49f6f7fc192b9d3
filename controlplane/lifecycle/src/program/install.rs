//! Locates the installed binary and its package manager, and replaces it with a staged one.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use rustix::fs::{AtFlags, CWD};

use super::file;
use crate::machine::layout::remove_tree;

pub const DPKG: &str = "dpkg";
/// Package managers, and how each is asked whether it owns a file.
const MANAGERS: [(&str, &[&str]); 4] =
    [(DPKG, &["--search"]), ("rpm", &["-qf"]), ("pacman", &["-Qo"]), ("apk", &["info", "-W"])];
const STAGING: &str = ".kijabi-upgrade-";
const KEPT: &str = ".kijabi-previous-";

/// The installed program, and directories beside it: the data directory may be mounted `noexec`.
#[derive(Clone, Debug)]
pub(super) struct Installation {
    pub(super) program: PathBuf,
    pub(super) staging: PathBuf,
    /// The directory of the previous binary.
    pub(super) kept: PathBuf,
}

impl Installation {
    /// This process's installation, even if its file has been replaced.
    pub(super) fn find(data: &Path) -> anyhow::Result<Self> {
        Self::at(std::env::current_exe().context("this program's own path")?, data)
    }

    pub(super) fn at(own: PathBuf, data: &Path) -> anyhow::Result<Self> {
        let program = own
            .to_str()
            .and_then(|it| it.strip_suffix(" (deleted)"))
            .map_or(own.clone(), PathBuf::from);
        let (id, _) = file::copy(&mut data.as_os_str().as_encoded_bytes(), &mut std::io::sink())?;
        let beside = |name: &str| program.with_file_name(format!("{name}{}", &id[..8]));
        Ok(Self { staging: beside(STAGING), kept: beside(KEPT), program })
    }

    pub(super) fn staged(&self) -> PathBuf {
        self.staging.join("kijabi")
    }

    pub(super) fn package(&self) -> PathBuf {
        self.staging.join("kijabi.deb")
    }

    /// Whether this process is a staged program.
    pub(super) fn is_on_trial(&self) -> bool {
        self.program.parent().and_then(Path::file_name) == self.staging.file_name()
    }

    pub(super) fn manager(&self) -> Option<&'static str> {
        let owns = |(name, query): &(&str, &[&str])| {
            let asked = Command::new(name).args(*query).arg(&self.program).output();
            asked.is_ok_and(|output| output.status.success())
        };
        MANAGERS.into_iter().find(owns).map(|(name, _)| name)
    }

    pub(super) fn discard(&self) -> anyhow::Result<()> {
        remove_tree(&self.staging)
    }

    /// Installs the staged package. apt honours dependencies, its lock and `apt-mark hold`.
    pub(super) fn apt_install(&self, flags: &[&str]) -> anyhow::Result<()> {
        let mut apt = Command::new("apt-get");
        apt.args(["install", "--yes", "--reinstall", "--no-remove", "--no-install-recommends"]);
        apt.args(["-o", "DPkg::Lock::Timeout=60"]).args(flags).arg(self.package());
        let output =
            apt.env("DEBIAN_FRONTEND", "noninteractive").output().context("cannot run apt-get")?;
        ensure!(
            output.status.success(),
            "apt-get: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(())
    }

    pub(super) fn commit(&self) -> anyhow::Result<()> {
        if self.package().exists() {
            return self.apt_install(&[]);
        }
        self.replace_by(&self.staged())
    }

    pub(super) fn replace_by(&self, other: &Path) -> anyhow::Result<()> {
        let moved = std::fs::rename(other, &self.program);
        let moved = moved.and_then(|()| File::open(self.program.with_file_name("."))?.sync_all());
        moved.with_context(|| format!("cannot replace {}", self.program.display()))
    }
}

/// Whether `program` is staged for any data directory.
pub(super) fn is_staged(program: &Path) -> bool {
    let directory = program.parent().and_then(Path::file_name).unwrap_or_default();
    directory.to_string_lossy().starts_with(STAGING)
}

/// A hard link takes no room, and installers replace a file rather than write into it.
pub(super) fn link_or_copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    if rustix::fs::linkat(CWD, from, CWD, to, AtFlags::SYMLINK_FOLLOW).is_ok() {
        return Ok(());
    }
    let copied = std::fs::copy(from, to).and_then(|_| File::open(to)?.sync_all());
    copied.with_context(|| format!("cannot write {}", to.display()))
}
