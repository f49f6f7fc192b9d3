//! The state of a cluster's store as one machine can see it, with or without a quorum.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use kijabi_proto::etcdserverpb as pb;
use serde::Serialize;

use super::Access;
use super::client::Client;
use crate::run::servers::Servers;
use crate::setup::settings::Settings;

/// How long a member may take to answer.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// The store's members.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Survey {
    /// Whether a linearizable read succeeded.
    pub(crate) has_quorum: bool,
    /// Empty if no member answers.
    pub(crate) members: Vec<Member>,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Member {
    /// In hexadecimal.
    pub(crate) id: String,
    /// Empty if the member has never started.
    pub(crate) name: String,
    pub(crate) peer_urls: Vec<String>,
    pub(crate) is_learner: bool,
    /// `None` if the member does not answer.
    pub(crate) status: Option<Status>,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Status {
    pub(crate) is_leader: bool,
    pub(crate) applied_index: u64,
    /// Log entries that it has applied less than the most advanced member.
    pub(crate) lag: u64,
    pub(crate) revision: i64,
    pub(crate) size_bytes: i64,
    pub(crate) quota_bytes: i64,
    pub(crate) alarms: Vec<String>,
}

impl Survey {
    /// Asks this machine's member and all others that it knows of. `kijabi up` has no settings.
    pub(crate) async fn take(data: &Path, settings: Option<&Settings>) -> Self {
        let own = Access::of_machine(data);
        let others = settings.into_iter().flat_map(|settings| other_endpoints(data, settings));
        let all = std::iter::once(own.clone()).chain(others.map(|url| own.at(vec![url])));
        let all: Vec<Access> = all.collect();
        let lists = |linearizable| join_all(all.iter().map(move |it| members(it, linearizable)));
        let (agreed, local) = tokio::join!(lists(true), lists(false));
        let has_quorum = agreed.iter().any(Option::is_some);
        let mut found = agreed.into_iter().chain(local).flatten().next().unwrap_or_default();
        found.sort_by(|a, b| a.name.cmp(&b.name));
        let mut members = join_all(found.into_iter().map(|member| ask(&own, member))).await;
        let statuses = members.iter().filter_map(|member| member.status.as_ref());
        let newest = statuses.map(|status| status.applied_index).max().unwrap_or_default();
        for status in members.iter_mut().filter_map(|member| member.status.as_mut()) {
            status.lag = newest - status.applied_index;
        }
        Self { has_quorum, members }
    }

    /// How many voters answer, and how many there are.
    pub(crate) fn voters(&self) -> (usize, usize) {
        let voters = || self.members.iter().filter(|member| !member.is_learner);
        (voters().filter(|member| member.status.is_some()).count(), voters().count())
    }
}

/// Each machine with an API server has a member.
pub(crate) fn other_endpoints(data: &Path, settings: &Settings) -> Vec<String> {
    let Some(plane) = &settings.control_plane else { return Vec::new() };
    let known = Servers::new(data, None, &settings.node_name).known(&settings.api_servers);
    let others = known.into_iter().filter(|server| server.ip() != settings.node_ip);
    others
        .map(|it| format!("https://{}", SocketAddr::new(it.ip(), plane.store_client_port)))
        .collect()
}

async fn members(access: &Access, linearizable: bool) -> Option<Vec<pb::Member>> {
    let asked = async { Client::connect(access).await?.members(linearizable).await };
    tokio::time::timeout(ANSWER_MAX, asked).await.ok()?.ok()
}

async fn ask(own: &Access, member: pb::Member) -> Member {
    let status_at = async |access: &Access| {
        let asked = async { Client::connect(access).await?.status().await };
        let status = tokio::time::timeout(ANSWER_MAX, asked).await.ok()?.ok()?;
        let header = status.header.unwrap_or_default();
        let alarms = status.errors.iter().filter_map(|error| error.split_once("alarm:"));
        (header.member_id == member.id).then(|| Status {
            is_leader: status.leader == member.id,
            applied_index: status.raft_applied_index,
            lag: 0,
            revision: header.revision,
            size_bytes: status.db_size_in_use,
            quota_bytes: status.db_size_quota,
            alarms: alarms.map(|(_, name)| name.trim().to_owned()).collect(),
        })
    };
    let status = match status_at(own).await {
        Some(status) => Some(status),
        None => status_at(&own.at(member.client_ur_ls.clone())).await,
    };
    Member {
        id: format!("{:x}", member.id),
        name: member.name,
        peer_urls: member.peer_ur_ls,
        is_learner: member.is_learner,
        status,
    }
}
