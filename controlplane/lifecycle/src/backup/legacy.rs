//! The store key in which releases up to 0.4.0 kept the backup schedule.
//!
//! It is merged into the cluster's settings, and then deleted.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::cluster::rollout::Slot;
use crate::machine::settings::Schedule;

pub(super) const KEY: &str = "/kijabi/schedule";
/// The origin of a copy of the cluster's settings, which 0.5.0 kept up to date.
const SETTINGS: &str = "settings";

#[derive(Serialize, Deserialize)]
pub(super) struct Published {
    /// It is valid only in this store.
    cluster_id: u64,
    /// The leader election identity of the machine that published it, or [`SETTINGS`].
    origin: String,
    schedule: Schedule,
}

impl Published {
    /// `slot` must have been read.
    pub(super) async fn load(slot: &Slot) -> anyhow::Result<Option<Self>> {
        Ok(Self::of_any_store(slot).await?.filter(|it| it.cluster_id == slot.cluster_id))
    }

    async fn of_any_store(slot: &Slot) -> anyhow::Result<Option<Self>> {
        let sealed = slot.store.below(KEY).await?.into_iter().find(|it| it.key == KEY);
        Ok(sealed.and_then(|it| serde_json::from_slice(&slot.key.open(&it.value).ok()?).ok()))
    }

    /// The schedule, unless it is only a copy of the cluster's.
    pub(super) fn unmerged(&self) -> Option<Schedule> {
        (self.origin != SETTINGS).then(|| self.schedule.clone())
    }
}

/// What a restore has brought from another store.
async fn restored(data: &Path) -> anyhow::Result<Option<(Slot, Published)>> {
    let mut slot = Slot::open(data).await?;
    slot.read().await?;
    let found = Published::of_any_store(&slot).await?;
    Ok(found.filter(|it| it.cluster_id != slot.cluster_id).map(|it| (slot, it)))
}

/// After an in-place recovery, carries the key over to the new store.
pub async fn carry_over(data: &Path) -> anyhow::Result<()> {
    let Some((slot, old)) = restored(data).await? else { return Ok(()) };
    let text = serde_json::to_vec(&Published { cluster_id: slot.cluster_id, ..old })?;
    Ok(slot.store.put(KEY.as_bytes(), slot.key.seal(&text), 0).await?)
}

/// After a restore on a new machine, deletes the key: a copy must not write among the original's
/// backups. Returns its schedule, unless the backup's settings name that, too.
pub async fn drop_restored(data: &Path) -> anyhow::Result<Option<Schedule>> {
    let Some((slot, old)) = restored(data).await? else { return Ok(None) };
    slot.store.delete(KEY).await?;
    Ok(old.unmerged())
}
