//! What a machine starts with, and whether it would start again.
//!
//! A start caches the files that the API server's arguments name. An edited file replaces its copy
//! if the API server accepts it. For one that is missing or refused, the copy stands in.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use kijabi_lifecycle::machine::applied::Applied;
use kijabi_lifecycle::machine::configuration::Configuration;
use kijabi_lifecycle::machine::settings::Settings;
use kijabi_lifecycle::machine::values::{self, File, Values};
use kijabi_lifecycle::machine::{key_files, layout, pid, store_marker, table};
use tracing::subscriber::{NoSubscriber, with_default};

use super::validate;
use crate::cli;

/// The choice between each file and its cached copy.
pub(crate) struct Start {
    /// With the copies that stand in.
    pub(crate) configuration: Configuration,
    /// The API server's arguments, with the originals' paths and the contents that it gets.
    arguments: Values,
    /// Why edited files are not used.
    refusals: Vec<anyhow::Error>,
}

impl Start {
    /// No copy stands in for the settings in `edits`.
    pub(crate) fn of(saved: &Configuration, edits: &Values) -> anyhow::Result<Self> {
        let (mut arguments, mut refusals) = (saved.values(), Vec::new());
        let mut cached = Applied::load(&saved.data).cached(&arguments);
        cached.retain(|name, _| !edits.contains_key(name));
        let attempt =
            |cached: &Values| validate::api_server_starts(&saved.clone().with_cached(cached)?);
        for name in cached.clone().keys() {
            if !values::has_files(values::get(&arguments, name)) {
                continue;
            }
            let mut others = cached.clone();
            others.remove(name);
            match attempt(&others) {
                // Otherwise the file is not the cause.
                Err(refusal) if attempt(&cached).is_ok() => refusals.push(refusal),
                _ => cached = others,
            }
        }
        let configuration = saved.clone().with_cached(&cached)?;
        arguments.retain(|name, _| table::is_of_api_server(name));
        arguments.extend(cached);
        Ok(Self { configuration, arguments, refusals })
    }

    /// Whether the API server runs with these very files, and none of them refers to further ones.
    fn is_running(&self) -> bool {
        let data = &self.configuration.data;
        let mut started = Applied::load(data).started_with.unwrap_or_default();
        started.retain(|name, _| table::is_of_api_server(name));
        let mut files = started.values().flat_map(values::items).filter_map(File::of);
        pid::is_up(data) && started == self.arguments && files.all(|it| it.text.is_some())
    }
}

/// The settings for one start of the roles. Updates the cache.
pub(super) fn settings(data: &Path, saved: &Settings) -> anyhow::Result<Settings> {
    let start = Start::of(&Configuration::new(data, saved.clone()), &Values::new())?;
    for refusal in &start.refusals {
        tracing::error!("an edited file is refused: {refusal:#}");
    }
    for path in start.configuration.copies.keys() {
        tracing::warn!(copy = %path.display(), "a file is missing or refused; using its cached copy");
    }
    start.configuration.save_copies()?;
    let mut applied = Applied::load(data);
    if let Some(started) = &mut applied.started_with {
        started.extend(start.arguments);
    }
    // A machine with a full disk still starts.
    if let Err(error) = applied.save(data) {
        tracing::warn!("cannot cache the files that the settings name: {error:#}");
    }
    Ok(start.configuration.settings)
}

/// Fails if the machine would not start with its files as they are. Otherwise returns why edited
/// files would not be used.
pub(crate) fn check(data: &Path) -> anyhow::Result<Vec<anyhow::Error>> {
    let now = validate::changed(Configuration::load(data)?, &Values::new())?;
    let (settings, agent) = (&now.settings, data.join(layout::AGENT_DIR));
    settings.taints()?;
    let ports = settings.ports();
    for (index, port) in ports.iter().enumerate().filter(|it| *it.1 != 0) {
        ensure!(!ports[..index].contains(port), "machine.yaml uses the port {port} twice");
    }
    with_default(NoSubscriber::new(), || {
        kijabi_agent::node::settings::Settings::load(&now.components.kubelet, None, &agent)
    })?;
    let Some(plane) = &settings.control_plane else {
        return store_marker::check_worker(data).map(|()| Vec::new());
    };
    store_marker::check(data)?;
    key_files::check(data, settings)?;
    settings.cluster.service_ranges()?;
    grace_period(settings)?;
    if let Some(schedule) = &plane.backup {
        kijabi_lifecycle::backup::every(&schedule.every).context("backup in machine.yaml")?;
    }
    let start = Start::of(&now, &Values::new())?;
    if !start.is_running() {
        validate::api_server_starts(&start.configuration)?;
    }
    Ok(start.refusals)
}

pub(super) fn grace_period(settings: &Settings) -> anyhow::Result<Duration> {
    let Some(text) = &settings.cluster.node_monitor_grace_period else {
        return Ok(kijabi_controllers::NODE_MONITOR_GRACE_PERIOD);
    };
    cli::duration(text).map_err(|why| anyhow::anyhow!("node-monitor-grace-period: {why}"))
}
