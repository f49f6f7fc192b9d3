//! Proposes the source's revisions as they arrive.

use std::time::Duration;

use kijabi_machine::Machine;
use kijabi_proto::mvccpb::event::EventType;
use kijabi_proto::standby::command::Change;
use kijabi_proto::standby::{self as pb, Part, Stage};
use kijabi_source::{self as source, Batch, Link, Revisions, revision_of};
use prost::Message as _;

use super::users::Gate;
use super::{Checked, history};
use crate::check;
use crate::error::Error;
use crate::leader::{Leader, Task};

/// How long a watch may be silent about revisions that the source is known to have.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Copies until the source has compacted what comes next.
pub(super) async fn copy(leader: &Leader, link: &Link, checked: &Checked) -> Result<(), Error> {
    let mut fragment = false;
    loop {
        // At the last revision, not after it. Earlier versions of etcd drop the deletions of the
        // compacted revision, so a watch that began there would miss them (etcd#18089).
        let resumed = leader.revision();
        let revisions = link.revisions(resumed, fragment).await?;
        let Err(error) = propose_all(leader, link, revisions, resumed, checked).await;
        match error {
            Error::Source(source::Error::Compacted) => return Ok(()),
            Error::Source(source::Error::TooLarge) if !fragment => fragment = true,
            Error::Source(gap @ source::Error::Gap { after, .. }) => {
                let is_compacted = link.compacted_above(after).await?.is_some();
                return if is_compacted { Ok(()) } else { Err(Error::Diverged(gap.to_string())) };
            }
            // A compaction since the last poll may have taken the revision's first event.
            Error::Diverged(why) => {
                let is_compacted = link.compacted_above(resumed - 1).await? == Some(resumed);
                return Err(if is_compacted {
                    Error::Transient(why)
                } else {
                    Error::Diverged(why)
                });
            }
            error => return Err(error),
        }
    }
}

async fn propose_all(
    leader: &Leader,
    link: &Link,
    mut revisions: Revisions,
    resumed: i64,
    checked: &Checked,
) -> Result<std::convert::Infallible, Error> {
    let (mut parts, mut bytes, mut is_first) = (0, 0, true);
    let mut gate = Gate::default();
    if leader.source_revision() <= resumed {
        leader.report(Task::Revisions, None);
    }
    loop {
        let is_behind = leader.source_revision() > leader.revision();
        let Batch { mut events, is_whole } =
            match tokio::time::timeout(SILENCE_MAX, revisions.next()).await {
                Ok(batch) => batch?,
                Err(_) if is_behind => {
                    return Err(Error::Transient("the source's watch is silent".into()));
                }
                Err(_) => continue,
            };
        let repeated = events.partition_point(|event| revision_of(event) == resumed);
        if std::mem::take(&mut is_first) {
            history::check_repeated(&leader.replica, &events[..repeated])?;
            let _ = checked.set(());
        }
        events.drain(..repeated);
        let Some(last) = events.last().map(revision_of) else { continue };
        gate.pass(leader, link, last).await?;
        bytes += events.iter().map(|event| event.encoded_len() as u64).sum::<u64>();
        // Deletions are the source's way out of a full quota.
        if events.iter().any(|event| event.r#type() == EventType::Put) {
            check_room(leader, leader.replica.read(Machine::live_bytes) + bytes)?;
        }
        if is_whole {
            leader.propose(Change::Revisions(pb::Revisions { parts, events })).await?;
            (parts, bytes) = (0, 0);
            leader.report(Task::Revisions, None);
        } else {
            let part = Some(Part { events, rows: Vec::new() });
            leader.propose(Change::Stage(Stage { number: parts, part })).await?;
            parts += 1;
        }
    }
}

/// Checks that the cluster can hold a copy of `bytes`.
pub(super) fn check_room(leader: &Leader, bytes: u64) -> Result<(), Error> {
    if !leader.replica.has_disk_space() {
        return Err(Error::Blocked("the standby's disk is full".into()));
    }
    check::quota(leader.replica.config(), bytes)
}
