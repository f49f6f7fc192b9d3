//! Shared setup for roles: the async runtime, signal handling and their configuration.

use std::path::Path;

use anyhow::Context as _;
use kijabi_common::config_text;
pub(crate) use kijabi_store::runtime::{on_store_threads, run};

/// Reads a KubeSchedulerConfiguration; the default one without a file.
pub(crate) fn scheduler_config(path: Option<&Path>) -> anyhow::Result<kijabi_scheduler::Config> {
    let Some(path) = path else { return Ok(kijabi_scheduler::Config::default()) };
    let text =
        config_text::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    kijabi_scheduler::Config::parse(&text)
        .map_err(|why| anyhow::anyhow!("{}: {why}", path.display()))
}

/// The configuration in `scheduler.yaml` of a data directory, if there is such a file.
pub(crate) fn scheduler_config_in(data: &Path) -> anyhow::Result<kijabi_scheduler::Config> {
    let path = data.join("scheduler.yaml");
    scheduler_config(path.exists().then_some(path.as_path()))
}

/// This machine's host name in lower case, as node names are.
pub(crate) fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().to_lowercase()
}
