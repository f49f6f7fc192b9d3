//! Members as processes: of Kijabi's store, or of the real etcd.

use std::fs::File;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

use crate::ports::free_url;
use crate::process::{Program, kijabi, succeed};
use crate::{clients, poll};

/// What both implementations log once they serve.
pub const READY: &str = "ready to serve client requests";

/// The implementation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `kijabi store`.
    Ours,
    /// [`other_etcd`], or else the one on the path.
    Etcd,
    /// The same, but the one on the path must be Debian's 3.4.
    Debians,
    /// A program and its first arguments.
    Line(&'static [&'static str]),
}

impl Kind {
    /// The command, without the `ETCD_*` of whoever runs the tests.
    pub fn command(self) -> Command {
        let (program, arguments): (PathBuf, &[&str]) = match self {
            Self::Ours => (kijabi(), &["store"]),
            Self::Etcd => (other_etcd().unwrap_or("etcd".into()), &[]),
            Self::Debians => (other_etcd().unwrap_or_else(debians), &[]),
            Self::Line(words) => (words[0].into(), &words[1..]),
        };
        let mut command = Command::new(program);
        command.args(arguments);
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("ETCD_")) {
            command.env_remove(name);
        }
        command
    }
}

/// The etcd 3.7 that `KIJABI_TEST_ETCD` names, to compare with instead of Debian's.
pub fn other_etcd() -> Option<PathBuf> {
    std::env::var_os("KIJABI_TEST_ETCD").map(PathBuf::from)
}

fn debians() -> PathBuf {
    let version = succeed(Command::new("etcd").arg("--version"));
    assert!(version.starts_with("etcd Version: 3.4"), "not Debian's etcd: {version}");
    "etcd".into()
}

/// A member that keeps its ports across restarts, and is killed when it is dropped.
#[derive(Debug)]
pub struct Member {
    /// Where clients connect.
    pub url: String,
    /// Where its peers connect.
    pub peer_url: String,
    /// The flags that say who it is, which a restore takes too. Names begin with `m1`.
    pub identity: Vec<String>,
    command: Command,
    program: Option<Program>,
    /// Has its data in `data`. It is the last field, so that it outlives the process.
    pub dir: TempDir,
}

impl Member {
    /// Starts a single member with an empty store, and waits until it serves.
    pub fn start(kind: Kind) -> Self {
        Self::start_with(kind, &[])
    }

    /// The same with further flags.
    pub fn start_with(kind: Kind, flags: &[&str]) -> Self {
        Self::start_in(kind, tempfile::tempdir().unwrap(), flags)
    }

    /// The same in a directory whose `data` may be that of an earlier member.
    pub fn start_in(kind: Kind, dir: TempDir, flags: &[&str]) -> Self {
        let mut member = Self::new(kind, dir, &[free_url()], 0, flags);
        member.restart();
        member
    }

    /// Configures the members of a new cluster without starting them.
    pub fn prepare(kind: Kind, size: usize, flags: &[&str]) -> Vec<Self> {
        let peers: Vec<String> = (0..size).map(|_| free_url()).collect();
        let member = |number| Self::new(kind, tempfile::tempdir().unwrap(), &peers, number, flags);
        (0..size).map(member).collect()
    }

    fn new(kind: Kind, dir: TempDir, peers: &[String], number: usize, flags: &[&str]) -> Self {
        let url = free_url();
        let peer_url = peers[number].clone();
        let pairs: Vec<_> = (1..).zip(peers).map(|(at, url)| format!("m{at}={url}")).collect();
        let identity = vec![
            format!("--name=m{}", number + 1),
            format!("--data-dir={}", dir.path().join("data").display()),
            format!("--initial-advertise-peer-urls={peer_url}"),
            format!("--initial-cluster={}", pairs.join(",")),
        ];
        let mut command = kind.command();
        command.args(&identity).args(["--listen-peer-urls", &peer_url]);
        command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]).args(flags);
        Self { url, peer_url, identity, command, program: None, dir }
    }

    /// Starts the members together, because none serves without a quorum. Those that run are killed
    /// first.
    pub fn start_all(members: &mut [Self]) {
        for member in &mut *members {
            member.kill();
            // An earlier start's log would say that it is ready.
            let log = member.dir.path().join("log");
            File::create(&log).unwrap();
            member.program = Some(Program::start(&mut member.command, &log));
        }
        for program in members.iter_mut().map(Self::program) {
            poll::text(READY, || {
                assert!(program.runs(), "the member has ended: {}", program.output());
                program.output()
            });
        }
    }

    /// Starts it on what it has written, and waits until it serves.
    pub fn restart(&mut self) {
        Self::start_all(std::slice::from_mut(self));
    }

    /// Ends it with SIGKILL, as a crash would.
    pub fn kill(&mut self) {
        self.program = None;
    }

    /// Kills it, and gives its directory away.
    pub fn into_dir(mut self) -> TempDir {
        self.kill();
        self.dir
    }

    /// Sends it a signal by name, such as `TERM`.
    pub fn signal(&self, name: &str) {
        self.program.as_ref().expect("it was started").signal(name);
    }

    /// Its process.
    pub fn program(&mut self) -> &mut Program {
        self.program.as_mut().expect("it was started")
    }

    /// A [`clients::client`] of it.
    pub async fn client(&self) -> etcd_client::Client {
        clients::client(&self.url).await
    }

    /// A [`clients::grpc`] of it.
    pub async fn grpc(&self) -> kijabi_faults::client::Client {
        clients::grpc(&self.url).await
    }
}
