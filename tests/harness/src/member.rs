//! Starts single members of Kijabi's store or Debian's etcd, and connects gRPC clients to them.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use kijabi_faults::client::Client;
use kijabi_test_ports::free_port;
use tempfile::TempDir;
use tonic::transport::Channel;

use crate::poll;
use crate::process::{Program, kijabi, succeed};

/// How long a member may take to serve.
const START_LIMIT: Duration = Duration::from_secs(30);

/// A member that runs alone in a folder of its own until it is dropped.
#[derive(Debug)]
pub struct Member {
    program: Program,
    folder: TempDir,
    port: u16,
}

/// The implementation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The one under test.
    Ours,
    /// Debian's package `etcd-server`; another etcd if `KIJABI_TEST_ETCD` names its program.
    Debians,
}

/// The environment variable with the path of an etcd to compare with instead of Debian's.
const OTHER_ETCD: &str = "KIJABI_TEST_ETCD";

impl Member {
    /// Starts a member with an empty store and waits until it serves.
    ///
    /// # Panics
    /// If it does not.
    pub fn start(kind: Kind) -> Self {
        Self::start_with(kind, &[])
    }

    /// Like [`Member::start`], with further flags.
    ///
    /// # Panics
    /// If it does not serve.
    pub fn start_with(kind: Kind, flags: &[&str]) -> Self {
        Self::start_in(kind, tempfile::tempdir().expect("make a folder"), flags)
    }

    /// Like [`Member::start_with`], in a folder that may hold data of an earlier member, below
    /// `data`.
    ///
    /// # Panics
    /// If it does not serve.
    pub fn start_in(kind: Kind, folder: TempDir, flags: &[&str]) -> Self {
        let (port, peer_port) = (free_port(), free_port());
        let program = launch(kind, folder.path(), port, peer_port, flags);
        poll::eventually("the member serves", START_LIMIT, || {
            let output = program.output();
            let ready = output.contains("ready to serve client requests");
            if ready { Ok(()) } else { Err(output) }
        });
        Self { program, folder, port }
    }

    /// Where clients connect.
    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Ends it with SIGKILL and gives its folder away.
    pub fn kill(self) -> TempDir {
        let Self { mut program, folder, .. } = self;
        program.kill();
        folder
    }

    /// The running program.
    pub fn program(&mut self) -> &mut Program {
        &mut self.program
    }

    /// The folder it keeps everything in.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// A client of it.
    ///
    /// # Panics
    /// If it cannot connect.
    pub async fn client(&self) -> Client {
        let endpoint = Channel::from_shared(self.endpoint()).expect("an endpoint");
        Client::new(endpoint.connect().await.expect("connect to the member"))
    }
}

fn launch(kind: Kind, folder: &Path, port: u16, peer_port: u16, flags: &[&str]) -> Program {
    let mut command = match kind {
        Kind::Ours => {
            let mut command = Command::new(kijabi());
            command.arg("store");
            command
        }
        Kind::Debians => other_etcd().map_or_else(debians, Command::new),
    };
    let (client, peer) =
        (format!("http://127.0.0.1:{port}"), format!("http://127.0.0.1:{peer_port}"));
    command
        .args(["--name", "m1", "--data-dir"])
        .arg(folder.join("data"))
        .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
        .args(["--initial-cluster", &format!("m1={peer}")])
        .args(flags);
    // A log of its own for each start in a folder.
    Program::start(&mut command, &folder.join(format!("log-{port}")))
}

/// The etcd to compare with instead of Debian's, if there is one: one of 3.7, then.
pub fn other_etcd() -> Option<PathBuf> {
    std::env::var_os(OTHER_ETCD).map(PathBuf::from)
}

fn debians() -> Command {
    let version = succeed(Command::new("etcd").arg("--version"));
    assert!(version.starts_with("etcd Version: 3.4"), "not Debian's etcd: {version}");
    Command::new("etcd")
}
