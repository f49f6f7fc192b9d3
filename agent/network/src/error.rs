//! Errors of the node's network. Their texts are shown to the user.

use std::path::PathBuf;

/// Why a part of the network could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A required program is not installed.
    #[error("{program} is not installed: {hint}")]
    Missing {
        /// The program.
        program: &'static str,
        /// How to get it.
        hint: &'static str,
    },
    /// A file or directory could not be used.
    #[error("{path}: {source}")]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// A command failed.
    #[error("{command}: {reason}")]
    Command {
        /// The command.
        command: String,
        /// Its error output.
        reason: String,
    },
    /// A setting is invalid.
    #[error("{0}")]
    Config(String),
}

impl Error {
    /// Adds the path to an I/O error.
    pub(crate) fn file(path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { path, source }
    }
}
