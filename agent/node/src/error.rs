//! Errors of the node as a whole, whose messages users see. Those of one pod stay with its worker
//! ([`crate::pod::Failure`]).

use std::path::PathBuf;

use kijabi_network::Error as HostError;

/// An error of the agent as a whole.
#[derive(Debug, thiserror::Error)]
pub enum Error {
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
    /// A program is missing, a file or a command has failed, or a setting is invalid. The network
    /// fails in the same ways, so it defines them.
    #[error(transparent)]
    Host(#[from] HostError),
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
        move |source| HostError::File { path, source }.into()
    }

    pub(crate) fn config(message: String) -> Self {
        HostError::Config(message).into()
    }

    pub(crate) fn missing(program: &'static str, hint: &'static str) -> Self {
        HostError::Missing { program, hint }.into()
    }
}
