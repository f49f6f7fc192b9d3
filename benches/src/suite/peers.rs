//! Finds the peers' programs and notes their versions.

use std::path::{Path, PathBuf};

use super::Run;
use crate::servers::version_of;

/// The program of this name in `PATH`.
pub(super) fn installed(name: impl AsRef<Path>) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .map(|it| it.join(&name))
        .find(|it| it.is_absolute() && it.is_file())
}

impl Run<'_> {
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
    pub(super) async fn peer(&mut self, name: &str) -> Option<PathBuf> {
        let found = self.given(name).or_else(|| installed(name));
        if let Some(program) = &found {
            let flag = if name == "nginx" { "-v" } else { "--version" };
            self.results.versions.insert(name.to_owned(), version_of(program, flag).await);
        } else {
            self.problem(format!("{name} is neither in --peers nor in PATH, so there is no ratio"));
        }
        found
    }
}
