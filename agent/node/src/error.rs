//! Errors of the node as a whole, whose messages users see. Those of one pod stay with its worker
//! ([`crate::pod::Failure`]).

use std::path::PathBuf;

/// An error of the agent as a whole.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A program the agent needs is not installed.
    #[error("{program} is not installed: {hint}")]
    Missing {
        /// The program.
        program: &'static str,
        /// How to get it.
        hint: &'static str,
    },
    /// containerd did not come up.
    #[error("containerd does not answer on {socket}: {reason}; its log is {log}")]
    Containerd {
        /// Its socket.
        socket: PathBuf,
        /// What went wrong.
        reason: String,
        /// Its log file.
        log: PathBuf,
    },
    /// A file or directory could not be used.
    #[error("{path}: {source}")]
    File {
        /// The file.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// A command the agent ran failed.
    #[error("{command}: {reason}")]
    Command {
        /// The command.
        command: String,
        /// Its exit status and output.
        reason: String,
    },
    /// A setting is invalid.
    #[error("{0}")]
    Config(String),
    /// A part of the network could not be set up.
    #[error(transparent)]
    Network(#[from] kijabi_network::Error),
    /// A runtime call failed.
    #[error(transparent)]
    Runtime(#[from] crate::runtime::RuntimeError),
    /// An API request failed.
    #[error("kubernetes API: {0}")]
    Api(#[from] kube::Error),
    /// The node server could not start.
    #[error("node server: {0}")]
    Server(String),
}

impl Error {
    /// Adds the path to an I/O error.
    pub(crate) fn file(path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { path, source }
    }

    pub(crate) fn config(message: String) -> Self {
        Self::Config(message)
    }

    pub(crate) fn missing(program: &'static str, hint: &'static str) -> Self {
        Self::Missing { program, hint }
    }
}
