//! Plans an undo. A plan depends only on the history and on the keys as they are now, so an undo that
//! was interrupted can be run again.

use std::collections::{BTreeSet, HashSet};
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use kijabi_archive::{History, Revisions};
use kijabi_bucket::Folder;

use crate::change::{Change, Reason, State};
use crate::feed::Feed;
use crate::ledger::Ledger;
use crate::store::Store;
use crate::{archived, txn};

/// What to take back.
#[derive(Debug)]
pub enum Selection {
    /// These revisions.
    Revisions(Revisions),
    /// Those from a time until another or until now, in milliseconds since 1970.
    Times(u64, Option<u64>),
}

/// What the user has asked for.
pub struct Request<'a> {
    /// What to take back.
    pub selection: Selection,
    /// The store's archive.
    pub archive: Option<&'a Folder>,
    /// Where the archive's snapshot is unpacked.
    pub work_dir: &'a Path,
    /// Whether the changes of those keys until now are taken back too.
    pub overwrites: bool,
    /// Whether to go on if some later revisions are neither archived nor in the store.
    pub allows_gap: bool,
}

/// The keys that some revisions have changed, and what will become of each.
pub struct Plan {
    /// The revisions, without an open end.
    pub revisions: Revisions,
    /// The store's revision when the plan was made.
    pub revision: i64,
    /// The store's cluster id.
    pub cluster_id: u64,
    /// The timeline and the archive, if one was read.
    pub archive: Option<String>,
    /// Which later revisions could not be seen.
    pub gap: Option<String>,
    /// In the order of their keys.
    pub changes: Vec<Change>,
    /// Whether one transaction can write them all.
    pub is_atomic: bool,
    pub(crate) store: Store,
    /// It stays open, so that no change between the plan and its writes goes unseen.
    pub(crate) feed: Feed,
}

impl Plan {
    /// Reads the history. It writes nothing.
    pub async fn new(mut store: Store, request: Request<'_>) -> anyhow::Result<Self> {
        let history = match request.archive {
            Some(folder) => Some(History::of_store(folder, store.cluster_id).await?),
            None => None,
        };
        let mut revisions = resolve(request.selection, history.as_ref()).await?;
        let head = store.head().await?;
        revisions.close(head);
        let last = revisions.last();
        ensure!(last <= head, "the store has no revision {last}: it is at revision {head}");
        // The first revision of a store has no keys.
        let before = (revisions.first() - 1).max(1);
        let compacted = store.compacted_past(before).await?;
        let history = history.filter(|it| compacted.is_some() || it.has(before));
        let mut ledger = Ledger::new(revisions.clone());
        let handover = match (&history, compacted) {
            (Some(history), _) => Some(
                archived::read(history, &mut store, &mut ledger, before, request.work_dir).await?,
            ),
            (None, Some(compacted)) => bail!(
                "the keys before revision {} are compacted: the store's history begins at revision \
                 {compacted}, so give its --archive",
                revisions.first()
            ),
            (None, None) => None,
        };
        let gap = handover.as_ref().filter(|it| it.compacted.is_some()).map(|it| it.gap());
        if let Some(gap) = gap.as_ref().filter(|_| !request.allows_gap) {
            bail!(
                "{gap}, so a key that was written and deleted again in between would come back. If an \
                 archiver is running, try again shortly; otherwise add --allow-gap"
            );
        }
        let start = handover.as_ref().map_or(before, |it| it.compacted.unwrap_or(it.end));
        let mut feed = Feed::after(start);
        let head = store.head().await?;
        feed.until(&mut store, head, |event| ledger.follow(event)).await?;
        ledger.complete(&store, start).await?;
        if let Some(handover) = &handover {
            handover.reconcile(&store, &mut ledger, feed.through).await?;
        }
        let mut plan = Self {
            revisions,
            revision: feed.through,
            cluster_id: store.cluster_id,
            archive: history.map(|it| it.describe()),
            gap,
            changes: ledger.into_changes(request.overwrites)?,
            is_atomic: true,
            store,
            feed,
        };
        plan.check_leases().await?;
        plan.is_atomic = txn::fits_one(&plan.store, plan.planned()).await?;
        Ok(plan)
    }

    /// The changes that are still to be written.
    pub fn planned(&self) -> impl Iterator<Item = &Change> {
        self.changes.iter().filter(|it| it.state == State::Planned)
    }

    /// Leaves the keys whose leases have ended.
    pub(crate) async fn check_leases(&mut self) -> anyhow::Result<()> {
        let lease = |change: &Change| change.to.as_ref().map(|it| it.lease).filter(|it| *it != 0);
        let ids: BTreeSet<i64> = self.planned().filter_map(lease).collect();
        let granted = self.store.member.granted(ids.into_iter().collect()).await;
        let granted = granted.context("cannot ask for the keys' leases")?;
        let alive: HashSet<i64> = granted.iter().map(|it| it.id).collect();
        for change in self.changes.iter_mut().filter(|it| it.state == State::Planned) {
            if let Some(id) = lease(change).filter(|it| !alive.contains(it)) {
                change.state = State::Left(Reason::LeaseEnded(id));
            }
        }
        Ok(())
    }
}

async fn resolve(selection: Selection, history: Option<&History>) -> anyhow::Result<Revisions> {
    let (since, until) = match selection {
        Selection::Revisions(revisions) => return Ok(revisions),
        Selection::Times(since, until) => (since, until),
    };
    let history =
        history.context("only an archive knows the times of revisions: give --archive")?;
    ensure!(until.is_none_or(|it| since < it), "--until must be after --since");
    let first = history.revision_at(since).await? + 1;
    let last = match until {
        Some(until) => history.revision_at(until).await?,
        None => i64::MAX,
    };
    ensure!(first <= last, "nothing was written between these times");
    Ok(Revisions::between(first, last))
}
