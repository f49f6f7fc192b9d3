//! Starts, kills and restarts the members of a store, on free ports and with temporary data.
//!
//! Both programs get the same etcd flags. A member is ready when a linearizable read succeeds.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kijabi_common::clock;
use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::child::isolated;
use crate::load::Common;
use crate::load::probe::Probe;
use crate::load::scenario::Measurement;
use crate::load::usage::ended_children_cpu_s;

/// How long a cluster may take to serve.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// The interval of readiness probes.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How long it may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Larger than the default, so that the largest key spaces fit; the largest store is added.
const QUOTA_BYTES: u64 = 16 << 30;
/// How often a new write is tried while there may be no leader, and how many may wait.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);
const WRITES_IN_FLIGHT_MAX: usize = 400;

/// Makes each sync take 10 ms longer. With `-D` the member stays this process's child.
const STRACE_FLAGS: [&str; 7] = [
    "-D",
    "-f",
    "--seccomp-bpf",
    "-qq",
    "-o/dev/null",
    "-etrace=fsync,fdatasync",
    "-einject=fsync,fdatasync:delay_exit=10000",
];

/// A program that speaks etcd's protocol and takes its flags.
#[derive(Clone, Debug)]
pub(crate) struct Program {
    pub(crate) name: &'static str,
    path: PathBuf,
    first: &'static [&'static str],
}

impl Program {
    pub(crate) fn etcd(path: PathBuf) -> Self {
        Self { name: "etcd", path, first: &[] }
    }

    /// The whole program, or the store alone (the example `member` of `kijabi-server`).
    pub(crate) fn kijabi(path: PathBuf) -> Self {
        let alone = path.file_name().is_some_and(|name| name == "member");
        Self { name: "kijabi", path, first: if alone { &[] } else { &["store"] } }
    }

    /// The program that restores its snapshots, and its first arguments.
    pub(crate) fn restorer(&self) -> Option<(PathBuf, &'static str)> {
        if self.name == "etcd" {
            let tool = self.path.with_file_name("etcdutl");
            return tool.is_file().then_some((tool, "snapshot restore"));
        }
        (!self.first.is_empty()).then(|| (self.path.clone(), "backup restore --bump-revision=0"))
    }
}

/// The first line that `program` prints when it is given `flag`.
pub(crate) async fn version_of(program: &Path, flag: &str) -> String {
    let output = Command::from(isolated(program)).arg(flag).kill_on_drop(true).output();
    let Ok(Ok(output)) = tokio::time::timeout(STOP_TIMEOUT, output).await else {
        return String::new();
    };
    let text = [output.stdout, output.stderr].concat();
    String::from_utf8_lossy(&text).lines().next().unwrap_or_default().to_owned()
}

/// Whether this strace is new enough, and may trace.
pub(crate) async fn can_delay_syncs(strace: &Path) -> bool {
    let output = Command::new(strace).args(STRACE_FLAGS).arg("true").kill_on_drop(true).output();
    let output = tokio::time::timeout(STOP_TIMEOUT, output).await;
    matches!(output, Ok(Ok(it)) if it.status.success() && it.stderr.is_empty())
}

/// How a cluster is started.
#[derive(Clone, Copy, Default)]
pub(crate) struct Settings<'a> {
    pub(crate) members: usize,
    /// The size of the data, if the usual quota may be too small.
    pub(crate) store_gib: u64,
    /// Whether the members also listen with TLS.
    pub(crate) tls: bool,
    /// With this program, the members' syncs are delayed.
    pub(crate) strace: Option<&'a Path>,
    /// Further flags of each member.
    pub(crate) flags: &'a [&'a str],
    /// Whether those make it a standby, which is ready when a serializable read succeeds.
    pub(crate) is_standby: bool,
}

impl Settings<'_> {
    pub(crate) fn of(members: usize) -> Self {
        Self { members, ..Self::default() }
    }
}

/// A running cluster.
pub(crate) struct Cluster {
    members: Vec<Member>,
    /// The certificate and the endpoints with TLS.
    tls: Option<(PathBuf, Vec<String>)>,
    is_standby: bool,
    _directory: TempDir,
}

struct Member {
    command: Vec<String>,
    path: PathBuf,
    data: PathBuf,
    log: PathBuf,
    client_url: String,
    child: Child,
}

impl Cluster {
    pub(crate) async fn start(
        program: &Program,
        parent: &Path,
        Settings { members, store_gib, tls, strace, flags, is_standby }: Settings<'_>,
    ) -> anyhow::Result<Self> {
        let directory = TempDir::with_prefix_in("kijabi-bench-", parent)
            .with_context(|| format!("cannot create a directory in {}", parent.display()))?;
        let mut urls = free_urls(3 * members)?;
        let tls_urls: Vec<_> =
            urls.drain(..members).map(|it| it.replace("http:", "https:")).collect();
        let [cert, key] = ["server.crt", "server.key"].map(|name| directory.path().join(name));
        if tls {
            let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
            let params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()])?;
            std::fs::write(&cert, params.self_signed(&pair)?.pem())?;
            std::fs::write(&key, pair.serialize_pem())?;
        }
        let path = strace.unwrap_or(&program.path);
        let (client_urls, peer_urls) = urls.split_at(members);
        let initial: Vec<String> =
            peer_urls.iter().enumerate().map(|(n, url)| format!("m{n}={url}")).collect();
        let quota = QUOTA_BYTES + (store_gib << 31);
        let mut running = Vec::new();
        for number in 0..members {
            let (mut command, data) = (Vec::new(), directory.path().join(format!("m{number}")));
            if strace.is_some() {
                command.extend(STRACE_FLAGS.map(str::to_owned));
                command.push(program.path.display().to_string());
            }
            command.extend(program.first.iter().map(|arg| (*arg).to_owned()));
            let mut listen = client_urls[number].clone();
            if tls {
                listen = format!("{listen},{}", tls_urls[number]);
                command.push(format!("--cert-file={}", cert.display()));
                command.push(format!("--key-file={}", key.display()));
            }
            command.extend([
                format!("--name=m{number}"),
                format!("--data-dir={}", data.display()),
                format!("--listen-client-urls={listen}"),
                format!("--advertise-client-urls={}", client_urls[number]),
                format!("--listen-peer-urls={}", peer_urls[number]),
                format!("--initial-advertise-peer-urls={}", peer_urls[number]),
                format!("--initial-cluster={}", initial.join(",")),
                format!("--quota-backend-bytes={quota}"),
                "--log-level=error".to_owned(),
            ]);
            command.extend(flags.iter().map(|flag| (*flag).to_owned()));
            let log = directory.path().join(format!("m{number}.log"));
            let child = spawn(path, &command, &log)?;
            let client_url = client_urls[number].clone();
            running.push(Member { command, path: path.to_owned(), data, log, client_url, child });
        }
        let tls = tls.then_some((cert, tls_urls));
        let mut cluster = Self { members: running, tls, is_standby, _directory: directory };
        cluster.ready().await?;
        Ok(cluster)
    }

    /// `common` with this cluster's processes and endpoints; those with TLS, if it has any.
    pub(crate) fn access(&self, common: &Common) -> Common {
        let (cacert, endpoints) = self.tls.clone().unzip();
        let endpoints = endpoints.unwrap_or_else(|| self.endpoints());
        Common {
            endpoints,
            server_pid: self.pids(),
            cacert,
            cert: None,
            key: None,
            ..common.clone()
        }
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(|member| member.client_url.clone()).collect()
    }

    pub(crate) fn directories(&self) -> Vec<PathBuf> {
        self.members.iter().map(|member| member.data.clone()).collect()
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.members.iter().filter_map(|member| member.child.id()).collect()
    }

    /// Replaces each member by one that is restored from `snapshot`, and measures those restores.
    pub(crate) async fn restore(
        &mut self,
        program: &Program,
        snapshot: &Path,
    ) -> anyhow::Result<Measurement> {
        const IDENTITY: [&str; 3] = ["--name=", "--data-dir=", "--initial-"];
        let (tool, words) = program.restorer().context("nothing restores its snapshots")?;
        for member in &mut self.members {
            member.child.kill().await.context("cannot kill a member")?;
            kijabi_files::remove_tree(&member.data)?;
        }
        let (began, before) = (clock::now(), ended_children_cpu_s());
        for member in &self.members {
            let flags =
                member.command.iter().filter(|it| IDENTITY.iter().any(|flag| it.starts_with(flag)));
            let mut command = Command::from(isolated(&tool));
            command.args(words.split(' ')).arg(snapshot).args(flags).kill_on_drop(true);
            let output = tokio::time::timeout(READY_TIMEOUT, command.output()).await??;
            let log = String::from_utf8_lossy(&output.stderr);
            anyhow::ensure!(output.status.success(), "{}", log.lines().last().unwrap_or_default());
        }
        let count = self.members.len() as f64;
        let per_second = Some(count / began.elapsed().as_secs_f64());
        let cpu_us = Some((ended_children_cpu_s() - before) * 1e6 / count);
        for member in &mut self.members {
            member.child = spawn(&member.path, &member.command, &member.log)?;
        }
        self.ready().await?;
        Ok(Measurement { per_second, cpu_us, ..Measurement::default() })
    }

    /// Kills the first member with SIGKILL, starts it again, and
    /// returns the seconds until it answers a linearizable read.
    pub(crate) async fn kill_and_recover(&mut self) -> anyhow::Result<f64> {
        let member = &mut self.members[0];
        member.child.kill().await.context("cannot kill a member")?;
        let started = clock::now();
        member.child = spawn(&member.path, &member.command, &member.log)?;
        let url = member.client_url.clone();
        until_ready(&url, self.is_standby).await?;
        Ok(started.elapsed().as_secs_f64())
    }

    /// Kills the leader, returns the seconds until another member has acknowledged a write, and
    /// starts it again.
    pub(crate) async fn lose_leader(&mut self) -> anyhow::Result<f64> {
        let leader = self.leader().await?;
        let rest: Vec<String> = (0..self.members.len())
            .filter(|at| *at != leader)
            .map(|at| self.members[at].client_url.clone())
            .collect();
        let (members, probe) = (rest.len(), Probe::new(rest)?);
        self.members[leader].child.kill().await.context("cannot kill the leader")?;
        let started = clock::now();
        let mut writes = FuturesUnordered::new();
        let mut turn = 0;
        let seconds = loop {
            anyhow::ensure!(
                started.elapsed() < READY_TIMEOUT,
                "no write succeeds without the leader"
            );
            if writes.len() < WRITES_IN_FLIGHT_MAX {
                let (probe, member) = (probe.clone(), turn % members);
                writes.push(async move { probe.put(member).await.is_ok() });
                turn += 1;
            }
            tokio::select! {
                Some(true) = writes.next() => break started.elapsed().as_secs_f64(),
                () = tokio::time::sleep(RETRY_INTERVAL) => {}
            }
        };
        let member = &mut self.members[leader];
        member.child = spawn(&member.path, &member.command, &member.log)?;
        self.ready().await?;
        Ok(seconds)
    }

    pub(crate) async fn leader(&self) -> anyhow::Result<usize> {
        let probe = Probe::new(self.endpoints())?;
        for member in 0..self.members.len() {
            if probe.is_leader(member).await? {
                return Ok(member);
            }
        }
        anyhow::bail!("no member leads")
    }

    /// Waits until all members serve, or one has ended.
    async fn ready(&mut self) -> anyhow::Result<()> {
        let endpoints = self.endpoints();
        let serving = async {
            for endpoint in &endpoints {
                until_ready(endpoint, self.is_standby).await?;
            }
            Ok(())
        };
        let ends = self.members.iter_mut().map(async |member| {
            let status = member.child.wait().await?;
            let log = std::fs::read_to_string(&member.log).unwrap_or_default();
            anyhow::bail!("a member ended ({status}): {}", log.lines().last().unwrap_or_default())
        });
        let mut ends: FuturesUnordered<_> = ends.collect();
        tokio::select! {
            served = serving => served,
            Some(ended) = ends.next() => ended,
        }
    }
}

impl Drop for Cluster {
    /// The members must be gone before their directory is removed.
    fn drop(&mut self) {
        for member in &mut self.members {
            let _ = member.child.start_kill();
        }
        let began = clock::now();
        for member in &mut self.members {
            while matches!(member.child.try_wait(), Ok(None)) && began.elapsed() < STOP_TIMEOUT {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }
}

fn spawn(path: &Path, command: &[String], log: &Path) -> anyhow::Result<Child> {
    Command::from(isolated(path))
        .args(command)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(std::fs::File::create(log)?)
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("cannot start {}", path.display()))
}

/// URLs whose ports were free a moment ago.
fn free_urls(count: usize) -> anyhow::Result<Vec<String>> {
    let listeners: Result<Vec<_>, _> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect();
    let listeners = listeners.context("free ports")?;
    let addresses: Result<Vec<_>, _> = listeners.iter().map(TcpListener::local_addr).collect();
    Ok(addresses?.iter().map(|address| format!("http://{address}")).collect())
}

async fn until_ready(url: &str, is_standby: bool) -> anyhow::Result<()> {
    let probe = Probe::new(vec![url.to_owned()])?;
    let serves = async || {
        if is_standby {
            probe.read_locally(0, "ready").await.is_ok()
        } else {
            probe.read(0).await.is_ok()
        }
    };
    let polling = async {
        while !serves().await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(READY_TIMEOUT, polling)
        .await
        .with_context(|| format!("{url} does not serve"))
}
