//! Finds the peers' programs and notes their versions.

use std::path::{Path, PathBuf};

use super::results::{PREVIOUS, Side};
use super::{Run, Section};
use crate::servers::{Program, version_of};

/// The program of this name in `PATH`.
pub(super) fn installed(name: impl AsRef<Path>) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .map(|it| it.join(&name))
        .find(|it| it.is_absolute() && it.is_file())
}

/// The version of the etcd that a command cannot do without.
pub(super) async fn required_etcd(program: &Path) -> anyhow::Result<String> {
    let version = version_of(program, "--version").await;
    anyhow::ensure!(
        !version.is_empty(),
        "cannot start {}, so there is nothing to compare with: install etcd, or give its path with --etcd",
        program.display()
    );
    Ok(version)
}

impl Run<'_> {
    /// Warns of all that the sections will lack, before the first of them takes minutes.
    pub(super) async fn name_missing_peers(&mut self) {
        for &section in &self.options.sections {
            let names: &[&str] = match (section, self.kubernetes) {
                (
                    Section::Store
                    | Section::Loads
                    | Section::Disk
                    | Section::Sweeps
                    | Section::Archive
                    | Section::Undo,
                    _,
                ) => &["etcd"],
                (Section::Standby, _) => &["etcd", "etcdctl"],
                (_, Some(kubernetes)) => kubernetes.peers(self.options, section),
                (_, None) => &[],
            };
            for name in names {
                self.peer(name).await;
            }
            if section == Section::Loads {
                self.name_missing_tools().await;
            }
        }
    }

    /// The kijabi program of a side.
    pub fn kijabi(&self, side: Side) -> &Path {
        self.previous.as_ref().filter(|_| side == Side::Peer).unwrap_or(&self.program)
    }

    /// The store of a side.
    pub(super) fn store_of(&self, side: Side, etcd: Option<&Program>) -> Program {
        let etcd = etcd.filter(|_| side == Side::Peer).cloned();
        etcd.unwrap_or_else(|| Program::kijabi(self.kijabi(side).to_owned()))
    }

    pub(super) fn peer_of_store(&self) -> &'static str {
        if self.previous.is_some() { PREVIOUS } else { "etcd" }
    }

    /// The program of this name in `--peers`.
    pub(super) fn given(&self, name: &str) -> Option<PathBuf> {
        self.options
            .peers
            .as_ref()?
            .canonicalize()
            .ok()
            .map(|it| it.join(name))
            .filter(|it| it.is_file())
    }

    /// Looks in `--peers`, then in `PATH`. A missing program is listed as a problem in the report.
    /// With `--previous`, there is no other peer.
    pub async fn peer(&mut self, name: &str) -> Option<PathBuf> {
        if self.previous.is_some() {
            return None;
        }
        let found = self.given(name).or_else(|| installed(name));
        if let Some(program) = &found {
            let flag = match name {
                "nginx" => "-v",
                "etcdctl" => "version",
                _ => "--version",
            };
            self.results.versions.insert(name.to_owned(), version_of(program, flag).await);
        } else {
            self.problem(format!("{name} is neither in --peers nor in PATH, so there is no ratio"));
        }
        found
    }
}
