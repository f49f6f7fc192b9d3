//! Proves that a source had the archive's keys at its last revision, before a chain goes on.
//!
//! A restored etcd can have the same cluster id, a higher Raft index and the same last event. Only
//! its keys tell, and only a snapshot gives them all at a cost that grows linearly.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kijabi_common::backoff::Retries;
use kijabi_common::clock::{self, Instant};
use kijabi_proto::etcdserverpb::WatchCreateRequest;
use kijabi_snapshot::{HashCheck, SnapshotFile};
use kijabi_store_client::{self as source, Connection, Head, Watch};

use super::contents::Contents;
use super::resume::Break;
use super::{Archiver, SNAPSHOT_AGAIN};
use crate::flags::Moment;
use crate::format::{AUTH_BY_NAMES, Header};
use crate::read::restore::restore;
use crate::snapshot::{self, Facts, path_of, work_file};

const WITNESS_TIMEOUT: Duration = Duration::from_secs(1);
/// After a failure. Nothing is archived meanwhile, and the source may compact.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// A member with an idle watch. While that is open, the member has not stopped to be restored.
pub(super) struct Witness {
    link: Connection,
    watch: Watch,
}

impl Witness {
    pub(super) async fn open(link: &Connection) -> Result<Self, source::Error> {
        let watch = link.watch_as_copy(WatchCreateRequest::default()).await?;
        Ok(Self { link: link.clone(), watch })
    }

    /// Whether it still runs, and serves under the same leader as the member that gave `head`.
    async fn vouches_for(&mut self, head: Head) -> bool {
        let Ok(Ok(own)) = tokio::time::timeout(WITNESS_TIMEOUT, self.link.head()).await else {
            return false;
        };
        // After the read, which would have found a broken connection.
        while let Some(received) = self.watch.next().now_or_never() {
            if received.is_err() {
                return false;
            }
        }
        own.cluster_id == head.cluster_id && own.raft_term == head.raft_term
    }
}

/// What one connection leaves for the proof of the next.
pub(super) struct Prover {
    /// The member that was followed, and the keys of the last segment that came from it.
    followed: Option<(Witness, Contents)>,
    failures: Retries,
    next_snapshot: Instant,
}

impl Prover {
    pub(super) fn new() -> Self {
        Self { followed: None, failures: SNAPSHOT_AGAIN.retries(), next_snapshot: clock::now() }
    }

    /// Spares the source a snapshot if only the destination or a single call has failed.
    pub(super) fn remember(&mut self, witness: Witness, mut contents: Contents) {
        contents.roll_back();
        self.followed = Some((witness, contents));
    }

    /// Returns the keys at the revision of `last`, if the source and the archive agree on them. A
    /// successor with another cluster id must also have the archive's users, or later ones.
    pub(super) async fn prove(
        &mut self,
        archiver: &Archiver,
        link: &Connection,
        head: Head,
        last: &Header,
        is_successor: bool,
    ) -> anyhow::Result<Result<Contents, Break>> {
        if let Some((mut witness, contents)) = self.followed.take()
            && contents.digest() == last.contents
            && witness.vouches_for(head).await
        {
            return Ok(Ok(contents));
        }
        tokio::time::sleep_until(self.next_snapshot).await;
        let started = clock::now();
        let compared = compare(archiver, link, last, is_successor).await;
        let mut pause = started.elapsed();
        if compared.is_ok() {
            self.failures.reset();
        } else {
            pause = pause.max(self.failures.failed().min(PAUSE_MAX));
        }
        self.next_snapshot = clock::now() + pause;
        compared
    }
}

async fn compare(
    archiver: &Archiver,
    link: &Connection,
    last: &Header,
    is_successor: bool,
) -> anyhow::Result<Result<Contents, Break>> {
    let revision = last.revision;
    let (file, facts) = snapshot::inspect(link, &archiver.options.work_dir).await?;
    anyhow::ensure!(facts.revision >= revision, "{} has sent an outdated snapshot", link.url);
    if facts.compacted > revision {
        return Ok(Err(Break::compacted(revision)));
    }
    if is_successor && (facts.raised > revision || !continues_users(last, &facts)) {
        return Ok(Err(Break::Restored("the source was restored".into())));
    }
    let contents = Contents::read(Arc::new(file), revision).await?;
    let expected = match last.contents {
        // A segment of 0.5.0 has no digest.
        0 => match replay(archiver, last).await {
            Ok(archived) => archived.digest(),
            Err(error) => {
                return Ok(Err(Break::Gap(format!("the source cannot be compared: {error:#}"))));
            }
        },
        digest => digest,
    };
    Ok(if contents.digest() == expected { Ok(contents) } else { Err(other_keys(revision)) })
}

/// Within a chain, a restore relies on the auth revision to grow with each change.
fn continues_users(last: &Header, facts: &Facts) -> bool {
    let seen = last.users.unwrap_or_default();
    (facts.users == seen.digest || facts.auth > seen.auth)
        && (last.auth & AUTH_BY_NAMES != 0 || facts.auth >= last.auth)
}

/// A gap may hide a restore, whose old timeline must be kept. The snapshot that ends the gap shows one
/// if it has an old record that the archive did not have.
pub(super) async fn examine_gap(
    archiver: &Archiver,
    snapshot: Arc<SnapshotFile>,
    last: &Header,
    why: Break,
) -> anyhow::Result<Break> {
    if matches!(why, Break::Restored(_)) {
        return Ok(why);
    }
    let left = Contents::read(snapshot, last.revision).await?;
    if left.digest() == last.contents {
        return Ok(why);
    }
    // A damaged archive needs its new chain all the more.
    let differs = replay(archiver, last).await.is_ok_and(|archived| !left.is_part_of(&archived));
    Ok(if differs { other_keys(last.revision) } else { why })
}

fn other_keys(revision: i64) -> Break {
    Break::Restored(format!(
        "the source was restored or replaced: it had other keys at revision {revision}"
    ))
}

/// The archive's own keys at the revision of `last`.
async fn replay(archiver: &Archiver, last: &Header) -> anyhow::Result<Contents> {
    let work_dir = &archiver.options.work_dir;
    let file = work_file(work_dir)?;
    let moment =
        Moment { to: None, to_revision: Some(last.revision), timeline: Some(last.timeline) };
    restore(&archiver.folder, moment, false, work_dir, file.try_clone()?).await?;
    let restored = SnapshotFile::open(&path_of(&file), HashCheck::Skipped)?;
    Contents::read(Arc::new(restored), last.revision).await
}
