//! The store key through which releases up to 0.4.0 share the backup schedule.
//!
//! It is never created. While it exists, it is kept equal to the cluster's settings, because
//! machines of those releases follow it during an upgrade and after a rollback.

use std::path::Path;

use anyhow::ensure;
use serde::{Deserialize, Serialize};

use crate::cluster::rollout::Slot;
use crate::machine::settings::Schedule;

pub(super) const KEY: &str = "/kijabi/schedule";
/// The origin of a schedule that stems from the cluster's settings.
const SETTINGS: &str = "settings";

#[derive(Serialize, Deserialize)]
pub(super) struct Published {
    /// It is valid only in this store.
    cluster_id: u64,
    /// The leader election identity of the machine that published it, or [`SETTINGS`].
    origin: String,
    schedule: Schedule,
    #[serde(skip)]
    revision: i64,
}

impl Published {
    /// `slot` must have been read.
    pub(super) async fn load(slot: &Slot) -> anyhow::Result<Option<Self>> {
        Ok(Self::of_any_store(slot).await?.filter(|it| it.cluster_id == slot.cluster_id))
    }

    async fn of_any_store(slot: &Slot) -> anyhow::Result<Option<Self>> {
        let pair = slot.store.below(KEY).await?.into_iter().find(|it| it.key == KEY);
        Ok(pair.and_then(|pair| {
            let found: Self = serde_json::from_slice(&slot.key.open(&pair.value).ok()?).ok()?;
            Some(Self { revision: pair.mod_revision, ..found })
        }))
    }

    /// The schedule, if an earlier release has written it since [`Self::align`].
    pub(super) fn unmerged(&self) -> Option<Schedule> {
        (self.origin != SETTINGS).then(|| self.schedule.clone())
    }

    /// Gives the key the cluster's schedule, into which its own must have been merged.
    pub(super) async fn align(self, slot: &Slot, to: Option<&Schedule>) -> anyhow::Result<()> {
        match to {
            None => Ok(slot.store.delete(KEY).await?),
            Some(to) if self.origin == SETTINGS && self.schedule == *to => Ok(()),
            Some(to) => {
                Self { origin: SETTINGS.to_owned(), schedule: to.clone(), ..self }.save(slot).await
            }
        }
    }

    async fn save(self, slot: &Slot) -> anyhow::Result<()> {
        let text = serde_json::to_vec(&Self { cluster_id: slot.cluster_id, ..self })?;
        let answer = slot.store.replace(KEY, self.revision, slot.key.seal(&text)).await?;
        ensure!(answer.succeeded, "another machine has written {KEY}");
        Ok(())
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
pub(crate) async fn carry_over(data: &Path) -> anyhow::Result<()> {
    let Some((slot, old)) = restored(data).await? else { return Ok(()) };
    old.save(&slot).await
}

/// After a restore on a new machine, deletes the key: a copy must not write among the original's
/// backups. Returns its schedule, unless the backup's settings name that, too.
pub(crate) async fn drop_restored(data: &Path) -> anyhow::Result<Option<Schedule>> {
    let Some((slot, old)) = restored(data).await? else { return Ok(None) };
    slot.store.delete(KEY).await?;
    Ok(old.unmerged())
}
