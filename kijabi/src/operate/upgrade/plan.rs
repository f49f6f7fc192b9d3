//! Chooses the release file for each machine, and checks version skew.

use std::io::{ErrorKind, sink};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use k8s_openapi::api::core::v1::Node;
use kijabi_common::terminal::say;
use kijabi_lifecycle::cluster::skew;
use kijabi_lifecycle::machine::reachability::is_master;
use kijabi_lifecycle::program::State;
use kijabi_lifecycle::program::file::{self, Program};
use kijabi_lifecycle::program::install::DPKG;

/// A verified release file.
pub(super) struct Release {
    pub(super) path: PathBuf,
    /// The SHA-256 of the whole file.
    pub(super) digest: String,
    pub(super) program: Program,
}

impl Release {
    pub(super) fn verify(path: &Path) -> anyhow::Result<Self> {
        let program = file::unpack(path, &mut sink())?;
        let digest = file::digest(path)?;
        let checked = match std::fs::read_to_string(path.with_file_name("SHA256SUMS")) {
            Err(error) if error.kind() == ErrorKind::NotFound => "there is no SHA256SUMS beside it",
            sums => {
                let sums = sums.context("cannot read SHA256SUMS")?;
                ensure!(
                    sums.split_whitespace().any(|it| it == digest),
                    "it does not match SHA256SUMS"
                );
                "it matches SHA256SUMS"
            }
        };
        say(format_args!(
            "[upgrade] {} is for {}; {checked}",
            path.display(),
            program.architecture
        ));
        Ok(Self { path: path.to_owned(), digest, program })
    }
}

/// The file for a machine; `None` if it runs that program already.
pub(super) fn choose<'a>(
    releases: &'a [Release],
    state: &State,
) -> anyhow::Result<Option<&'a Release>> {
    let architecture = &state.program.architecture;
    let mut fit: Vec<_> =
        releases.iter().filter(|it| it.program.architecture == *architecture).collect();
    // Not every machine can unpack a package.
    fit.sort_by_key(|it| file::is_package(&it.path) != state.manager.is_some());
    let best =
        *fit.first().with_context(|| format!("no file is for its architecture, {architecture}"))?;
    ensure!(
        fit.iter().all(|it| it.program == best.program),
        "the files for {architecture} have different programs"
    );
    if best.program == state.program {
        return Ok(None);
    }
    if let Some(manager) = &state.manager {
        ensure!(manager == DPKG, "its program belongs to {manager}: upgrade it with that");
        ensure!(
            file::is_package(&best.path),
            "its program belongs to a Debian package: give the .deb"
        );
    }
    Ok(Some(best))
}

/// Fails if Kubernetes `new` on `node` breaks the version skew policy towards `other`.
pub(super) fn check_skew(
    node: &Node,
    new: &str,
    other: &Node,
    is_upgraded: bool,
) -> anyhow::Result<()> {
    let Some(info) = other.status.as_ref().and_then(|it| it.node_info.as_ref()) else {
        return Ok(());
    };
    match (is_master(node), is_master(other)) {
        (true, is_server) => skew::check(&info.kubelet_version, new, is_server),
        (false, true) if !is_upgraded => skew::check(new, &info.kubelet_version, false),
        (false, _) => Ok(()),
    }
}
