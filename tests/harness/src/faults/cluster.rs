//! Starts, kills, pauses and replaces member processes. Each is behind a proxy, and keeps its ports
//! across restarts.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use kijabi_faults::client::{self, Client, connect};
use kijabi_faults::oracle::Conditions;
use tempfile::TempDir;

use super::host::{self, Host, names};
use super::proxy::{self, Links};
use crate::poll::{TIMEOUT, eventually};
use crate::ports::free_port;
use crate::process::{self, kijabi};
use crate::request;

const CONNECT_LIMIT: Duration = Duration::from_millis(500);

/// The implementation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    /// The one under test.
    Kijabi,
    /// Debian's etcd.
    Etcd,
}

#[derive(Debug)]
struct Slot {
    name: String,
    client_port: u16,
    peer_port: u16,
    /// What the others dial.
    advertised: String,
    process: Option<process::Program>,
    /// What its next start runs.
    binary: PathBuf,
    host: Option<Host>,
    paused: bool,
    /// Whether an exit is expected.
    may_exit: bool,
    /// How often it was started.
    lives: u64,
    /// Which data folder it uses: a member that was replaced gets another.
    generation: u64,
    existing: bool,
}

/// A cluster on this machine.
#[derive(Debug)]
pub struct Cluster {
    pub(super) program: Program,
    flags: Vec<String>,
    slots: Vec<Slot>,
    /// Dropped after the members that write to it.
    folder: TempDir,
    links: Arc<Links>,
    /// Members that exited unexpectedly.
    crashes: Vec<String>,
}

impl Slot {
    /// Its data folder's name.
    fn data(&self) -> String {
        format!("{}-{}", self.name, self.generation)
    }

    /// What it always runs with.
    fn flags(&self, data: &Path) -> [String; 4] {
        let client = format!("http://127.0.0.1:{}", self.client_port);
        [
            format!("--data-dir={}", data.display()),
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls=http://127.0.0.1:{}", self.peer_port),
        ]
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.links.close();
    }
}

impl Cluster {
    /// Starts `members` members and waits until all serve.
    pub async fn start(program: Program, members: usize, flags: &[&str]) -> Self {
        let binary = match program {
            Program::Kijabi => kijabi(),
            Program::Etcd => "etcd".into(),
        };
        let flags = flags.iter().map(ToString::to_string).collect();
        Self::start_with(program, &binary, members, flags, false).await
    }

    /// The same with any binary. If `hosted`, each member has a name and a [`Host`].
    pub(super) async fn start_with(
        program: Program,
        binary: &Path,
        members: usize,
        flags: Vec<String>,
        hosted: bool,
    ) -> Self {
        let folder = tempfile::tempdir().expect("make a folder");
        let links = Links::new(members);
        // With one port for all, a wrong address leads to another member.
        let common_port = hosted.then(free_port);
        if hosted {
            host::compile(folder.path());
        }
        let mut slots = Vec::new();
        for at in 0..members {
            let (peer_port, proxy) = (free_port(), common_port.unwrap_or_else(free_port));
            proxy::listen(at, (proxy, peer_port), hosted, &links);
            let (name, host) = if hosted {
                let server = names::serve(at, peer_port, &links).await;
                let server = server.expect("a name server, which needs root");
                (names::name(at), Some(Host::new(folder.path(), at, server)))
            } else {
                ("127.0.0.1".to_owned(), None)
            };
            slots.push(Slot {
                name: format!("m{at}"),
                client_port: free_port(),
                peer_port,
                advertised: format!("http://{name}:{proxy}"),
                process: None,
                binary: binary.to_owned(),
                host,
                paused: false,
                may_exit: false,
                lives: 0,
                generation: 0,
                existing: false,
            });
        }
        let mut cluster = Self { program, flags, slots, folder, links, crashes: Vec::new() };
        for member in 0..members {
            cluster.launch(member);
        }
        cluster.wait_until_served().await;
        cluster
    }

    /// How many members there are.
    pub fn size(&self) -> usize {
        self.slots.len()
    }

    /// Where clients connect to `member`.
    pub fn endpoint(&self, member: usize) -> String {
        format!("http://127.0.0.1:{}", self.slots[member].client_port)
    }

    /// What the other members dial.
    pub fn peer_url(&self, member: usize) -> String {
        self.slots[member].advertised.clone()
    }

    /// Uniquely identifies the member's current incarnation.
    pub fn session(&self, member: usize) -> u64 {
        (self.slots[member].lives << 8) | member as u64
    }

    /// Where its members keep everything.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Leaves the folder behind, for whoever looks into a failure.
    pub fn keep(&mut self) {
        self.folder.disable_cleanup(true);
    }

    /// Cuts or mends every link of `member`.
    pub fn isolate(&self, member: usize, cut: bool) {
        for other in (0..self.size()).filter(|other| *other != member) {
            self.links.set(member, other, cut);
            self.links.set(other, member, cut);
        }
    }

    /// Sets the state of links, DNS, disks and clocks, and which members may exit.
    pub(super) fn impose(&mut self, conditions: &Conditions) {
        self.reap();
        self.links.impose(conditions);
        for (slot, member) in self.slots.iter_mut().zip(&conditions.members) {
            slot.may_exit = member.may_exit;
            if let Some(host) = &slot.host {
                host.set(member);
            }
        }
    }

    pub(super) fn host(&self, member: usize) -> &Host {
        self.slots[member].host.as_ref().expect("a cluster with hosts")
    }

    /// A member's data directory.
    pub(super) fn data(&self, member: usize) -> PathBuf {
        self.folder.path().join(self.slots[member].data())
    }

    /// The member's next start is of the program under test.
    pub(super) fn upgrade(&mut self, member: usize) {
        self.slots[member].binary = kijabi();
    }

    pub(super) fn runs(&mut self, member: usize) -> bool {
        self.slots[member].process.as_mut().is_some_and(process::Program::runs)
    }

    /// Whether a member has opened its peer port.
    pub(super) fn listens(&self, member: usize) -> bool {
        std::net::TcpStream::connect(("127.0.0.1", self.slots[member].peer_port)).is_ok()
    }

    /// Notes the members that have ended by themselves, and closes their ports.
    pub(super) fn reap(&mut self) {
        for member in 0..self.size() {
            if self.slots[member].process.is_some() && !self.runs(member) {
                self.kill(member);
            }
        }
    }

    /// Asks a member to end.
    pub(super) fn terminate(&mut self, member: usize) {
        self.reap();
        self.slots[member].may_exit = true;
        self.signal(member, "TERM");
    }

    /// Starts a member that does not run.
    pub fn launch(&mut self, member: usize) {
        let everyone: Vec<String> =
            self.slots.iter().map(|slot| format!("{}={}", slot.name, slot.advertised)).collect();
        if self.runs(member) {
            return;
        }
        self.note_crash(member);
        let slot = &mut self.slots[member];
        let mut command = match &slot.host {
            Some(host) => host.command(&slot.binary),
            None => Command::new(&slot.binary),
        };
        if self.program == Program::Kijabi {
            command.arg("store");
        }
        let data = self.folder.path().join(slot.data());
        command.args(slot.flags(&data)).args(&self.flags);
        command
            .args(["--name", &slot.name])
            .args(["--initial-advertise-peer-urls", &slot.advertised])
            .args(["--initial-cluster", &everyone.join(",")])
            .args(["--initial-cluster-state", if slot.existing { "existing" } else { "new" }]);
        self.run(member, &mut command);
    }

    /// Starts a member whose disk was wiped by `kijabi store member replace`, which asks the members
    /// `through`. Returns what it says if it ends at once, which means that it refused.
    pub fn replace(&mut self, member: usize, through: &[usize]) -> String {
        let endpoints: Vec<String> = through.iter().map(|other| self.endpoint(*other)).collect();
        let slot = &self.slots[member];
        let data = self.folder.path().join(slot.data());
        let mut command = Command::new(kijabi());
        command.args(["store", "member", "replace", &slot.name]);
        command.args(["--endpoints", &endpoints.join(","), "--"]);
        command.args(slot.flags(&data)).args(&self.flags);
        if slot.process.is_some() {
            let output = process::run(&mut command);
            return String::from_utf8_lossy(&output.stderr).into_owned();
        }
        self.run(member, &mut command);
        String::new()
    }

    fn run(&mut self, member: usize, command: &mut Command) {
        let slot = &mut self.slots[member];
        slot.lives += 1;
        slot.paused = false;
        let log = self.folder.path().join(format!("{}.log", slot.name));
        let started = process::Program::start(command, &log);
        self.links.set_pid(member, started.pid());
        self.links.set_ended(member, false);
        slot.process = Some(started);
    }

    /// Ends a member as a crash would.
    pub fn kill(&mut self, member: usize) {
        self.note_crash(member);
        self.slots[member].process = None;
        self.links.set_ended(member, true);
    }

    /// Ends a member as a crash would, but its port accepts connections, and drops them, until
    /// others have tried it `looks` times: as while the kernel still takes the process apart.
    pub async fn kill_slowly(&mut self, member: usize, looks: u64) {
        let mut accepted = self.links.accepted(member);
        let enough = *accepted.borrow() + looks;
        self.note_crash(member);
        self.slots[member].process = None;
        // The sender is in the links.
        let _ = accepted.wait_for(|count| *count >= enough).await;
        self.links.set_ended(member, true);
    }

    /// Asks a member to end and waits until it has.
    pub fn end(&mut self, member: usize) {
        if let Some(mut process) = self.slots[member].process.take() {
            process.wait(TIMEOUT);
        }
        self.links.set_ended(member, true);
    }

    /// Sends a member a signal.
    pub fn signal(&self, member: usize, name: &str) {
        if let Some(process) = &self.slots[member].process {
            process.signal(name);
        }
    }

    /// The output of members that exited unexpectedly.
    pub fn crashes(&self) -> &[String] {
        &self.crashes
    }

    fn note_crash(&mut self, member: usize) {
        let slot = &mut self.slots[member];
        if !slot.may_exit && slot.process.as_mut().is_some_and(|process| !process.runs()) {
            let text = format!("member {member} has ended: {}", self.output(member));
            self.crashes.push(text);
        }
    }

    /// Stops a member where it is, or lets it go on.
    pub fn pause(&mut self, member: usize, pause: bool) {
        let slot = &mut self.slots[member];
        if let Some(process) = &slot.process
            && slot.paused != pause
        {
            process.signal(if pause { "STOP" } else { "CONT" });
            slot.paused = pause;
        }
    }

    /// Forgets a member's data: the next start is a new member of the existing cluster.
    pub fn wipe(&mut self, member: usize) {
        let slot = &mut self.slots[member];
        // A member that was removed may have ended by itself: it should.
        slot.process = None;
        self.links.set_ended(member, true);
        // It may never have written anything.
        let _ = fs::remove_dir_all(self.folder.path().join(slot.data()));
        slot.generation += 1;
        slot.existing = true;
    }

    /// A connection to `member`, `None` if nobody listens.
    pub async fn connect(&self, member: usize) -> Option<Client> {
        connect(&self.endpoint(member)).await
    }

    /// Waits until a linearizable read succeeds at each member.
    pub async fn wait_until_served(&self) {
        for member in 0..self.size() {
            let serves =
                async || self.serves(member).await.then_some(()).ok_or_else(|| self.output(member));
            eventually(&format!("member {member} serves"), serves).await;
        }
    }

    /// Whether a linearizable read succeeds at `member`.
    pub async fn serves(&self, member: usize) -> bool {
        let Some(client) = self.connect(member).await else { return false };
        let mut kv = client.kv();
        let read = kv.range(request::get("health"));
        matches!(tokio::time::timeout(CONNECT_LIMIT * 4, read).await, Ok(Ok(_)))
    }

    /// The end of what a member has printed.
    pub fn output(&self, member: usize) -> String {
        const SHOWN: usize = 3000;
        let log = self.folder.path().join(format!("{}.log", self.slots[member].name));
        let text = fs::read_to_string(log).unwrap_or_default();
        let skip = text.chars().count().saturating_sub(SHOWN);
        text.chars().skip(skip).collect()
    }

    /// Which member leads, as far as anybody knows.
    pub async fn leader(&self) -> Option<usize> {
        let endpoints: Vec<_> = (0..self.size()).map(|member| self.endpoint(member)).collect();
        client::leader(&endpoints).await
    }

    /// A member's status.
    pub async fn status(
        &self,
        member: usize,
    ) -> Option<kijabi_proto::etcdserverpb::StatusResponse> {
        client::status(&self.endpoint(member)).await
    }
}
