//! `kijabi test-cluster`: a store, an API server and controllers in a temporary directory, for as long as
//! the parent process or a command lives.

use std::cell::Cell;
use std::fs::Permissions;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use kijabi_apiserver::{ApiServer, ClusterDefaults};
use kijabi_common::supervisor::OnError;
use kijabi_common::tasks::{self, Shutdown};
use kijabi_lifecycle::kubeconfig;
use kijabi_server::config::Options;
use rustix::process::{Pid, Signal, getppid, kill_process};
use serde_json::Value;

use super::POLL;
use super::saved::{self, Saved};
use crate::cli::testing::{Controllers, TestCluster};
use crate::process::{component, logging};
use crate::run::assembly::Assembly;

const PARENT_POLL: Duration = Duration::from_millis(100);
const SOCKET_PATH_BYTES_MAX: usize = 107;
/// Small, because on tmpfs each cluster holds a whole file in memory.
const WAL_FILE_BYTES: u64 = 1 << 20;
/// How long a command has between SIGTERM and SIGKILL.
const COMMAND_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the cluster, removes it, and ends the process with the command's status.
pub(crate) fn main(args: TestCluster, log: &str) -> anyhow::Result<()> {
    let parent = getppid();
    // Keep the command's output clean: by default the cluster logs only errors.
    logging::start(if log == "info" { "error" } else { log })?;
    args.save.as_deref().map(saved::check_target).transpose()?;
    let base = if args.in_memory { PathBuf::from("/dev/shm") } else { std::env::temp_dir() };
    let directory = tempfile::Builder::new()
        .prefix("kijabi-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir_in(&base);
    let directory =
        directory.with_context(|| format!("cannot create a directory in {}", base.display()))?;
    let status = Cell::new(0);
    let (args, data, kept) = (&args, directory.path(), &status);
    component::run(|shutdown| async move {
        let orphaned = async {
            while getppid() == parent {
                tokio::time::sleep(PARENT_POLL).await;
            }
            shutdown.trigger();
            std::future::pending().await
        };
        kept.set(tokio::select! {
            status = with_store(args, data, &shutdown) => status?,
            never = orphaned => never,
        });
        Ok(())
    })?;
    directory.close().context("cannot remove the cluster's directory")?;
    if status.get() != 0 {
        std::process::exit(status.get());
    }
    Ok(())
}

async fn with_store(args: &TestCluster, data: &Path, shutdown: &Shutdown) -> anyhow::Result<i32> {
    let directory = std::fs::File::open(data)?;
    let mut socket_file = data.join("store.sock");
    if socket_file.as_os_str().len() > SOCKET_PATH_BYTES_MAX {
        socket_file = format!("/proc/self/fd/{}/store.sock", directory.as_raw_fd()).into();
    }
    let socket = format!("unix://{}", socket_file.display());
    let pki = data.join("pki");
    let store = kijabi_server::Config {
        data_dir: data.join("store"),
        listen_client_urls: vec![socket.clone()],
        listen_peer_urls: Vec::new(),
        wal_file_bytes: WAL_FILE_BYTES,
        ..kijabi_server::Config::default()
    };
    let mut config = kijabi_apiserver::Config {
        listen: (Ipv4Addr::LOCALHOST, 0).into(),
        etcd_endpoints: vec![socket.clone()],
        pki_dir: pki.clone(),
        service_ranges: args.service_cidr,
        cluster_defaults: ClusterDefaults::Never,
        ..kijabi_apiserver::Config::default()
    };
    config.history.directory = args.history.then(|| data.join("history"));
    config.history.asks_peers = false;
    // Without their controllers these would refuse every pod and keep every claim.
    if args.controllers != Controllers::All {
        config.admission.disable =
            vec!["ServiceAccount".into(), "StorageObjectInUseProtection".into()];
    }
    // The controllers outlive the command, which may clean up when it is told to stop. A saved
    // cluster is a copy, so it need not stay readable by older releases.
    config.level = args.emulated_version.or(Some(kijabi_model::version::Level::CURRENT));
    Assembly::run(OnError::Return, &Shutdown::new(), async |assembly| {
        let handle = assembly.clone();
        let starting = async move { handle.start_store(store, Options::default()).await.map(drop) };
        let starting = tasks::spawn("store", starting);
        let server = if let Some(path) = &args.from {
            let read = Saved::read(path);
            starting.await??;
            let (prepared, is_whole) = read?;
            let restored = prepared.restore(&socket, &pki).await;
            is_whole.await?;
            restored.context("cannot load the saved cluster")?;
            assembly.start_api(config).await?
        } else {
            // The store accepts connections before it has opened its files, so both start at once.
            while !socket_file.exists() && !starting.is_finished() {
                tokio::time::sleep(POLL).await;
            }
            let server = assembly.start_api(config).await;
            starting.await??;
            server?
        };
        let status = with_server(args, data, server, assembly, shutdown).await?;
        if let (0, Some(path)) = (status, &args.save) {
            assembly.stop_api().await;
            Saved::take(&socket, &pki).await.context("cannot save the cluster")?.write(path)?;
        }
        Ok(status)
    })
    .await
}

async fn with_server(
    args: &TestCluster,
    data: &Path,
    server: &ApiServer,
    assembly: &Assembly,
    shutdown: &Shutdown,
) -> anyhow::Result<i32> {
    let kubeconfig = server.pki().admin_kubeconfig()?;
    let ready = Shutdown::new();
    let controllers = async {
        let ended = super::run(
            (args.controllers, args.nodes, args.pod_network_cidr.as_deref()),
            &kubeconfig,
            server,
            &ready,
            assembly,
        )
        .await;
        shutdown.trigger();
        ended
    };
    let user = async {
        let status = tokio::select! {
            () = ready.wait() => hand_over(args, data, &kubeconfig, shutdown).await,
            () = shutdown.wait() => Err(anyhow!("stopped before the cluster was ready")),
        };
        assembly.stopping().trigger();
        status
    };
    let (controllers, status) = tokio::join!(controllers, user);
    controllers.and(status)
}

/// Lets the user work with the cluster until done, and returns the exit status.
async fn hand_over(
    args: &TestCluster,
    data: &Path,
    kubeconfig: &str,
    shutdown: &Shutdown,
) -> anyhow::Result<i32> {
    if args.controllers == Controllers::All && args.nodes > 0 {
        let client = kubeconfig::client(kubeconfig, None, None).await?;
        // A saved cluster may have a webhook that refuses this.
        if let Err(error) = super::provision::enable(client, args.nodes).await {
            tracing::warn!("claims and load balancers may stay pending: {error:#}");
        }
    }
    let Some((program, arguments)) = args.command.split_first() else {
        let line: Value = serde_saphyr::from_str(kubeconfig)?;
        writeln!(std::io::stdout(), "{line}").context("cannot print the kubeconfig")?;
        shutdown.wait().await;
        return Ok(0);
    };
    let path = data.join("admin.conf");
    kijabi_pki::write_private(&path, kubeconfig.as_bytes())?;
    let child = tokio::process::Command::new(program)
        .args(arguments)
        .env("KUBECONFIG", &path)
        .kill_on_drop(true)
        .spawn();
    let mut child = child.with_context(|| format!("cannot run {}", program.to_string_lossy()))?;
    let status = tokio::select! {
        status = child.wait() => status?,
        () = shutdown.wait() => {
            if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id as i32)) {
                // It may have ended just now.
                let _ = kill_process(pid, Signal::TERM);
            }
            let ended = tokio::time::timeout(COMMAND_STOP_TIMEOUT, child.wait()).await;
            ended.context("the command did not stop and was killed")??
        }
    };
    Ok(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default()))
}
