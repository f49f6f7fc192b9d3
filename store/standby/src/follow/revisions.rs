//! Proposes the source's revisions as they arrive.

use std::convert::Infallible;

use kijabi_machine::Machine;
use kijabi_proto::mvccpb::event::EventType;
use kijabi_proto::standby::command::Change;
use kijabi_proto::standby::{self as pb, Part, Stage};
use kijabi_store_client::{self as source, Batch, Connection, FirstEvent, Follower, revision_of};
use prost::Message as _;

use super::users::Gate;
use super::{Checked, history};
use crate::check;
use crate::error::Error;
use crate::leader::{Leader, Task};

/// Copies until the source has compacted what comes next. `seeded` continues a new seed.
pub(super) async fn copy(
    leader: &Leader,
    link: &Connection,
    seeded: Option<Follower>,
    checked: &Checked,
) -> Result<(), Error> {
    let resumed = leader.revision();
    if leader.source_revision() <= resumed {
        leader.report(Task::Revisions, None);
    }
    let copying = async {
        let follower = match seeded {
            Some(follower) => follower,
            None => resume(leader, link, resumed, checked).await?,
        };
        propose_all(leader, link, follower, checked).await
    };
    match copying.await {
        Err(Error::Source(source::Error::Compacted)) => Ok(()),
        Err(error) => Err(error),
    }
}

async fn resume(
    leader: &Leader,
    link: &Connection,
    revision: i64,
    checked: &Checked,
) -> Result<Follower, Error> {
    let first = history::first_event(&leader.replica, revision)?;
    let is_comparable = matches!(first, FirstEvent::Known(_));
    let mut follower = link.follow(revision, first);
    if is_comparable {
        follower.confirm().await?;
        let _ = checked.set(());
    }
    Ok(follower)
}

async fn propose_all(
    leader: &Leader,
    link: &Connection,
    mut follower: Follower,
    checked: &Checked,
) -> Result<Infallible, Error> {
    let mut parts = 0;
    let mut bytes = 0;
    let mut gate = Gate::default();
    loop {
        let Batch { events, is_whole } = follower.next().await?;
        let _ = checked.set(());
        let last = events.last().map(revision_of).expect("a batch has events");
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
