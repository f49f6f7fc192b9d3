//! Operator actions through the API: leadership transfers and membership changes.
//!
//! Each function reads the cluster, sends at most one change, and returns `Some` once the goal is
//! reached, so it is safe to retry after an indeterminate request.

use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use kijabi_proto::etcdserverpb as pb;

use crate::client::{self, Client, answer};
use crate::traffic::Shared;

const CALL_LIMIT: Duration = Duration::from_secs(5);

/// A client of the next member that is no learner, and the entry of `member` in that one's list.
async fn look_up(shared: &Shared, member: usize) -> Option<(Client, Option<pb::Member>)> {
    let (url, size) = (shared.cluster.read().await.peer_url(member), shared.endpoints.len());
    for other in member + 1..=member + size {
        let client = shared.connect(other % size).await?;
        let request = pb::MemberListRequest { linearizable: true };
        let listed = tokio::time::timeout(CALL_LIMIT, client.cluster().member_list(request)).await;
        if matches!(&listed, Ok(Err(status)) if status.message().ends_with("for learner")) {
            continue;
        }
        let members = listed.ok()?.ok()?.into_inner().members;
        return Some((client, members.into_iter().find(|it| it.peer_ur_ls.contains(&url))));
    }
    None
}

/// Asks for the removal of `member`, and waits at most `limit` for the answer.
pub(crate) async fn remove(shared: &Shared, member: usize, limit: Duration) -> Option<()> {
    let (client, Some(listed)) = look_up(shared, member).await? else { return Some(()) };
    let request = pb::MemberRemoveRequest { id: listed.id };
    answer(limit, client.cluster().member_remove(request)).await.map(drop)
}

pub(crate) async fn add(shared: &Shared, member: usize, is_learner: bool) -> Option<()> {
    let (client, None) = look_up(shared, member).await? else { return Some(()) };
    let peer_ur_ls = vec![shared.cluster.read().await.peer_url(member)];
    let request = pb::MemberAddRequest { peer_ur_ls, is_learner };
    answer(CALL_LIMIT, client.cluster().member_add(request)).await.map(drop)
}

pub(crate) async fn promote(shared: &Shared, member: usize) -> Option<()> {
    let (client, listed) = look_up(shared, member).await?;
    let pb::Member { id, is_learner: true, .. } = listed? else { return Some(()) };
    let request = pb::MemberPromoteRequest { id };
    answer(CALL_LIMIT, client.cluster().member_promote(request)).await.map(drop)
}

/// The first member to say that it leads.
pub(crate) async fn leader(shared: &Shared) -> Option<usize> {
    let asked = (0..shared.endpoints.len()).map(async |member| {
        let mut maintenance = shared.connect(member).await?.maintenance();
        let status = answer(CALL_LIMIT / 2, maintenance.status(pb::StatusRequest {})).await?;
        (status.header?.member_id == status.leader).then_some(member)
    });
    asked.collect::<FuturesUnordered<_>>().filter_map(std::future::ready).next().await
}

pub(crate) async fn lead(shared: &Shared, member: usize) -> Option<()> {
    let leader = leader(shared).await?;
    let status = client::status(&shared.endpoints[member]).await?;
    if leader == member {
        return Some(());
    }
    let request = pb::MoveLeaderRequest { target_id: status.header?.member_id };
    let client = shared.connect(leader).await?;
    answer(CALL_LIMIT / 2, client.maintenance().move_leader(request)).await.map(drop)
}
