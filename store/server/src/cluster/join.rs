//! Starting as a member of a cluster that exists, or finding out that it already does.
//!
//! Owns: what is asked of the other members before the first start, and etcd's texts for what may
//! be wrong. Must not know: Raft. A newcomer's trap: a member that joins has no id of its own: it
//! finds itself among the members by its peer URLs, so they must be the ones it was added with.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use kijabi_proto::command::MembersResponse;
use kijabi_proto::etcdserverpb as pb;

use super::remote::Remote;
use crate::config::{Config, resolve};
use crate::files::{Files, Record};
use crate::identity::{self, Identity, IdentityError};

/// How long one URL may take to answer a member that joins, etcd's.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long it may then take to confirm its answer with a quorum.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the others may take to answer a member that believes the cluster to be new. If they
/// are new themselves, they do not answer.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_millis(500);

/// Who this member is: as its data folder says, or, at the first start, as the settings and the
/// other members say.
pub(crate) async fn establish(
    dir: &Path,
    config: &Config,
    remote: &Remote,
) -> Result<Identity, IdentityError> {
    if let Some(identity) = identity::load(dir)? {
        return Ok(identity);
    }
    resolve::check_bootstrap(config).await.map_err(wrong)?;
    let identity = if config.initial_cluster_existing {
        join(config, remote).await?
    } else {
        let identity = identity::of_first_member(config);
        // The others may have taken over from etcd before this founder's first start.
        let running = refuse_if_known(config, identity, remote).await?;
        let theirs = remote.history(&running, identity.member_id).await.map_err(wrong)?;
        Identity { history: theirs.or(identity.history).or_not_taken_over(), ..identity }
    };
    identity::save(dir, identity)?;
    Ok(identity)
}

/// Finds out who this member is in the cluster it was added to.
async fn join(config: &Config, remote: &Remote) -> Result<Identity, IdentityError> {
    let urls = others(&config.initial_members(), &config.name);
    loop {
        let (existing, is_confirmed) = ask(&urls, remote).await?;
        let member_id = validate(config, &existing).await?;
        if existing.members.iter().any(|it| it.id == member_id && may_have_voted(it)) {
            // It has forgotten its votes and what it has acknowledged.
            Files::of(config).save_record(Record::Wiped)?;
        } else if !is_confirmed {
            tracing::warn!(
                "waiting for a quorum to confirm that this member has never run: start the other members"
            );
            tokio::time::sleep(config.election_timeout).await;
            continue;
        }
        let history = remote.history(&urls, member_id).await.map_err(wrong)?;
        return Ok(Identity { cluster_id: existing.cluster_id, member_id, joined: true, history });
    }
}

/// A founder has its name and its vote from the beginning. A member that was added gets its vote
/// only after it has published its name.
fn may_have_voted(member: &pb::Member) -> bool {
    !member.name.is_empty() || !member.client_ur_ls.is_empty()
}

/// Checks the settings against the cluster, and returns this member's id in it.
async fn validate(config: &Config, existing: &MembersResponse) -> Result<u64, IdentityError> {
    let mut local = config.initial_members();
    let known: Vec<String> = existing.members.iter().flat_map(|it| it.peer_ur_ls.clone()).collect();
    resolve::respell(&mut local, &known).await.map_err(wrong)?;
    let own = local.get(&config.name).cloned().unwrap_or_default();
    let member_id = find(&local, &own, existing)?;
    let learners = existing.members.iter().filter(|member| member.is_learner).count();
    if learners > config.max_learners {
        return Err(wrong("membership: too many learner members in cluster".into()));
    }
    Ok(member_id)
}

/// Refuses to begin a cluster anew whose other members know this one: its data is gone, and with
/// the votes it gave lost, it could vote a second time. Returns the URLs at which the cluster runs.
async fn refuse_if_known(
    config: &Config,
    identity: Identity,
    remote: &Remote,
) -> Result<Vec<String>, IdentityError> {
    let urls = others(&config.initial_members(), &config.name);
    let asked = urls.iter().map(|url| {
        let url = std::slice::from_ref(url);
        async move { remote.members(url, identity.member_id, BOOTSTRAP_TIMEOUT).await }
    });
    let answers = join_all(asked).await;
    let answers = urls.into_iter().zip(answers).filter_map(|(url, it)| Some((url, it.ok()?)));
    let (running, known): (Vec<_>, Vec<_>) =
        answers.filter(|(_, it)| it.cluster_id == identity.cluster_id).unzip();
    let id = identity.member_id;
    let is_known = |answer: MembersResponse| {
        let started = |member: &pb::Member| member.id == id && !member.client_ur_ls.is_empty();
        answer.removed || answer.members.iter().any(started)
    };
    if known.into_iter().any(is_known) {
        return Err(wrong(format!("member {id:x} has already been bootstrapped")));
    }
    Ok(running)
}

fn wrong(what: String) -> IdentityError {
    IdentityError::Config(what)
}

/// The peer URLs of all members but the one with the name `own`.
pub(crate) fn others(members: &BTreeMap<String, Vec<String>>, own: &str) -> Vec<String> {
    let others = members.iter().filter(|(name, _)| *name != own);
    let mut urls: Vec<String> = others.flat_map(|(_, urls)| urls.clone()).collect();
    urls.sort();
    urls
}

/// The first answer that a quorum confirms, or else the first of all, and which it is. A member that
/// lags may still list the one that this member replaces, or not know that this one has run.
async fn ask(urls: &[String], remote: &Remote) -> Result<(MembersResponse, bool), IdentityError> {
    let mut first = Err("could not retrieve cluster information from the given URLs");
    for url in urls.chunks(1) {
        match remote.members(url, 0, JOIN_TIMEOUT).await {
            Ok(answer) if answer.members.is_empty() => {
                first = first.or(Err("failed to get raft cluster member(s) from the given URLs"));
            }
            Ok(answer) => match remote.current_members(url, CONFIRM_TIMEOUT).await {
                Ok(current) => return Ok((current, true)),
                Err(_) => first = first.or(Ok((answer, false))),
            },
            Err(status) => {
                tracing::warn!(address = %url[0], %status, "failed to get cluster response");
            }
        }
    }
    first.map_err(|why| wrong(format!("cannot fetch cluster info from peer urls: {why}")))
}

/// Matches the members by their URLs, and returns the id of the one with `own`.
fn find(
    local: &BTreeMap<String, Vec<String>>,
    own: &[String],
    existing: &MembersResponse,
) -> Result<u64, IdentityError> {
    let failed = |why: String| wrong(format!("error validating peerURLs {}: {why}", go(existing)));
    if existing.members.len() != local.len() {
        return Err(failed("member count is unequal".into()));
    }
    let sorted = |urls: &[String]| {
        let mut urls = urls.to_vec();
        urls.sort();
        urls
    };
    let mut found = None;
    for member in &existing.members {
        let urls = sorted(&member.peer_ur_ls);
        if !local.values().any(|local| sorted(local) == urls) {
            return Err(failed(format!(
                "PeerURLs: no match found for existing member ({:x}, [{}]), last resolver error (the URLs differ)",
                member.id,
                urls.join(" ")
            )));
        }
        if urls == sorted(own) {
            found = Some(member.id);
        }
    }
    found.ok_or_else(|| failed("this member's URLs are none of the cluster's".into()))
}

/// The cluster as Go prints it.
fn go(cluster: &MembersResponse) -> String {
    let member = |member: &pb::Member| {
        format!(
            "&{{ID:{:x} RaftAttributes:{{PeerURLs:[{}] IsLearner:{}}} Attributes:{{Name:{} ClientURLs:[{}]}}}}",
            member.id,
            member.peer_ur_ls.join(" "),
            member.is_learner,
            member.name,
            member.client_ur_ls.join(" ")
        )
    };
    let members: Vec<String> = cluster.members.iter().map(member).collect();
    format!(
        "{{ClusterID:{:x} Members:[{}] RemovedMemberIDs:[]}}",
        cluster.cluster_id,
        members.join(" ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(urls: &[&str]) -> MembersResponse {
        let member = |(id, url): (usize, &&str)| pb::Member {
            id: id as u64 + 1,
            peer_ur_ls: vec![(*url).to_owned()],
            ..pb::Member::default()
        };
        let members = urls.iter().enumerate().map(member).collect();
        MembersResponse { cluster_id: 0xc, members, removed: false }
    }

    fn local(members: &[(&str, &str)]) -> BTreeMap<String, Vec<String>> {
        members.iter().map(|(name, url)| ((*name).into(), vec![(*url).into()])).collect()
    }

    fn found(given: &[(&str, &str)], existing: &[&str]) -> Result<u64, String> {
        let given = local(given);
        find(&given, &given["me"], &cluster(existing)).map_err(|error| error.to_string())
    }

    #[test]
    fn a_member_finds_itself_by_its_urls() {
        let both = [("other", "http://a:1"), ("me", "http://b:1")];
        assert_eq!(found(&both, &["http://a:1", "http://b:1"]), Ok(2));
        assert_eq!(
            found(&both, &["http://a:1"]).unwrap_err(),
            "error validating peerURLs {ClusterID:c Members:[&{ID:1 RaftAttributes:{PeerURLs:[http://a:1] \
             IsLearner:false} Attributes:{Name: ClientURLs:[]}}] RemovedMemberIDs:[]}: member count is unequal"
        );
        let other = found(&both, &["http://a:1", "http://c:1"]).unwrap_err();
        assert!(other.contains("PeerURLs: no match found for existing member (2, [http://c:1])"));
    }
}
