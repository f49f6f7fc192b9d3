//! Collects the status of all store members, with or without a quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use kijabi_proto::etcdserverpb as pb;
use kijabi_store_client::Client;
use serde::Serialize;

use super::access;
use super::peer_port::{self, Peer};
use crate::machine::address_state::AddressState;
use crate::machine::servers::Servers;
use crate::machine::settings::Settings;

/// How long a member may take to answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The store's members.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Survey {
    /// Whether a linearizable read succeeded.
    pub has_quorum: bool,
    /// Empty if no member answers.
    pub members: Vec<Member>,
    /// Machines whose peer port is open but identifies no member, each with the reason.
    pub unidentified: BTreeMap<SocketAddr, String>,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Member {
    /// In hexadecimal.
    pub id: String,
    /// Empty if the member has never started.
    pub name: String,
    pub peer_urls: Vec<String>,
    pub is_learner: bool,
    /// `None` if the member does not answer clients.
    pub status: Option<Status>,
    /// `None` if it does not answer on its peer port.
    pub log: Option<LogEnd>,
    /// Its peer port, if this machine cannot connect to that.
    #[serde(skip)]
    pub closed_port: Option<SocketAddr>,
}

/// The last entry of a Raft log. The greater one is more up to date, as in an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct LogEnd {
    pub term: u64,
    pub index: u64,
}

/// What each peer port has answered.
type Peers = BTreeMap<SocketAddr, anyhow::Result<Option<Peer>>>;

impl Member {
    pub fn runs(&self) -> bool {
        self.status.is_some() || self.log.is_some()
    }

    pub fn address(&self) -> Option<SocketAddr> {
        self.peer_urls.iter().find_map(|url| peer_port::address(url))
    }
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    pub is_leader: bool,
    pub applied_index: u64,
    /// How many applied entries it is behind the most advanced member.
    pub lag: u64,
    pub revision: i64,
    pub size_bytes: i64,
    pub quota_bytes: i64,
    pub alarms: Vec<String>,
}

impl Survey {
    /// Asks this machine's member and all others that it knows of. `kijabi up` has no settings.
    pub async fn take(data: &Path, settings: Option<&Settings>) -> Self {
        let own = access::of_machine(data);
        let others = settings.into_iter().flat_map(|settings| other_endpoints(data, settings));
        let all = std::iter::once(own.clone()).chain(others.map(|url| own.at(vec![url])));
        let all: Vec<Client> = all.collect();
        let lists = |linearizable| join_all(all.iter().map(move |it| members(it, linearizable)));
        let known = settings.map(|it| peer_addresses(data, it)).unwrap_or_default();
        let (agreed, local, mut peers) =
            tokio::join!(lists(true), lists(false), ask_peers(data, known));
        let has_quorum = agreed.iter().any(Option::is_some);
        let served = agreed.into_iter().chain(local).flatten().next();
        let mut found = served.unwrap_or_default();
        if !has_quorum {
            // A member that was down for long does not know the newer ones.
            for member in peers.values().flatten().flatten().flat_map(|peer| &peer.members) {
                if found.iter().all(|known| known.id != member.id) {
                    found.push(member.clone());
                }
            }
        }
        found.sort_by(|a, b| a.name.cmp(&b.name));
        let more = found.iter().filter_map(peer_port::address_of);
        let more = more.filter(|at| settings.is_some() && !peers.contains_key(at)).collect();
        let logs = async {
            peers.extend(ask_peers(data, more).await);
            join_all(found.iter().map(|member| log_end(&peers, member))).await
        };
        let asked = join_all(found.iter().map(|member| ask(&own, member.clone())));
        let (mut members, logs) = tokio::join!(asked, logs);
        for (member, log) in members.iter_mut().zip(logs) {
            member.log = log;
            member.closed_port =
                member.address().filter(|at| matches!(peers.get(at), Some(Ok(None))));
        }
        let statuses = members.iter().filter_map(|member| member.status.as_ref());
        let newest = statuses.map(|status| status.applied_index).max().unwrap_or_default();
        for status in members.iter_mut().filter_map(|member| member.status.as_mut()) {
            status.lag = newest - status.applied_index;
        }
        peers.retain(|at, _| settings.is_some_and(|own| own.node_ip != at.ip()));
        Self { has_quorum, unidentified: unidentified(peers, &members), members }
    }

    /// The member with the most complete log.
    pub fn most_advanced(&self) -> Option<&Member> {
        self.members.iter().filter(|it| it.log.is_some()).max_by_key(|it| it.log)
    }

    /// How many entries a member is behind. Without a quorum its log counts, which a recovery keeps.
    pub fn lag(&self, member: &Member) -> Option<u64> {
        let applied = member.status.as_ref().map(|status| status.lag);
        let logs = member.log.zip(self.most_advanced().and_then(|best| best.log));
        let logged =
            logs.map(|(own, best)| best.index.saturating_sub(own.index).max((own < best).into()));
        if self.has_quorum { applied.or(logged) } else { logged.or(applied) }
    }

    /// How many voters answer, and how many there are.
    pub fn voters(&self) -> (usize, usize) {
        let voters = || self.members.iter().filter(|member| !member.is_learner);
        (voters().filter(|member| member.runs()).count(), voters().count())
    }
}

/// Each machine with an API server has a member.
pub fn other_endpoints(data: &Path, settings: &Settings) -> Vec<String> {
    let Some(plane) = &settings.control_plane else { return Vec::new() };
    let known = Servers::new(data, None, &settings.node_name).known(&settings.api_servers);
    let mut others: Vec<_> = known.iter().map(SocketAddr::ip).collect();
    // Those that stopped before this machine are no longer among the API servers.
    let state = AddressState::load(data);
    for member in state.store.iter().flat_map(|store| &store.peers).map(SocketAddr::ip) {
        if !others.contains(&member) && !state.former.contains(&member) {
            others.push(member);
        }
    }
    let others = others.into_iter().filter(|it| *it != settings.node_ip);
    others.map(|it| format!("https://{}", SocketAddr::new(it, plane.store_client_port))).collect()
}

/// The peer ports of this machine and of all that it remembers. A machine that is off drops out of
/// the API servers, but not of the members.
fn peer_addresses(data: &Path, settings: &Settings) -> BTreeSet<SocketAddr> {
    let Some(plane) = &settings.control_plane else { return BTreeSet::new() };
    let servers = Servers::new(data, None, &settings.node_name).known(&settings.api_servers);
    let machines = servers.iter().map(SocketAddr::ip).chain([settings.node_ip]);
    let members = AddressState::load(data).store.into_iter().flat_map(|store| store.peers);
    machines.map(|it| SocketAddr::new(it, plane.store_peer_port)).chain(members).collect()
}

async fn ask_peers(data: &Path, addresses: BTreeSet<SocketAddr>) -> Peers {
    let answers = join_all(addresses.iter().map(|at| Peer::ask(data, *at))).await;
    addresses.into_iter().zip(answers).collect()
}

async fn log_end(peers: &Peers, member: &pb::Member) -> Option<LogEnd> {
    let peer = peers.get(&peer_port::address_of(member)?)?.as_ref().ok()?.as_ref()?;
    peer.log_end(member.id).await.map(|last| LogEnd { term: last.term, index: last.index })
}

fn unidentified(peers: Peers, members: &[Member]) -> BTreeMap<SocketAddr, String> {
    let is_known = |at| members.iter().any(|it| it.runs() && it.address() == Some(at));
    let rest = peers.into_iter().filter(|(at, _)| !is_known(*at));
    rest.filter_map(|(at, answer)| match answer {
        Ok(peer) => peer.map(|_| (at, "it is not the member that is expected there".to_owned())),
        Err(error) => Some((at, format!("{error:#}"))),
    })
    .collect()
}

async fn members(access: &Client, linearizable: bool) -> Option<Vec<pb::Member>> {
    let asked = access.choose(|it| async move { it.member_list(linearizable).await });
    tokio::time::timeout(RESPONSE_TIMEOUT, asked).await.ok()?.ok().map(|it| it.members)
}

async fn ask(own: &Client, member: pb::Member) -> Member {
    let status_at = async |access: &Client| {
        let asked = access.choose(|it| async move { it.status().await });
        let status = tokio::time::timeout(RESPONSE_TIMEOUT, asked).await.ok()?.ok()?;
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
    let there = own.at(member.client_ur_ls.clone());
    let status = tokio::select! {
        Some(status) = status_at(own) => Some(status),
        Some(status) = status_at(&there) => Some(status),
        else => None,
    };
    Member {
        id: format!("{:x}", member.id),
        name: member.name,
        peer_urls: member.peer_ur_ls,
        is_learner: member.is_learner,
        status,
        log: None,
        closed_port: None,
    }
}
