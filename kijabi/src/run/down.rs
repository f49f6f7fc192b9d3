//! `kijabi down`: stops a cluster or a machine and removes its pods, network and mounts.
//!
//! The store, the certificates and persistent volumes stay; `kijabi reset` removes those.

use anyhow::Context as _;

use crate::cli;
use crate::machine::layout;
use crate::machine::pid::stop_running;
use crate::process::say;

/// Stops the cluster if it runs, and removes what it created outside its data directory.
pub(crate) async fn down(args: cli::Down) -> anyhow::Result<()> {
    let data = &args.data.data_dir;
    if !crate::machine::directory::is_kijabis(data) {
        say(format_args!("nothing to remove: {} is not a Kijabi data directory", data.display()));
        return Ok(());
    }
    stop_running(data).await?;
    crate::machine::offline::release(data).await;
    let agent = data.join(layout::AGENT_DIR);
    if agent.exists() {
        kijabi_agent::teardown(&agent).await.context("cannot remove the node's pods")?;
    }
    Ok(())
}
