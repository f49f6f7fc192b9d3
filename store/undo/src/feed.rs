//! Follows the events of one range of keys, and knows up to which revision it has them all.
//!
//! The client's follower knows that from the lack of gaps, so it needs rights on all keys. This one
//! asks for the watch's progress. An etcd that answers that wrongly is judged by its batches instead,
//! and a proxy that does not answer by its silence.

use std::time::Duration;

use anyhow::{bail, ensure};
use kijabi_common::clock::{self, Instant};
use kijabi_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use kijabi_proto::mvccpb::Event;
use kijabi_store_client::{Error, Watch, revision_of};
use tonic::Status;

use crate::store::{SCAN_TIMEOUT, Store};

const PROGRESS_POLL: Duration = Duration::from_millis(50);
/// etcd serves the watchers that are behind every 100 ms.
const SILENCE: Duration = Duration::from_millis(400);
/// When a server is tested for whether it reports progress at all, and how long it has for that.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);
/// A response of etcd with fewer revisions has all up to the revision in its header.
const OLD_ETCD_BATCH_REVISIONS: usize = 1_000;

pub(crate) struct Feed {
    /// Every event up to this revision has been returned.
    pub(crate) through: i64,
    /// `None` until it is opened, or opened again.
    watch: Option<Watch>,
    url: String,
    proof: Proof,
    /// Whether this watch has reached the store's revision, so that a compaction takes nothing from it.
    has_caught_up: bool,
}

/// What shows that no event up to a revision is missing, if no later one comes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Proof {
    /// A report of progress, if the server gives any. The watch was opened at this time.
    Untested(Instant),
    Progress,
    /// A batch that is not full, or else silence.
    Batch,
    Silence,
}

impl Feed {
    pub(crate) fn after(revision: i64) -> Self {
        Self {
            through: revision,
            watch: None,
            url: String::new(),
            proof: Proof::Silence,
            has_caught_up: false,
        }
    }

    /// Visits every event up to a revision that the store has reached, and perhaps some later ones.
    /// Afterwards the watch is open.
    pub(crate) async fn until(
        &mut self,
        store: &mut Store,
        revision: i64,
        mut visit: impl FnMut(&Event),
    ) -> anyhow::Result<()> {
        let mut advanced = clock::now();
        // Whether the keys show that events must come, once that was asked.
        let mut is_due = None;
        while self.through < revision || self.watch.is_none() {
            let before = self.through;
            match self.step(store, revision, &mut is_due).await {
                Ok(events) => events.iter().for_each(&mut visit),
                Err(Error::Compacted) => {
                    bail!("the store has compacted revision {} meanwhile", self.through + 1)
                }
                Err(error) => {
                    self.watch = None;
                    is_due = None;
                    store.recover(error).await?;
                }
            }
            if self.through > before {
                advanced = clock::now();
                is_due = None;
            }
            ensure!(
                advanced.elapsed() < SCAN_TIMEOUT,
                "{}: its watch does not get to revision {revision}",
                store.member.url
            );
        }
        self.has_caught_up = true;
        Ok(())
    }

    async fn step(
        &mut self,
        store: &Store,
        revision: i64,
        is_due: &mut Option<bool>,
    ) -> Result<Vec<Event>, Error> {
        let Some(watch) = &self.watch else {
            self.open(store).await?;
            return Ok(Vec::new());
        };
        let asks = matches!(self.proof, Proof::Untested(_) | Proof::Progress);
        if asks {
            watch.request_progress();
        }
        let pause = if asks { PROGRESS_POLL } else { SILENCE };
        if let Ok(events) = tokio::time::timeout(pause, self.next()).await {
            return events;
        }
        if let Proof::Untested(since) = self.proof
            && since.elapsed() > PROGRESS_TIMEOUT
        {
            self.proof = test_progress(store).await?;
        }
        match is_due {
            None if !asks => {
                let from = match store.compacted_past(self.through).await? {
                    Some(compacted) if self.has_caught_up => compacted,
                    _ => self.through,
                };
                *is_due = Some(store.differs(self.through, from, revision.max(from)).await?);
                // etcd creates no watcher while it reads the events for another one.
                create(store, WatchCreateRequest::default()).await?;
            }
            // It says nothing if there is no event. One that is only late still arrives.
            Some(false) => self.through = revision,
            _ => {}
        }
        Ok(Vec::new())
    }

    async fn open(&mut self, store: &Store) -> Result<(), Error> {
        self.has_caught_up = false;
        self.proof = match store.member.status().await {
            Ok(status) if is_old_etcd(&status.version) => Proof::Batch,
            // Only later releases refuse it.
            Ok(_) | Err(Error::Denied { .. }) => Proof::Untested(clock::now()),
            Err(error) => return Err(error),
        };
        // etcd before 3.6 lets a watch begin at the compacted revision, but drops its deletions.
        if store.compacted_past(self.through).await?.is_some() {
            return Err(Error::Compacted);
        }
        let request = WatchCreateRequest { start_revision: self.through + 1, ..Default::default() };
        self.watch = Some(create(store, request).await?);
        self.url.clone_from(&store.member.url);
        Ok(())
    }

    /// The events of the next response. After a failure it waits for ever, until [`Self::until`] has
    /// opened the watch again. It may be cancelled.
    pub(crate) async fn next(&mut self) -> Result<Vec<Event>, Error> {
        let Some(watch) = &mut self.watch else { return std::future::pending().await };
        let received = watch.next().await.and_then(|it| checked(&self.url, it));
        let response = received.inspect_err(|_| self.watch = None)?;
        let revisions = response.events.chunk_by(|a, b| revision_of(a) == revision_of(b)).count();
        let is_complete = match revisions {
            0 => self.proof != Proof::Batch,
            _ => self.proof == Proof::Batch && revisions < OLD_ETCD_BATCH_REVISIONS,
        };
        if is_complete {
            self.through = self.through.max(response.header.unwrap_or_default().revision);
        }
        self.through = self.through.max(response.events.last().map_or(0, revision_of));
        Ok(response.events)
    }
}

/// Opens a watch of the store's keys, and awaits its first response.
async fn create(store: &Store, request: WatchCreateRequest) -> Result<Watch, Error> {
    let url = &store.member.url;
    let request = WatchCreateRequest {
        key: store.key.clone(),
        range_end: store.range_end.clone(),
        ..request
    };
    let mut watch = store.member.watch(request).await?;
    let created = tokio::time::timeout(SCAN_TIMEOUT, watch.next()).await;
    checked(url, created.map_err(|_| Error::failed(url, "it creates no watch"))??)?;
    Ok(watch)
}

/// A watch that begins now is not behind, so a server that reports progress does so at once.
async fn test_progress(store: &Store) -> Result<Proof, Error> {
    let mut watch = create(store, WatchCreateRequest::default()).await?;
    let begun = clock::now();
    while begun.elapsed() < PROGRESS_TIMEOUT {
        watch.request_progress();
        if let Ok(response) = tokio::time::timeout(SILENCE, watch.next()).await
            && checked(&store.member.url, response?)?.events.is_empty()
        {
            return Ok(Proof::Progress);
        }
    }
    Ok(Proof::Silence)
}

fn checked(url: &str, response: WatchResponse) -> Result<WatchResponse, Error> {
    if response.compact_revision > 0 {
        Err(Error::Compacted)
    } else if response.canceled {
        Err(Error::of(url, &Status::unknown(response.cancel_reason)))
    } else {
        Ok(response)
    }
}

/// Whether it reports progress before it has sent the events, as kube-apiserver knows it to.
fn is_old_etcd(version: &str) -> bool {
    let numbers: Vec<u32> = version.split(['.', '-']).map_while(|it| it.parse().ok()).collect();
    matches!(numbers[..], [3, 0..=3, ..] | [3, 4, 0..=30, ..] | [3, 5, 0..=12, ..])
}
