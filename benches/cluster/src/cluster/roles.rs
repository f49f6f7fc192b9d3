//! The processes under measurement. Children are killed when `Roles` is dropped.

use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use anyhow::Context as _;
use kijabi_common::clock::{self, Instant};
use kijabi_store_bench::child::isolated;
use kijabi_store_bench::load::usage::{cpu_s, status_kib};
use parking_lot::Mutex;
use procfs::process::{ClearRefs, Process};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair};
use rustix::process::{Pid, Signal};
use serde_json::json;

use super::{Options, POLL, RUN_LABEL, connect, observe};

pub(super) const CLUSTER_CIDR: &str = "10.128.0.0/9";
/// The most that etcd recommends, as in Kubernetes' own scale tests.
pub(super) const QUOTA: &str = "--quota-backend-bytes=8589934592";

pub(super) struct Roles {
    program: PathBuf,
    directory: PathBuf,
    children: Mutex<Vec<(&'static str, Child)>>,
    foreign: Vec<u32>,
    _temporary: tempfile::TempDir,
}

/// Resource usage of all processes at one time.
pub(super) struct Sample {
    pub(super) at: Instant,
    pub(super) processes: Vec<Usage>,
    /// All that has been written to the block device of the data directory.
    pub(super) device_bytes: u64,
}

pub(super) struct Usage {
    pub(super) name: String,
    pub(super) cpu_s: f64,
    pub(super) rss_kib: u64,
    /// Without the pages of files, such as the program's code, which processes share.
    pub(super) anonymous_kib: u64,
    pub(super) peak_kib: u64,
}

impl Roles {
    /// Starts nothing yet. `foreign` processes are measured, too.
    pub(super) fn new(
        program: Option<&Path>,
        data: Option<PathBuf>,
        foreign: &[u32],
    ) -> anyhow::Result<Self> {
        let temporary = tempfile::tempdir()?;
        let directory = data.unwrap_or_else(|| temporary.path().join("data"));
        let made = std::os::unix::fs::DirBuilderExt::mode(&mut fs::DirBuilder::new(), 0o700)
            .create(&directory);
        made.with_context(|| format!("cannot create {}", directory.display()))?;
        Ok(Self {
            program: program
                .map_or_else(std::env::current_exe, fs::canonicalize)
                .context("cannot find the kijabi program")?,
            directory: directory.canonicalize()?,
            children: Mutex::default(),
            foreign: foreign.to_vec(),
            _temporary: temporary,
        })
    }

    /// Starts store, API server, scheduler and controllers. Returns an administrator's kubeconfig.
    pub(super) async fn start_control_plane(&self) -> anyhow::Result<PathBuf> {
        let [peer, port] = free_ports()?;
        let store = format!("unix://{}", self.directory.join("store.sock").display());
        self.start(
            "store",
            &[
                "--data-dir=store",
                QUOTA,
                "--listen-client-urls",
                &store,
                "--advertise-client-urls",
                &store,
                &format!("--listen-peer-urls=http://127.0.0.1:{peer}"),
            ],
        )?;
        self.wait_for_file("store.sock").await;
        self.start(
            "apiserver",
            &[
                "--etcd-servers",
                &store,
                "--bind-address=127.0.0.1",
                &format!("--secure-port={port}"),
                "--admin-kubeconfig=admin.conf",
                "--history-dir=history",
            ],
        )?;
        self.wait_for_file("admin.conf").await;
        let admin = self.wait_for_api(port).await?;
        self.start("scheduler", &["--kubeconfig=scheduler.conf"])?;
        self.start(
            "controller-manager",
            &[
                "--kubeconfig=controllers.conf",
                "--root-ca-file=pki/ca.crt",
                &format!("--cluster-cidr={CLUSTER_CIDR}"),
            ],
        )?;
        Self::wait_for_leaders(&admin).await?;
        Ok(admin)
    }

    /// Starts the control plane in one process, whose own hollow node gets no pods.
    pub(super) async fn start_together(&self) -> anyhow::Result<PathBuf> {
        let [port] = free_ports()?;
        self.start(
            "up",
            &[
                "--data-dir=.",
                "--hollow=1",
                "--ingress-ports=none",
                "--bind-address=127.0.0.1",
                &format!("--secure-port={port}"),
                &format!("--cluster-cidr={CLUSTER_CIDR}"),
            ],
        )?;
        self.wait_for_file("admin.conf").await;
        let admin = self.wait_for_api(port).await?;
        Self::wait_for_leaders(&admin).await?;
        Ok(admin)
    }

    /// Writes the kubeconfigs and waits until the API server is ready. Returns the administrator's.
    pub(super) async fn wait_for_api(&self, port: u16) -> anyhow::Result<PathBuf> {
        self.kubeconfig("scheduler.conf", port, "system:kube-scheduler", None)?;
        self.kubeconfig("controllers.conf", port, "system:kube-controller-manager", None)?;
        let admin = self.kubeconfig("bench.conf", port, "bench", Some("system:masters"))?;
        let client = connect(&admin).await?;
        while observe::get(&client, "/readyz").await.is_err() {
            tokio::time::sleep(POLL).await;
        }
        Ok(admin)
    }

    pub(super) async fn wait_for_leaders(admin: &Path) -> anyhow::Result<()> {
        let client = connect(admin).await?;
        while observe::leaders(&client).await.contains(&None) {
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    pub(super) fn start_nodes(
        &self,
        kubeconfig: &Path,
        options: &Options,
        run: &str,
    ) -> anyhow::Result<()> {
        let flags = [
            format!("--kubeconfig={}", kubeconfig.canonicalize()?.display()),
            format!("--hollow={}", options.nodes),
            format!("--hollow-prefix={run}-"),
            format!("--node-labels={RUN_LABEL}={run}"),
            format!("--hollow-taints={RUN_LABEL}={run}"),
        ];
        let watches = options.network_watches.then_some("--hollow-watches");
        self.start("agent", &flags.iter().map(String::as_str).chain(watches).collect::<Vec<_>>())
    }

    /// Resolves when a child exits, with the last line of its log.
    pub(super) async fn first_exit(&self) -> anyhow::Error {
        loop {
            tokio::time::sleep(POLL).await;
            for (role, child) in self.children.lock().iter_mut() {
                if let Ok(Some(status)) = child.try_wait() {
                    let log = fs::read_to_string(self.log(role)).unwrap_or_default();
                    let last = log.lines().last().unwrap_or_default();
                    return anyhow::anyhow!("{role} ended ({status}): {last}");
                }
            }
        }
    }

    pub(super) fn sample(&self) -> Sample {
        let usage = |name: &str, pid| Usage {
            name: name.to_owned(),
            cpu_s: cpu_s(pid),
            rss_kib: status_kib(pid, |it| it.vmrss),
            anonymous_kib: status_kib(pid, |it| it.rssanon),
            peak_kib: status_kib(pid, |it| it.vmhwm),
        };
        let mut processes: Vec<Usage> =
            self.children.lock().iter().map(|(role, child)| usage(role, child.id())).collect();
        for pid in &self.foreign {
            let name = Process::new(*pid as i32).and_then(|it| it.stat()).map(|it| it.comm);
            processes.push(usage(&name.unwrap_or_default(), *pid));
        }
        processes.push(usage("bench", std::process::id()));
        Sample { at: clock::now(), processes, device_bytes: self.device_bytes().unwrap_or(0) }
    }

    /// Lowers each role's peak of memory to its present use.
    pub(super) fn reset_peaks(&self) -> anyhow::Result<()> {
        for (role, child) in self.children.lock().iter() {
            Process::new(child.id() as i32)
                .and_then(|it| it.clear_refs(ClearRefs::PeakRSS))
                .with_context(|| format!("cannot reset the peak memory of {role}"))?;
        }
        Ok(())
    }

    fn device_bytes(&self) -> Option<u64> {
        const SECTOR_BYTES: u64 = 512;
        let device = rustix::fs::stat(&self.directory).ok()?.st_dev;
        let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
        let counters = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
        Some(counters.split_whitespace().nth(6)?.parse::<u64>().ok()? * SECTOR_BYTES)
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// The process group of a role that runs.
    pub(super) fn group(&self, role: &str) -> Option<u32> {
        self.children.lock().iter().find(|it| it.0 == role).map(|it| it.1.id())
    }

    pub(super) fn stop(&self, role: &str) {
        for (_, mut child) in self.children.lock().extract_if(.., |it| it.0 == role) {
            kill(&mut child);
        }
    }

    /// Kills a role, and starts it again with the same arguments.
    pub(super) fn restart(&self, role: &'static str) -> anyhow::Result<()> {
        let pid = self.group(role).with_context(|| format!("{role} does not run"))?;
        let words = Process::new(pid as i32)?.cmdline()?;
        self.stop(role);
        fs::copy(self.log(role), self.log(&format!("{role}-killed")))?;
        self.spawn(
            role,
            &self.program,
            &words.iter().skip(1).map(String::as_str).collect::<Vec<_>>(),
        )
    }

    pub(super) fn log(&self, role: &str) -> PathBuf {
        self.directory.join(format!("{role}.log"))
    }

    pub(super) fn start(&self, role: &'static str, arguments: &[&str]) -> anyhow::Result<()> {
        self.spawn(role, &self.program, &[&[role], arguments].concat())
    }

    pub(super) fn spawn(
        &self,
        role: &'static str,
        program: &Path,
        arguments: &[&str],
    ) -> anyhow::Result<()> {
        let log = File::create(self.log(role))?;
        let child = isolated(program)
            .args(arguments)
            .current_dir(&self.directory)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            // So that the workers of a peer end with it.
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {role}"))?;
        self.children.lock().push((role, child));
        Ok(())
    }

    async fn wait_for_file(&self, name: &str) {
        while !self.directory.join(name).exists() {
            tokio::time::sleep(POLL).await;
        }
    }

    /// Writes a kubeconfig for `user`, so that authorization and flow control apply as in production.
    fn kubeconfig(
        &self,
        file: &str,
        port: u16,
        user: &str,
        group: Option<&str>,
    ) -> anyhow::Result<PathBuf> {
        let ca = self.directory.join("pki/ca.crt");
        let ca_key = KeyPair::from_pem(&fs::read_to_string(ca.with_extension("key"))?)?;
        let issuer = Issuer::from_ca_cert_pem(&fs::read_to_string(&ca)?, ca_key)?;
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, user);
        if let Some(group) = group {
            params.distinguished_name.push(DnType::OrganizationName, group);
        }
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let path = self.directory.join(file);
        let (cert_file, key_file) = (path.with_extension("crt"), path.with_extension("key"));
        fs::write(&cert_file, params.signed_by(&key, &issuer)?.pem())?;
        fs::write(&key_file, key.serialize_pem())?;
        let config = json!({
            "current-context": "bench",
            "contexts": [{"name": "bench", "context": {"cluster": "bench", "user": "bench"}}],
            "clusters": [{"name": "bench", "cluster":
                {"server": format!("https://127.0.0.1:{port}"), "certificate-authority": ca}}],
            "users": [{"name": "bench", "user":
                {"client-certificate": cert_file, "client-key": key_file}}],
        });
        fs::write(&path, format!("{config:#}"))?;
        Ok(path)
    }
}

/// Different ports that are free on loopback.
pub(super) fn free_ports<const N: usize>() -> std::io::Result<[u16; N]> {
    let (mut ports, mut held) = ([0; N], Vec::new());
    for port in &mut ports {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        *port = listener.local_addr()?.port();
        held.push(listener);
    }
    Ok(ports)
}

impl Drop for Roles {
    fn drop(&mut self) {
        for (_, child) in self.children.get_mut().iter_mut().rev() {
            kill(child);
        }
    }
}

fn kill(child: &mut Child) {
    let _ = rustix::process::kill_process_group(Pid::from_child(child), Signal::KILL);
    let _ = child.wait();
}
