//! Finds the peers' programs and notes their versions.

use std::path::PathBuf;

use super::Run;
use crate::compare::servers::version_of;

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

    /// The same, or else in `PATH`. One that is missing becomes a problem of the report.
    pub(super) async fn peer(&mut self, name: &str) -> Option<PathBuf> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let mut installed = std::env::split_paths(&path).map(|it| it.join(name));
        let found =
            self.given(name).or_else(|| installed.find(|it| it.is_absolute() && it.is_file()));
        if let Some(program) = &found {
            let flag = if name == "nginx" { "-v" } else { "--version" };
            self.results.versions.insert(name.to_owned(), version_of(program, flag).await);
        } else {
            self.problem(format!("{name} is neither in --peers nor in PATH, so there is no ratio"));
        }
        found
    }
}
