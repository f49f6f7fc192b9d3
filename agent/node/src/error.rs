//! What can go wrong in the agent, by what its caller can do about it.
//!
//! Errors that concern one pod stay with that pod's worker ([`crate::pod::Failure`]); only what
//! concerns the node as a whole is here. The texts are shown to the user as they are.

use std::path::PathBuf;

pub use kijabi_network::Error as HostError;

/// An error of the agent as a whole.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A program, file or setting of the machine is missing or wrong.
    #[error(transparent)]
    Host(#[from] HostError),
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
    /// The runtime refused.
    #[error(transparent)]
    Runtime(#[from] crate::runtime::RuntimeError),
    /// The Kubernetes API refused.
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
