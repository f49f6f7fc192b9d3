//! Lets control plane machines restart one at a time, through the queue of the settings' rollout.
//!
//! A machine ends its turn by itself once it serves, has no trial, and the lock of trials is free.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use anyhow::{bail, ensure};
use kijabi_common::clock;
use kijabi_common::terminal::say;
use kijabi_lifecycle::cluster::rollout::{Rollout, Slot, TURN_TIMEOUT, is_full};
use kijabi_lifecycle::cluster::survey::{Member, Survey};
use kijabi_lifecycle::cluster::voters::{self, Effect};
use kijabi_lifecycle::machine::api::{CLUSTER_POLL, CLUSTER_TIMEOUT, VERIFY_TIMEOUT};
use kijabi_lifecycle::machine::settings::Settings;
use kijabi_lifecycle::machine::{expiry, trial};
use tokio::time::sleep;

use super::reconfigure;

const RENEWAL_RETRY: Duration = Duration::from_secs(60);

/// Waits for this machine's turn, which lasts at least as long as the returned lock.
pub(crate) async fn take(data: &Path, settings: &Settings, command: &str) -> anyhow::Result<File> {
    when_idle(data, command, async |slot, rollout| {
        let held = trial::lock(data)?;
        reconfigure::may_restart(data, settings).await?;
        if let Some(mut rollout) = rollout {
            rollout.queue.push(settings.node_name.clone());
            slot.write(&mut rollout).await?;
        }
        Ok(held)
    })
    .await
}

/// Like [`take`], for a restart that may be the remedy: it only checks the quorum if the store
/// cannot record a turn.
pub(crate) async fn take_if_possible(
    data: &Path,
    settings: &Settings,
    command: &str,
) -> anyhow::Result<Option<File>> {
    let (name, before) = (&settings.node_name, idle_since(data).await);
    let survey = Survey::take(data, Some(settings)).await;
    let checked = voters::check(&survey, name, Effect::Restart);
    let takes_writes =
        |it: &Member| it.name == *name && it.status.as_ref().is_some_and(|it| it.alarms.is_empty());
    if !survey.has_quorum || !survey.members.iter().any(takes_writes) {
        return checked.map(|()| None);
    }
    // Unless it has had its turn meanwhile, the missing machine is not about to return.
    if checked.is_err() && before.is_some() && idle_since(data).await == before {
        return checked.map(|()| None);
    }
    take(data, settings, command).await.map(Some)
}

/// Resolves when the roles are to restart for new certificates. Machines that were set up together
/// get there in the same second.
pub(super) async fn for_renewal(data: &Path, settings: &Settings) {
    expiry::due(data).await;
    let granted = async {
        while let Err(error) = take_if_possible(data, settings, "certs").await {
            tracing::warn!("the renewal of certificates waits: {error:#}");
            sleep(RENEWAL_RETRY).await;
        }
    };
    tokio::select! {
        biased;
        () = expiry::overdue(data) => {}
        () = granted => {}
    }
}

/// The rollout's revision, if no machine has a turn.
async fn idle_since(data: &Path) -> Option<i64> {
    let read = async {
        let mut slot = Slot::open(data).await.ok()?;
        slot.read().await.ok()?.is_none_or(|it| it.queue.is_empty()).then_some(slot.revision)
    };
    tokio::time::timeout(VERIFY_TIMEOUT, read).await.ok()?
}

/// Tries `act` whenever no rollout is in progress. Other machines' turns do not count against the
/// timeout.
pub(crate) async fn when_idle<T>(
    data: &Path,
    command: &str,
    act: impl AsyncFn(&mut Slot, Option<Rollout>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let (mut seen, mut deadline) = (0, clock::now() + CLUSTER_TIMEOUT);
    loop {
        let attempt = async {
            let mut slot = Slot::open(data).await?;
            let rollout = slot.read().await?;
            let busy = rollout.as_ref().and_then(|it| it.queue.first());
            if std::mem::replace(&mut seen, slot.revision) != slot.revision {
                deadline = clock::now() + CLUSTER_TIMEOUT;
                if let Some(name) = busy {
                    say(format_args!("[{command}] waiting for {name}"));
                    deadline += TURN_TIMEOUT;
                }
            }
            ensure!(busy.is_none(), "another change is under way");
            act(&mut slot, rollout).await
        };
        match attempt.await {
            Err(error) if is_full(&error) => {
                bail!(
                    "the store is full, and cannot record a change: raise quota-backend-bytes under store-args in machine.yaml and restart, one machine at a time"
                )
            }
            Err(_) if clock::now() < deadline => sleep(CLUSTER_POLL).await,
            outcome => return outcome,
        }
    }
}
