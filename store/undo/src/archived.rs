//! Reads revisions from an archive, and makes sure that they are the running store's.
//!
//! A cluster id does not prove that: etcd derives it from the peer URLs and the token, so two stores
//! with default flags have the same, and so has one that was emptied or restored.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;

use anyhow::{anyhow, bail, ensure};
use bytes::Bytes;
use kijabi_archive::History;
use kijabi_proto::etcdserverpb::RangeRequest;
use kijabi_proto::mvccpb::{Event, KeyValue};
use kijabi_store_client::Error;

use crate::change::{key_of, put_of};
use crate::ledger::Ledger;
use crate::store::Store;

/// How many of the archive's latest records are compared, within the range and again outside it.
const WITNESSES_MAX: usize = 4;
const SAMPLE_KEYS_MAX: i64 = 256;

/// Where the archive ends and the store's own history takes over.
pub(crate) struct Handover {
    /// The archive's last revision.
    pub(crate) end: i64,
    /// The store's compacted revision, if that is later. Nothing has the events in between.
    pub(crate) compacted: Option<i64>,
    archive: String,
    fault: Option<String>,
}

/// Notes the keys as they were at `before`, and all of the archive's events after that.
pub(crate) async fn read(
    history: &History,
    store: &mut Store,
    ledger: &mut Ledger,
    before: i64,
    work_dir: &Path,
) -> anyhow::Result<Handover> {
    // The keys are found first, so that no other value of the range has to be kept.
    let last = ledger.revisions.last();
    let found = history
        .replay(before, last, |event, _| {
            if store.contains(key_of(event)) {
                ledger.announce(event);
            }
        })
        .await?;
    let until = if found.revision < last { found.revision } else { i64::MAX };
    let mut witnesses = [VecDeque::new(), VecDeque::new()];
    let mut unseen = sample(store).await?;
    let reached = history
        .replay_with_keys(before, until, work_dir, |event, _| {
            let is_within = store.contains(key_of(event));
            remember(&mut witnesses[usize::from(is_within)], event);
            if put_of(event).is_some_and(|it| unseen.get(&it.key) == Some(&it.create_revision)) {
                unseen.remove(key_of(event));
            }
            if is_within {
                ledger.note(event);
            }
        })
        .await?;
    let fault = found.fault.or(reached.fault);
    let mut handover =
        Handover { end: reached.revision, compacted: None, archive: history.describe(), fault };
    if handover.end < before.max(found.revision) {
        bail!("{} cannot be read: {}", handover.archive, handover.fault.unwrap_or_default());
    }
    let head = store.head().await?;
    if head < handover.end {
        return Err(handover.foreign(&format!("the store is only at revision {head}")));
    }
    handover.compacted = store.compacted_past(handover.end).await?;
    for witness in witnesses.iter().flatten() {
        handover.check(store, witness).await?;
    }
    // A gap explains any key that the store lacks, but no old one that the archive lacks.
    if let Some((key, _)) = unseen.iter().find(|(_, created)| **created <= handover.end) {
        return Err(handover.differs(key));
    }
    let Some(compacted) = handover.compacted else { return Ok(handover) };
    ensure!(last <= handover.end, "{}", handover.gap());
    // The archive may go on after the gap, and show later changes that the store has compacted.
    let mut noted = handover.end;
    for base in history.snapshot_revisions() {
        if (noted..compacted).contains(&base) {
            noted = history.replay(base, compacted, |event, _| ledger.note(event)).await?.revision;
        }
    }
    Ok(handover)
}

/// The first keys of the range and, if the user may read them, of the store, with their create revisions.
async fn sample(store: &Store) -> Result<BTreeMap<Bytes, i64>, Error> {
    let all = Bytes::from_static(&[0]);
    let mut created = BTreeMap::new();
    for (key, range_end) in [(store.key.clone(), store.range_end.clone()), (all.clone(), all)] {
        let limit = SAMPLE_KEYS_MAX;
        let request = RangeRequest { key, range_end, limit, keys_only: true, ..Default::default() };
        let records = match store.range(request).await {
            Err(Error::Denied { .. }) => continue,
            response => response?.kvs,
        };
        created.extend(records.into_iter().map(|it| (it.key, it.create_revision)));
    }
    Ok(created)
}

/// Keeps the latest records that no later event has replaced.
fn remember(witnesses: &mut VecDeque<KeyValue>, event: &Event) {
    witnesses.retain(|it| it.key != key_of(event));
    witnesses.extend(put_of(event).cloned());
    if witnesses.len() > WITNESSES_MAX {
        witnesses.pop_front();
    }
}

impl Handover {
    /// Says which revisions neither side has.
    pub(crate) fn gap(&self) -> String {
        let Self { end, archive, .. } = self;
        let fault = self.fault.as_ref().map(|it| format!(" ({it})")).unwrap_or_default();
        let compacted = self.compacted.unwrap_or(*end);
        format!(
            "{archive} breaks off at revision {end}{fault}, and the store has compacted revision \
             {compacted}"
        )
    }

    fn foreign(&self, evidence: &str) -> anyhow::Error {
        anyhow!(
            "{} is the archive of another store, or this one was restored or emptied: {evidence}",
            self.archive
        )
    }

    fn differs(&self, key: &[u8]) -> anyhow::Error {
        self.foreign(&format!("they differ in the key {}", key.escape_ascii()))
    }

    /// Whether the revisions that nothing has can explain a key that is absent or was written then.
    fn gap_explains(&self, written: Option<i64>) -> bool {
        self.compacted.is_some() && written.is_none_or(|it| it > self.end)
    }

    async fn check(&self, store: &Store, witness: &KeyValue) -> anyhow::Result<()> {
        let revision = if self.compacted.is_some() { 0 } else { self.end };
        let request = RangeRequest { key: witness.key.clone(), revision, ..Default::default() };
        let found = match store.range(request).await {
            Err(Error::Denied { .. }) => return Ok(()),
            response => response?.kvs.pop(),
        };
        if found.as_ref() == Some(witness) || self.gap_explains(found.map(|it| it.mod_revision)) {
            return Ok(());
        }
        Err(self.differs(&witness.key))
    }

    /// Compares the ledger's keys with the store's at the revision that the ledger has reached.
    pub(crate) async fn reconcile(
        &self,
        store: &Store,
        ledger: &mut Ledger,
        revision: i64,
    ) -> anyhow::Result<()> {
        let keys: Vec<Bytes> = ledger.entries.keys().cloned().collect();
        let records = store.records(&keys, revision).await?;
        for ((key, entry), record) in ledger.entries.iter_mut().zip(records) {
            let written = record.as_ref().map(|it| it.mod_revision);
            let content = record.map(|it| it.content);
            if entry.now == content && written.is_none_or(|it| it == entry.revision) {
                continue;
            }
            if !self.gap_explains(written) {
                return Err(self.differs(key));
            }
            entry.has_later = true;
            entry.now = content;
            entry.revision = written.unwrap_or(0);
        }
        Ok(())
    }
}
