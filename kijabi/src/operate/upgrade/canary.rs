//! The upgrade canary: the first upgraded control plane machine takes all leaderships for a while,
//! and rolls back if that fails.
//!
//! It runs in a separate process on that machine, so it outlives both a crash and the command.

use std::cell::RefCell;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use kijabi_common::clock;
use kijabi_lifecycle::machine::settings::Settings;
use kijabi_lifecycle::machine::{layout, pid};
use kijabi_lifecycle::program::previous::Previous;
use kijabi_lifecycle::program::{Canary, guard};
use kube::ResourceExt as _;
use tokio::time::{sleep, timeout};

use super::remote::Remote;
use super::{POLL, lead, list_nodes};

/// The timeout of one check, which may include a handover of the Leases.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);
/// How many checks, about a second apart, may find a failed role. One restart causes fewer.
const FAILURES_MAX: u32 = 8;

pub(super) async fn run(data: &Path, order: Canary) -> anyhow::Result<()> {
    let (settings, kept) = (Settings::of_machine(data)?.1, Previous::of_installed(data)?);
    let outcome = tokio::select! {
        () = kijabi_lifecycle::program::rollback_is_waiting(data) => return Ok(()),
        ended = exit(data) => ended.map(|()| Duration::ZERO),
        outcome = try_out(data, &settings, order) => outcome,
    };
    match outcome {
        Ok(duration) if duration.is_zero() => Ok(()),
        Ok(_) => kept.note_successor_passed(),
        Err(error) => {
            let why = format!("the canary has failed: {error:#}");
            tracing::error!("returning to the previous program: {why}");
            kept.restore(Some(&why)).await.context(why.clone())
        }
    }
}

/// Waits for `kijabi run` to exit. Fails unless the stop was requested.
async fn exit(data: &Path) -> anyhow::Result<()> {
    let read = |file| std::fs::read_to_string(data.join(file)).ok();
    let (first, pid_file) = (pid::running(data), read(layout::PID_FILE));
    while first.is_some() && pid::running(data) == first {
        sleep(POLL / 10).await;
    }
    // Only a crash leaves the pid file behind.
    let has_crashed = pid_file.is_some() && read(layout::PID_FILE) == pid_file;
    match read(layout::LAST_ERROR) {
        None if !has_crashed => Ok(()),
        why => bail!("the new program has exited: {}", why.as_deref().unwrap_or("see the log")),
    }
}

/// Returns for how long the machine has led.
async fn try_out(data: &Path, settings: &Settings, order: Canary) -> anyhow::Result<Duration> {
    let nodes = list_nodes(data).await?;
    let own = nodes.iter().find(|it| it.name_any() == settings.node_name);
    let own = Remote::new(data, own.context("its Node is gone")?).await?;
    tracing::info!(duration = ?order.duration, "this machine is the upgrade's canary");
    let trouble = RefCell::new(Some("it does not answer".to_owned()));
    tokio::select! {
        error = watch_roles(&own, &order, &trouble) => Err(error),
        led = lead_for(data, settings, &own, &order, &trouble) => led.map(|()| order.duration),
    }
}

/// Keeps `trouble` set to the roles' current failure, and resolves if that persists or recurs.
async fn watch_roles(
    own: &Remote,
    order: &Canary,
    trouble: &RefCell<Option<String>>,
) -> anyhow::Error {
    let mut failures = 0;
    loop {
        let failed = own
            .state()
            .await
            .map(|mut it| it.failed_roles.pop_first().filter(|_| !order.ignores_roles));
        match failed.map(|it| it.map(|(role, cause)| format!("{role} fails: {cause}"))) {
            Ok(Some(why)) if failures >= FAILURES_MAX => return anyhow!(why),
            Ok(failed) => {
                failures += u32::from(failed.is_some());
                trouble.replace(failed);
            }
            Err(error) => drop(trouble.replace(Some(format!("{error:#}")))),
        }
        sleep(POLL).await;
    }
}

/// Counts only the time in which the machine is healthy and leads.
async fn lead_for(
    data: &Path,
    settings: &Settings,
    own: &Remote,
    order: &Canary,
    trouble: &RefCell<Option<String>>,
) -> anyhow::Result<()> {
    let (mut good, mut bad, mut is_first) = (Duration::ZERO, Duration::ZERO, true);
    loop {
        let began = clock::now();
        sleep(POLL).await;
        let look = async {
            guard::works(data, settings, jiff::Timestamp::UNIX_EPOCH).await?;
            if let Some(why) = trouble.borrow().clone() {
                bail!(why);
            }
            if order.duration.is_zero() {
                return Ok(());
            }
            let failed = own.state().await?.failed_roles;
            lead::take(data, &settings.node_name, &failed, std::mem::take(&mut is_first)).await
        };
        match timeout(CHECK_TIMEOUT, look).await.context("no answer").flatten() {
            Ok(()) if good >= order.duration => return Ok(()),
            Ok(()) => good += began.elapsed(),
            Err(error) => {
                bad += began.elapsed();
                ensure!(bad < order.timeout.max(CHECK_TIMEOUT), "{error:#}");
            }
        }
    }
}
