//! Finds the most recent backup known to this machine.

use std::path::Path;
use std::time::Duration;

use kijabi_bucket::Location;
use serde::{Deserialize, Serialize};

use super::BackupRunner;
use super::schedule::default_schedule;
use crate::machine::settings::Settings;

const FILE: &str = "backup.last";
/// How long the listing of a bucket may take.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Serialize, Deserialize)]
pub struct LastBackup {
    /// In UTC, so that later times sort later.
    pub time: String,
    pub location: String,
}

impl LastBackup {
    /// Records a backup that this machine has just made.
    pub(super) fn note(data: &Path, to: &Location) {
        let time = kijabi_client::time::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        let location = to.clone().absolute().unwrap_or_else(|_| to.clone()).to_string();
        let text = serde_json::to_vec(&Self { time, location }).expect("both are texts");
        if let Err(error) = kijabi_pki::write_private(&data.join(FILE), &text) {
            tracing::warn!(%error, "cannot record the time of the backup");
        }
    }

    pub(super) fn noted(data: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(data.join(FILE)).ok()?).ok()
    }

    /// The newest of this machine's recorded backup and those at its schedule's destination.
    pub async fn find(data: &Path, settings: Option<&Settings>) -> Option<Self> {
        let scheduled = async {
            let settings = settings?;
            let own = settings.control_plane.as_ref()?.backup.clone();
            let schedule = own.unwrap_or_else(|| default_schedule(data));
            let keeper = BackupRunner::new(&schedule, data, &settings.node_name).ok()?;
            let (time, name) = tokio::time::timeout(LIST_TIMEOUT, keeper.last()).await.ok()??;
            Some(Self { time: time.to_string(), location: schedule.folder.join(&name).to_string() })
        };
        Self::noted(data).into_iter().chain(scheduled.await).max_by(|a, b| a.time.cmp(&b.time))
    }
}
