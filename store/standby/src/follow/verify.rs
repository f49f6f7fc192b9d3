//! Compares the hashes of the copy and the source. They agree only at the same compacted revision,
//! so the source's compactions are repeated here.

use std::time::Duration;

use kijabi_common::clock;
use kijabi_machine::Machine;
use kijabi_proto::etcdserverpb::RangeRequest;
use kijabi_proto::standby::Verified;
use kijabi_proto::standby::command::Change;
use kijabi_server::standby::ReplicaError;
use kijabi_store_client::{self as source, ALL, Connection};

use crate::error::Error;
use crate::leader::Leader;

/// Comparisons in a row that must differ.
const DIFFERENCES: usize = 2;

enum Comparison {
    Agree(i64),
    Differ(String),
    /// A compaction came in between.
    Void,
}

/// Repeats the source's compaction, unless the copy has done so or has not got that far.
pub(crate) async fn compact(leader: &Leader, revision: i64) -> Result<(), Error> {
    if !leader.replica.read(|it| (it.compacted_revision() + 1..=it.revision()).contains(&revision))
    {
        return Ok(());
    }
    match leader.propose(Change::Compact(revision)).await {
        // Another task was faster.
        Err(Error::Replica(ReplicaError::Failed(_)))
            if leader.replica.read(Machine::compacted_revision) >= revision =>
        {
            Ok(())
        }
        result => result,
    }
}

/// Compares, and records an agreement. Returns `false` if it has to be done again. Adds the time
/// that the source took to `hashing`.
pub(crate) async fn verify(
    leader: &Leader,
    link: &Connection,
    hashing: &mut Duration,
) -> Result<bool, Error> {
    let mut difference = String::new();
    for _ in 0..DIFFERENCES {
        match compare(leader, link, hashing).await {
            Ok(Comparison::Agree(revision)) => {
                let verified = Verified { revision, time_ms: clock::wall_ms() };
                return leader.propose(Change::Verified(verified)).await.map(|()| true);
            }
            Ok(Comparison::Differ(how)) => difference = how,
            Ok(Comparison::Void) | Err(Error::Source(source::Error::Compacted)) => {
                return Ok(false);
            }
            Err(error) => return Err(error),
        }
    }
    Err(Error::Diverged(difference))
}

async fn compare(
    leader: &Leader,
    link: &Connection,
    hashing: &mut Duration,
) -> Result<Comparison, Error> {
    let (revision, compacted) = leader.replica.read(|it| (it.revision(), it.compacted_revision()));
    // Now the source's member has that revision too.
    leader.observe(link).await?;
    // For the compacted revision itself, etcd refuses or answers from before the compaction.
    let (requested, started) = (if revision > compacted { revision } else { 0 }, clock::now());
    let theirs = link.hash(requested).await?;
    *hashing += started.elapsed();
    let revision = theirs.hash_revision;
    // The copy may need a new seed, which waits for this comparison.
    if theirs.compact_revision > leader.revision() {
        return Ok(Comparison::Void);
    }
    leader.reach(revision).await?;
    compact(leader, theirs.compact_revision).await?;
    let restored = Some(leader.replica.record().restored).filter(|it| *it > 0);
    let mut ours = leader.replica.hash(revision, restored).await?;
    // A Kijabi may write an empty row into its snapshot too, but does not hash it.
    if restored.is_some() && ours.is_some_and(|it| it.hash != theirs.hash) {
        ours = leader.replica.hash(revision, None).await?;
    }
    let Some(ours) = ours.filter(|it| it.compacted == theirs.compact_revision) else {
        return Ok(Comparison::Void);
    };
    // Without a live key, the hash includes the rows that a compaction has yet to delete.
    let all = RangeRequest { key: ALL, range_end: ALL, revision, ..RangeRequest::default() };
    let is_empty = || leader.replica.read(|it| it.range_count(&all) == 0);
    if ours.hash == theirs.hash
        || (ours.compacted > 0 && is_empty() && link.is_empty_at(revision).await?)
    {
        return Ok(Comparison::Agree(revision));
    }
    Ok(Comparison::Differ(format!(
        "the hashes differ at revision {revision}: {} has {}, and the copy {}",
        link.url, theirs.hash, ours.hash
    )))
}
