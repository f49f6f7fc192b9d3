//! The cluster-wide backup schedule, which control plane machines follow unless they have their own.
//!
//! A machine with `backup` in its settings publishes it to a store key outside the Kubernetes API,
//! encrypted because of the bucket's credentials. It is valid only in the store it was written to:
//! a copy restored elsewhere must not write among the original's backups.

use std::path::{Path, PathBuf};
use std::time::Duration;

use kijabi_client::time;
use kijabi_common::tasks::Shutdown;
use kube::Client;
use serde::{Deserialize, Serialize};

use super::{BackupRunner, bucket, record};
use crate::cluster::access::Access;
use crate::cluster::store::Client as StoreClient;
use crate::machine::backup_location::{Location, Variables};
use crate::machine::layout;
use crate::machine::sealed::CertificateKey;
use crate::machine::settings::{Schedule, Settings};
use crate::process::say;

const KEY: &str = "/kijabi/schedule";
/// From which time, in seconds since 1970, a cluster without a schedule makes local backups.
const LOCAL_KEY: &str = "/kijabi/local-backups";
/// A backup of a cluster that is still empty would only hide its predecessor's.
const LOCAL_AFTER_SECONDS: i64 = 3_600;
const POLL_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Serialize, Deserialize)]
struct Published {
    cluster_id: u64,
    /// The leader election identity of the machine that published it.
    origin: String,
    schedule: Schedule,
}

struct Slot {
    store: StoreClient,
    key: CertificateKey,
    cluster_id: u64,
}

impl Slot {
    async fn open(data: &Path) -> anyhow::Result<Self> {
        let store = StoreClient::connect(&Access::of_machine(data)).await?;
        let cluster_id = store.status().await?.header.unwrap_or_default().cluster_id;
        Ok(Self {
            store,
            cluster_id,
            key: CertificateKey::of_cluster(&data.join(layout::PKI_DIR))?,
        })
    }

    async fn load(&self) -> anyhow::Result<Option<Published>> {
        let text = self.store.get(KEY).await?.and_then(|sealed| self.key.open(&sealed).ok());
        Ok(text.map(|text| serde_json::from_slice(&text)).transpose()?)
    }

    async fn save(&self, origin: String, schedule: Schedule) -> anyhow::Result<()> {
        let text =
            serde_json::to_vec(&Published { cluster_id: self.cluster_id, origin, schedule })?;
        self.store.put(KEY.as_bytes(), self.key.seal(&text), 0).await
    }

    /// The default schedule, if it has begun.
    async fn local(&self, data: &Path) -> anyhow::Result<Option<Schedule>> {
        let from = self.store.get(LOCAL_KEY).await?.and_then(|it| serde_json::from_slice(&it).ok());
        Ok(from.filter(|it: &i64| *it <= time::now().as_second()).map(|_| Schedule {
            folder: Location::File(data.join("backups")),
            s3: Variables::new(),
            every: "12h".to_owned(),
            keep: 5,
        }))
    }

    async fn clear(&self) -> anyhow::Result<()> {
        self.store.delete(KEY).await?;
        self.store.delete(record::KEY).await
    }
}

/// The role that makes scheduled backups.
#[derive(Clone)]
pub(crate) struct Backups {
    data: PathBuf,
    node_name: String,
    own: Option<Schedule>,
    client: Client,
    holder: String,
}

impl Backups {
    pub(crate) fn new(
        data: &Path,
        settings: &Settings,
        client: Client,
        holder: String,
    ) -> anyhow::Result<Self> {
        let own = settings.plane()?.backup.clone();
        own.as_ref().map(|schedule| super::every(&schedule.every)).transpose()?;
        Ok(Self {
            data: data.to_owned(),
            node_name: settings.node_name.clone(),
            own,
            client,
            holder,
        })
    }

    /// Follows the schedule as it changes, until `stop`.
    pub(crate) async fn run(self, stop: Shutdown) -> anyhow::Result<()> {
        let (slot, mut schedule) = (Slot::open(&self.data).await?, self.own.clone());
        while !stop.is_triggered() {
            let keeper =
                schedule.as_ref().map(|it| BackupRunner::new(it, &self.data, &self.node_name));
            let (keeper, turn) = (keeper.transpose()?, stop.child());
            let kept = async {
                if let Some(keeper) = keeper {
                    keeper.run(self.client.clone(), self.holder.clone(), turn.clone()).await;
                }
            };
            let changed = async {
                let next = tokio::select! {
                    () = stop.wait() => None,
                    next = self.other_than(&slot, schedule.as_ref()) => next,
                };
                turn.trigger();
                next
            };
            schedule = tokio::join!(kept, changed).1;
            if schedule.is_none() && !stop.is_triggered() {
                // A last backup may have been recorded since the schedule ended.
                slot.store.delete(record::KEY).await?;
            }
        }
        Ok(())
    }

    async fn other_than(&self, slot: &Slot, current: Option<&Schedule>) -> Option<Schedule> {
        let mut is_first = true;
        loop {
            match self.exchange(slot, is_first).await {
                Ok(next) if next.as_ref() != current => return next,
                Ok(_) => is_first = false,
                Err(error) => tracing::debug!("cannot share the backup schedule: {error:#}"),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Publishes or withdraws this machine's schedule, and returns the one to follow.
    async fn exchange(&self, slot: &Slot, is_first: bool) -> anyhow::Result<Option<Schedule>> {
        match (&self.own, slot.load().await?.filter(|it| it.cluster_id == slot.cluster_id)) {
            (Some(own), found) if is_first || found.is_none() => {
                slot.save(self.holder.clone(), own.clone()).await?;
            }
            (None, Some(found)) if found.origin == self.holder => slot.clear().await?,
            (None, Some(found)) if bucket::has_files(&found.schedule.s3) => {
                return Ok(Some(found.schedule));
            }
            (None, None) => return slot.local(&self.data).await,
            _ => {}
        }
        Ok(self.own.clone())
    }
}

/// The cluster's schedule, if the store is reachable.
pub(crate) async fn schedule(data: &Path) -> Option<Schedule> {
    let slot = Slot::open(data).await.ok()?;
    match slot.load().await.ok()?.filter(|it| it.cluster_id == slot.cluster_id) {
        Some(published) => Some(published.schedule),
        None => slot.local(data).await.ok()?,
    }
}

/// Lets a new cluster make local backups whenever it has no other schedule.
pub(crate) async fn begin_local(data: &Path) -> anyhow::Result<()> {
    let from = time::now().as_second() + LOCAL_AFTER_SECONDS;
    Slot::open(data).await?.store.put(LOCAL_KEY.as_bytes(), from.to_string().into(), 0).await
}

/// After an in-place recovery, carries the schedule over to the new store.
pub(crate) async fn carry_over(data: &Path) -> anyhow::Result<()> {
    let slot = Slot::open(data).await?;
    let Some(old) = slot.load().await? else { return Ok(()) };
    slot.save(old.origin, old.schedule).await
}

/// After a restore on a new machine, disables the backup's schedule and tells the user.
pub(crate) async fn drop_restored_schedule(data: &Path) -> anyhow::Result<()> {
    let slot = Slot::open(data).await?;
    let Some(old) = slot.load().await?.filter(|it| it.cluster_id != slot.cluster_id) else {
        return Ok(());
    };
    say(format_args!(
        "[restore] backups to {} are not resumed: see `kijabi settings set --backup-dir`",
        old.schedule.folder
    ));
    slot.clear().await
}

/// Runs `kijabi backup unschedule`.
pub(crate) async fn unschedule(data: &Path) -> anyhow::Result<()> {
    let (data, settings) = Settings::of_machine(data)?;
    anyhow::ensure!(
        settings.plane()?.backup.is_none(),
        "remove `backup` from {} and restart kijabi",
        Settings::path(&data).display()
    );
    let slot = Slot::open(&data).await?;
    slot.store.delete(LOCAL_KEY).await?;
    slot.clear().await?;
    say(format_args!("the schedule has ended, unless a machine has `backup` in its machine.yaml"));
    Ok(())
}
