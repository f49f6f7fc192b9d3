//! The guard process, which watches a new binary's first start and then installs it or restarts the
//! old one.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use k8s_openapi::api::core::v1::Node;
use kijabi_common::clock;
use kijabi_common::terminal::say;
use kube::Api;
use rustix::process::Pid;

use super::install::Installation;
use crate::machine::identity::NodeIdentity;
use crate::machine::settings::Settings;
use crate::machine::{api, layout, pid, service};

pub(super) const COMMAND: &str = "upgrade-guard";
/// Later releases match this text (`Previous::check`).
pub(super) const NOT_STAGED: &str = "nothing is staged";
const POLL: Duration = Duration::from_millis(500);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the new binary must stay healthy.
const STEADY: Duration = Duration::from_secs(5);

/// Starts the guard of this process. It keeps `lock` as its standard input until it ends.
pub(super) async fn start(data: &Path, lock: File, timeout: Duration) -> anyhow::Result<()> {
    let (own, seconds) = (std::process::id().to_string(), timeout.as_secs().to_string());
    super::detach(data, &[COMMAND, &own, &seconds], lock.into()).await
}

/// Watches the process `pid` of `kijabi run`, which has `timeout` to become ready.
pub async fn run(data: &Path, pid: i32, timeout: Duration) -> anyhow::Result<()> {
    let (data, settings) = Settings::of_machine(data)?;
    let installed = Installation::find(&data)?;
    ensure!(installed.staged().exists(), NOT_STAGED);
    say(format_args!("watching"));
    let is_package = installed.package().exists();
    let outcome =
        watch(&data, pid, timeout, &settings, &installed).await.and_then(|()| installed.commit());
    if let Err(error) = &outcome {
        super::note_failure(&data, &format!("{error:#}"));
    }
    if outcome.is_err() || is_package {
        if let Some(process) = Pid::from_raw(pid).filter(|_| executable(pid).is_ok()) {
            pid::stop(process).await?;
        }
        service::resume_with(&data, &installed.program)?;
    }
    installed.discard()?;
    super::previous::prune(&installed)?;
    outcome
}

fn executable(pid: i32) -> std::io::Result<std::path::PathBuf> {
    std::fs::read_link(format!("/proc/{pid}/exe"))
}

async fn watch(
    data: &Path,
    pid: i32,
    timeout: Duration,
    settings: &Settings,
    installed: &Installation,
) -> anyhow::Result<()> {
    let start = clock::now();
    let (mut began, mut failed) = (kijabi_client::time::now(), start);
    loop {
        tokio::time::sleep(POLL).await;
        let runs = executable(pid).map_err(|_| {
            let why = std::fs::read_to_string(data.join(layout::LAST_ERROR));
            anyhow!("the new program has exited: {}", why.as_deref().unwrap_or("see the log"))
        })?;
        let looked = if runs == installed.staged() {
            let looked = tokio::time::timeout(RESPONSE_TIMEOUT, works(data, settings, began)).await;
            looked.context("no answer").flatten()
        } else {
            began = kijabi_client::time::now();
            Err(anyhow!("the old one has not stopped"))
        };
        match looked {
            Ok(()) if failed.elapsed() >= STEADY => return Ok(()),
            Ok(()) => {}
            Err(error) if start.elapsed() >= timeout => {
                return Err(error.context("the new program was not ready in time"));
            }
            Err(_) => failed = clock::now(),
        }
    }
}

/// Fails unless the API and the Node are ready, and the Node has reported after `since`.
pub async fn works(data: &Path, settings: &Settings, since: jiff::Timestamp) -> anyhow::Result<()> {
    api::ready(&reporting_node(data, settings, since).await?)
}

/// Like `works`, but the Node need not be Ready.
pub async fn reporting_node(
    data: &Path,
    settings: &Settings,
    since: jiff::Timestamp,
) -> anyhow::Result<Node> {
    let client = match settings.control_plane {
        Some(_) => api::client(data).await?,
        None => NodeIdentity::new(data).client(([127, 0, 0, 1], settings.local_api_port).into())?,
    };
    api::is_ready(&client).await?;
    let renewed = api::last_heartbeat(&client, &settings.node_name).await?;
    ensure!(renewed > Some(since), "the node has not renewed its Lease");
    Ok(Api::<Node>::all(client).get(&settings.node_name).await?)
}
