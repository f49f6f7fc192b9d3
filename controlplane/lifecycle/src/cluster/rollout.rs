//! The cluster's settings in the store, and the state of the rolling restart that applies a change.
//!
//! Both are one value, written by compare-and-swap. Machines take their turns on their own, so a
//! change completes or rolls back even if the command dies. The key is outside the Kubernetes API,
//! and encrypted with a key that only control plane machines have.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use kijabi_proto::EtcdError;
use kijabi_store_client::Connection;
use serde::{Deserialize, Serialize};

use super::access;
use crate::machine::applied::Document;
use crate::machine::layout;
use crate::machine::sealed::CertificateKey;

pub const KEY: &str = "/kijabi/settings";
/// A machine that has not ended its turn by then counts as failed. Its own trial ends sooner.
pub const TURN_TIMEOUT: Duration = Duration::from_secs(220);

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Rollout {
    pub settings: Document,
    /// The new settings, committed once they work on all machines in the queue.
    pub next: Option<Document>,
    /// Only the first machine may restart.
    pub queue: Vec<String>,
    /// The machines that have `next`.
    done: Vec<String>,
    /// Why the last change was rolled back.
    pub failure: Option<String>,
    /// The store that this rollout belongs to.
    cluster_id: u64,
}

impl Rollout {
    pub fn new(settings: Document) -> Self {
        Self { settings, ..Self::default() }
    }

    /// What the machine whose turn it is has to apply.
    pub fn wanted(&self) -> &Document {
        self.next.as_ref().unwrap_or(&self.settings)
    }

    /// Whether it was read from a store that a recovery has made, and is not yet written there.
    pub fn is_recovered(&self) -> bool {
        self.cluster_id == 0
    }

    /// After a failure, the machines that have the change are queued to roll back.
    pub fn end_turn(&mut self, failure: Option<&str>) {
        let machine = self.queue.remove(0);
        let Some(next) = self.next.take() else { return };
        if let Some(why) = failure {
            self.failure = Some(format!("stopped at {machine}: {why}"));
            self.queue = std::mem::take(&mut self.done);
        } else if self.queue.is_empty() {
            *self = Self::new(next);
        } else {
            self.done.push(machine);
            self.next = Some(next);
        }
    }
}

/// Whether a write has failed at the store's quota.
pub fn is_full(error: &anyhow::Error) -> bool {
    error.downcast_ref::<kijabi_store_client::Error>().is_some_and(|it| it.is(EtcdError::NoSpace))
}

/// A handle on the rollout's key, through this machine's member.
pub struct Slot {
    pub store: Connection,
    pub key: CertificateKey,
    /// As of the last read.
    pub cluster_id: u64,
    /// The revision last read or written; 0 if the key does not exist.
    pub revision: i64,
}

impl Slot {
    pub async fn open(data: &Path) -> anyhow::Result<Self> {
        let store = access::own_member(data).await?;
        let key = CertificateKey::of_cluster(&data.join(layout::PKI_DIR))?;
        Ok(Self { store, key, cluster_id: 0, revision: 0 })
    }

    /// Needs a quorum. `None` also if it was sealed with another `sa.key`.
    pub async fn read(&mut self) -> anyhow::Result<Option<Rollout>> {
        let found = self.store.read(KEY).await;
        let found = found.context("cannot read the cluster's settings")?;
        self.cluster_id = found.header.unwrap_or_default().cluster_id;
        self.revision = found.kvs.first().map_or(0, |it| it.mod_revision);
        let Some(text) = found.kvs.first().and_then(|it| self.key.open(&it.value).ok()) else {
            return Ok(None);
        };
        let rollout: Rollout = serde_json::from_slice(&text).context(KEY)?;
        // A recovery ends the change that was under way.
        let is_current = rollout.cluster_id == self.cluster_id;
        Ok(Some(if is_current { rollout } else { Rollout::new(rollout.settings) }))
    }

    /// Fails if another machine has written since [`Self::read`].
    pub async fn write(&mut self, rollout: &mut Rollout) -> anyhow::Result<()> {
        rollout.cluster_id = self.cluster_id;
        let sealed = self.key.seal(&serde_json::to_vec(rollout)?);
        let answer = self.store.replace(KEY, self.revision, sealed).await;
        let answer = answer.context("cannot write the cluster's settings")?;
        ensure!(answer.succeeded, "another machine is changing settings");
        self.revision = answer.header.unwrap_or_default().revision;
        Ok(())
    }
}
