//! The tour's processes and their temporary directory.

use std::fs::{File, Permissions};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use kijabi_common::ip::{Dual, IpNet};
use kijabi_common::terminal::say;
use kijabi_lifecycle::kubeconfig;
use kijabi_lifecycle::machine::api;
use kijabi_lifecycle::machine::layout::{ADMIN_KUBECONFIG, PKI_DIR};
use kijabi_pki::{Pki, PkiOptions};
use tempfile::TempDir;
use tokio::net::TcpSocket;
use tokio::process::{Child, ChildStdin, Command};

use super::master::{POD_RANGE, url};
use super::{WAIT_TIMEOUT, prompt, until};
use crate::run::assembly::Assembly;
use crate::run::balancer::{self, Balancer};

const NODES: u32 = 3;
const LOG_LINES_MAX: usize = 5;
/// For the tour's own commands. The balancer would cut their requests when it returns to a restarted
/// master, or leaves a slow one.
const DIRECT_KUBECONFIG: &str = "direct.conf";

pub(super) struct Cluster {
    pub(super) masters: Vec<Master>,
    pki: Pki,
    program: PathBuf,
    directory: TempDir,
    /// Bound but not listening: they keep the masters' ports from other programs.
    _reservations: Vec<TcpSocket>,
}

pub(super) struct Master {
    pub(super) name: &'static str,
    store: SocketAddr,
    peer: SocketAddr,
    api: SocketAddr,
    /// The input is kept apart, because waiting for a child would close it.
    process: Option<(Child, Option<ChildStdin>)>,
}

impl Cluster {
    /// Starts nothing yet.
    pub(super) fn new() -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new()
            .prefix("kijabi-demo-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir()
            .context("cannot create a temporary directory; TMPDIR names another place")?;
        let (mut masters, mut sockets) = (Vec::new(), Vec::new());
        let mut reserve = || {
            let socket = TcpSocket::new_v4()?;
            socket.set_reuseaddr(true)?;
            socket.bind((Ipv4Addr::LOCALHOST, 0).into()).context("cannot listen on loopback")?;
            let address = socket.local_addr()?;
            sockets.push(socket);
            anyhow::Ok(address)
        };
        for name in ["m1", "m2", "m3"] {
            let (store, peer, api) = (reserve()?, reserve()?, reserve()?);
            masters.push(Master { name, store, peer, api, process: None });
        }
        let pki = Pki::ensure(&directory.path().join(PKI_DIR), &PkiOptions::default())?;
        let program = std::env::current_exe().context("cannot find this program")?;
        Ok(Self { masters, pki, program, directory, _reservations: sockets })
    }

    /// Starts the masters and the nodes, and returns the administrator's client.
    pub(super) async fn start(&mut self, nodes: &Assembly) -> anyhow::Result<kube::Client> {
        self.start_masters().await?;
        let listener = Arc::new(balancer::listen(0).await?);
        let servers = self.masters.iter().map(|it| it.api).collect();
        let balancer = Balancer::start(listener, servers, self.pki.ca_pem(), nodes.api_stopped())?;
        let kubeconfig = self.pki.admin_kubeconfig_via(balancer.address())?;
        kijabi_pki::write_private(&self.path(ADMIN_KUBECONFIG), kubeconfig.as_bytes())?;
        let direct = self.pki.admin_kubeconfig_via(self.masters[0].api)?;
        kijabi_pki::write_private(&self.path(DIRECT_KUBECONFIG), direct.as_bytes())?;
        let pods: Dual<IpNet> = POD_RANGE.parse().map_err(anyhow::Error::msg)?;
        let client = kubeconfig::client(&kubeconfig, None, None).await?;
        let mut config = kijabi_agent::hollow::Config::new(client, NODES);
        config.families = pods.families();
        nodes.start_hollow_nodes(config);
        kubeconfig::client(&kubeconfig, None, None).await
    }

    /// Starts those that do not run, and waits until all are ready.
    pub(super) async fn start_masters(&mut self) -> anyhow::Result<()> {
        for at in 0..self.masters.len() {
            if self.masters[at].process.is_none() {
                let mut child = self.spawn(&self.masters[at])?;
                let input = child.stdin.take();
                self.masters[at].process = Some((child, input));
            }
        }
        let kubeconfig = self.pki.admin_kubeconfig()?;
        let waits = self.masters.iter_mut().map(async |master| {
            let client = kubeconfig::client(&kubeconfig, Some(master.api), None).await?;
            let (child, _) = master.process.as_mut().context("it was not started")?;
            tokio::select! {
                ready = until(master.name, async || api::is_ready(&client).await) => ready,
                status = child.wait() => anyhow::bail!("{} ended ({})", master.name, status?),
            }
        });
        futures::future::try_join_all(waits).await.map(drop)
    }

    /// Fails if a master has ended by itself.
    pub(super) fn check_masters(&mut self) -> anyhow::Result<()> {
        for Master { name, process, .. } in &mut self.masters {
            if let Some((child, _)) = process
                && let Some(status) = child.try_wait()?
            {
                anyhow::bail!("{name} ended ({status})");
            }
        }
        Ok(())
    }

    fn spawn(&self, master: &Master) -> anyhow::Result<Child> {
        let Master { name, store, peer, api, .. } = master;
        let all: Vec<_> =
            self.masters.iter().map(|it| format!("{}={}", it.name, url(it.peer))).collect();
        let line = format!("--log=warn demo-master {name} {store} {peer} {api} {}", all.join(","));
        let log = File::create(self.path(&format!("{name}.log")))?;
        let mut command = self.command(&line);
        command.arg(self.directory.path()).stdin(Stdio::piped());
        command.stdout(log.try_clone()?).stderr(log).spawn().context("cannot start a master")
    }

    pub(super) async fn kill(&mut self, at: usize) -> anyhow::Result<()> {
        let master = &mut self.masters[at];
        let (mut child, _input) = master.process.take().context("it does not run")?;
        prompt(&format!("kill -9 {}    # {}", child.id().unwrap_or_default(), master.name));
        Ok(child.kill().await?)
    }

    pub(super) fn endpoints(&self) -> Vec<String> {
        self.masters.iter().map(|it| url(it.store)).collect()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// A command that runs this binary. The user's environment could point it at a real cluster.
    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.args(line.split(' ')).env_clear();
        command.envs(std::env::vars_os().filter(|it| it.0 == "LD_LIBRARY_PATH" || it.0 == "TZ"));
        command.env("HOME", self.directory.path()).env("KUBECONFIG", self.path(ADMIN_KUBECONFIG));
        command.env("ETCDCTL_ENDPOINTS", self.endpoints().join(","));
        command.envs(["ETCDCTL_DIAL_TIMEOUT", "ETCDCTL_COMMAND_TIMEOUT"].map(|it| (it, "60s")));
        // Ctrl-C reaches only the tour, which then ends its processes.
        command.process_group(0).kill_on_drop(true).stdin(Stdio::null());
        command
    }

    /// Prints a command, runs it, and prints and returns its output.
    pub(super) async fn kijabi(&self, line: &str) -> anyhow::Result<String> {
        prompt(&format!("kijabi {line}"));
        let mut command = self.command(line);
        command.env("KUBECONFIG", self.path(DIRECT_KUBECONFIG));
        let output = tokio::time::timeout(WAIT_TIMEOUT, command.output()).await;
        let output = output.with_context(|| format!("`kijabi {line}` does not end"))??;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        say(format_args!("{}", text.trim_end()));
        ensure!(output.status.success(), "`kijabi {line}` failed ({})", output.status);
        Ok(text)
    }

    /// The last lines of each master's log.
    pub(super) fn print_logs(&self) {
        for Master { name, .. } in &self.masters {
            let log =
                std::fs::read_to_string(self.path(&format!("{name}.log"))).unwrap_or_default();
            for line in log.lines().skip(log.lines().count().saturating_sub(LOG_LINES_MAX)) {
                say(format_args!("{name}: {line}"));
            }
        }
    }

    pub(super) async fn remove(self) -> anyhow::Result<()> {
        for (mut child, _input) in self.masters.into_iter().filter_map(|it| it.process) {
            // It may have ended by itself.
            let _ = child.kill().await;
        }
        self.directory.close().context("cannot remove the tour's directory")
    }
}
