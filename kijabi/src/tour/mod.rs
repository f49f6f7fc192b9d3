//! `kijabi demo`: a tour of the store, a failover and `undo`, on three masters that it starts and removes.
//!
//! The `kijabi` commands that it prints are run as printed. For kubectl's, it sends the same requests.

mod application;
mod cluster;
mod failover;
pub(crate) mod master;

use std::io::IsTerminal as _;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use kijabi_common::clock;
use kijabi_common::supervisor::OnError;
use kijabi_common::tasks::Shutdown;
use kijabi_common::terminal::say;
use tokio::signal::unix::{SignalKind, signal};

use self::cluster::Cluster;
use crate::run::assembly::Assembly;

/// How long one wait may take. It is generous, because a slow machine is no failure.
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
const POLL: Duration = Duration::from_millis(100);

/// Runs the tour. However it ends, its processes and files are gone afterwards.
pub(crate) async fn run(stop: Shutdown) -> anyhow::Result<()> {
    let (began, mut hangup) = (clock::now(), signal(SignalKind::hangup())?);
    let mut quit = signal(SignalKind::quit())?;
    if cfg!(debug_assertions) {
        say(format_args!("This is a debug build: a release build is many times faster."));
    }
    let mut cluster = Cluster::new()?;
    let ended = Assembly::run(OnError::Return, &Shutdown::new(), async |nodes| {
        tokio::select! {
            biased;
            () = stop.wait() => anyhow::bail!("interrupted"),
            _ = quit.recv() => anyhow::bail!("interrupted"),
            _ = hangup.recv() => anyhow::bail!("the terminal was closed"),
            ended = steps(&mut cluster, nodes) => {
                // A step that needed a dead master fails with a less helpful error.
                cluster.check_masters().and(ended).inspect_err(|_| cluster.print_logs())
            }
        }
    })
    .await;
    ended.and(cluster.remove().await)?;
    let seconds = began.elapsed().as_secs();
    heading(&format!("All checks passed in {seconds} s. The cluster and its files are gone."));
    Ok(())
}

async fn steps(cluster: &mut Cluster, nodes: &Assembly) -> anyhow::Result<()> {
    heading("1. Three masters, each with a store member, an API server and controllers");
    say(format_args!("Here they are processes on loopback, with simulated nodes. On machines:"));
    prompt("kijabi init --upload-certs    # then `kijabi join … --control-plane` on two more");
    let client = cluster.start(nodes).await?;
    prompt(&format!("export ETCDCTL_ENDPOINTS={}", cluster.endpoints().join(",")));
    cluster.kijabi("kv status").await?;
    application::deploy(&client).await?;

    heading("2. The store speaks etcd's gRPC API");
    cluster.kijabi("kv put greeting hello").await?;
    let read = cluster.kijabi("kv get greeting --print-value-only").await?;
    ensure!(read == "hello", "the store returned another value than was written");
    cluster.kijabi("bench put --clients 100 --conns 6 --duration 5s --quiet").await?;
    cluster.kijabi("bench watch-fanout --watchers 100 --conns 6 --duration 3s --quiet").await?;

    heading("3. The leader dies under load");
    failover::show(cluster).await?;

    heading("4. A typing error takes the application down");
    application::break_and_repair(cluster, &client).await?;
    // Fails unless all are still ready.
    cluster.start_masters().await
}

fn heading(text: &str) {
    say(format_args!("\n{}", styled("1", text)));
}

fn prompt(command: &str) {
    say(format_args!("{}", styled("36", &format!("$ {command}"))));
}

/// Reports a check that has passed.
fn passed(text: &str) {
    say(format_args!("{}", styled("32", &format!("ok: {text}"))));
}

fn styled(code: &str, text: &str) -> String {
    let has_colour = std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    if has_colour { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_owned() }
}

/// Tries until `attempt` succeeds; the error has its last reason.
async fn until<T>(what: &str, attempt: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let mut reason = anyhow::anyhow!("no answer");
    let trying = async {
        loop {
            match attempt().await {
                Ok(done) => return done,
                Err(error) => reason = error,
            }
            tokio::time::sleep(POLL).await;
        }
    };
    let done = tokio::time::timeout(WAIT_TIMEOUT, trying).await;
    done.map_err(|_| reason).with_context(|| format!("waited {WAIT_TIMEOUT:?} for {what}"))
}
