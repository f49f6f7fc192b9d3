//! Streaming requests: exec, attach and port-forward. The runtime serves each at a URL of its own.

/// A streaming request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// A command that is run in a container.
    Exec {
        /// The container's id.
        container: String,
        /// The command and its arguments.
        command: Vec<String>,
        /// Its streams.
        streams: Streams,
    },
    /// Attaches to a container's main process.
    Attach {
        /// The container's id.
        container: String,
        /// Its streams.
        streams: Streams,
    },
    /// Ports in a pod's network.
    PortForward {
        /// The sandbox's id.
        sandbox: String,
        /// The ports that a client named beforehand, which only some protocols demand.
        ports: Vec<i32>,
    },
}

/// The streams of a process that are connected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Streams {
    /// Standard input.
    pub stdin: bool,
    /// Standard output.
    pub stdout: bool,
    /// Standard error; with a terminal it is part of the output.
    pub stderr: bool,
    /// Whether to allocate a terminal.
    pub(crate) tty: bool,
}
