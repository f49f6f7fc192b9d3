//! `kijabi down`: stops a cluster or a machine and removes its pods, network and mounts.
//!
//! The store, the certificates and persistent volumes stay; `kijabi reset` removes those.

use std::path::Path;

use anyhow::Context as _;
use kijabi_common::terminal::say;
use kijabi_lifecycle::cluster::survey::Survey;
use kijabi_lifecycle::machine::settings::Settings;
use kijabi_lifecycle::machine::{layout, pid};

use crate::cli;

/// Stops the cluster if it runs, and removes what it created outside its data directory.
pub(crate) async fn down(args: cli::Down) -> anyhow::Result<()> {
    let data = &args.data.data_dir;
    if !kijabi_lifecycle::machine::directory::is_kijabis(data) {
        say(format_args!("nothing to remove: {} is not a Kijabi data directory", data.display()));
        return Ok(());
    }
    let was_running = pid::running(data).is_some();
    pid::stop_running(data).await?;
    if was_running {
        warn_of_lost_quorum(data).await;
    }
    kijabi_lifecycle::machine::offline::release(data).await;
    let agent = data.join(layout::AGENT_DIR);
    if agent.exists() {
        kijabi_agent::teardown(&agent).await.context("cannot remove the node's pods")?;
    }
    Ok(())
}

/// Not a refusal, because this command also stops whole clusters. It looks after the stop, so that of
/// two commands at once at least one notices.
async fn warn_of_lost_quorum(data: &Path) {
    let settings = Settings::load(data).ok().flatten();
    let Some(settings) = settings.filter(|it| it.control_plane.is_some()) else { return };
    let (up, all) = Survey::take(data, Some(&settings)).await.voters();
    if all > 1 && up <= all / 2 {
        say(format_args!(
            "[WARNING] the store has no quorum now: {up} of {all} members run. The API is down until \
             {} do",
            all / 2 + 1
        ));
    }
}
