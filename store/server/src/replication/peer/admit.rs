//! Who may speak to this member on its peer URLs.
//!
//! Owns: refusing requests by their headers, before anything of their body is read. Must not
//! know: what they ask. A newcomer's trap: a member that lags may not know yet of a member that
//! was added, and may need that one's entries to learn of it, or its own vote may be needed for
//! them to come; so whoever leads or wants to is looked up among the other members, too
//! (`vouch.rs`).

use http::HeaderMap;

use crate::history::History;
use crate::identity::Identity;

/// The header with the cluster's id; the names are etcd's, so that its members are told clearly
/// that they are in the wrong place.
pub(crate) const CLUSTER_ID: &str = "x-etcd-cluster-id";
/// The header with the sender's member id.
pub(crate) const SENDER: &str = "x-server-from";
/// The header with the id of the member that is meant.
pub(crate) const TARGET: &str = "x-raft-to";
/// The header with the id of the sender's history. Earlier versions do not send it.
pub(crate) const HISTORY: &str = "x-kijabi-history";
/// The header with the version of the peer protocol that a request is written in; absent means 1.
pub(crate) const VERSION_HEADER: &str = "x-kijabi-peer-version";
/// The version that this build speaks. It goes up only with a change that older builds would
/// misread; a field that they may ignore needs none.
pub(crate) const VERSION: u32 = 1;

/// Why a request from another member was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    /// It is of another cluster, or says nothing of one.
    #[error("cluster ID mismatch")]
    OtherCluster,
    /// It is for a member with another id.
    #[error("this is not the member with that ID")]
    OtherTarget,
    /// It has the same ids, but another Raft history.
    #[error(
        "the two members have different histories: one has missed a takeover, a restore or \
         --force-new-cluster, and must join again on an empty directory"
    )]
    OtherHistory,
    /// It names no history, and the sender cannot be asked.
    #[error("the sender names no history and its peer URLs do not answer: upgrade the sender")]
    UnknownHistory,
    /// It is from nobody, or from this member itself.
    #[error("the sender is not another member")]
    NoSender,
    /// The sender is not a member of this cluster.
    #[error("the sender is not a member of the cluster")]
    NotAMember,
    /// It is in a version of the protocol that this build does not know.
    #[error(
        "the sender speaks version {0} of the peer protocol, the receiver only version {VERSION}: \
         upgrade the receiver"
    )]
    Newer(u32),
    /// Its version is no number.
    #[error("the version of the peer protocol is not a number")]
    BadVersion,
}

/// Refuses a request in a newer version of the protocol.
pub(crate) fn check_version(headers: &HeaderMap) -> Result<(), Refusal> {
    let Some(value) = headers.get(VERSION_HEADER) else { return Ok(()) };
    match value.to_str().ok().and_then(|text| text.parse().ok()) {
        Some(0) | None => Err(Refusal::BadVersion),
        Some(newer) if newer > VERSION => Err(Refusal::Newer(newer)),
        Some(_) => Ok(()),
    }
}

/// Checks who sends what to whom; returns the sender. With `may_be_news` it need not be a member yet
/// as far as this one knows.
pub(crate) fn admit(
    headers: &HeaderMap,
    identity: Identity,
    may_be_news: bool,
    is_member: impl Fn(u64) -> bool,
) -> Result<u64, Refusal> {
    check_version(headers)?;
    if id(headers, CLUSTER_ID) != Some(identity.cluster_id) {
        return Err(Refusal::OtherCluster);
    }
    if id(headers, TARGET) != Some(identity.member_id) {
        return Err(Refusal::OtherTarget);
    }
    let sender = id(headers, SENDER).filter(|sender| *sender != identity.member_id);
    let sender = sender.ok_or(Refusal::NoSender)?;
    if let Some(value) = headers.get(HISTORY) {
        let theirs = value.to_str().ok().and_then(History::parse);
        if theirs.is_none_or(|theirs| identity.history.conflicts(theirs)) {
            return Err(Refusal::OtherHistory);
        }
    }
    if !may_be_news && !is_member(sender) {
        return Err(Refusal::NotAMember);
    }
    Ok(sender)
}

fn id(headers: &HeaderMap, name: &str) -> Option<u64> {
    let text = headers.get(name)?.to_str().ok()?;
    u64::from_str_radix(text, 16).ok().filter(|id| *id != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_version_is_refused_and_none_is_the_first() {
        let checked = |version: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(VERSION_HEADER, version.parse().unwrap());
            check_version(&headers)
        };
        assert_eq!(check_version(&HeaderMap::new()), Ok(()));
        assert_eq!(checked("1"), Ok(()));
        assert_eq!(checked("2"), Err(Refusal::Newer(2)));
        for bad in ["", "0", "-1", "1.0", "99999999999"] {
            assert_eq!(checked(bad), Err(Refusal::BadVersion), "{bad}");
        }
    }

    #[test]
    fn a_member_of_another_history_is_refused() {
        let history = History::found(None);
        let admitted = |theirs: String| {
            let mut headers = HeaderMap::new();
            for (name, value) in
                [(CLUSTER_ID, "c"), (SENDER, "b"), (TARGET, "a"), (HISTORY, &theirs)]
            {
                headers.insert(name, value.parse().unwrap());
            }
            let identity = Identity { cluster_id: 0xc, member_id: 0xa, joined: false, history };
            admit(&headers, identity, true, |_| true)
        };
        assert_eq!(admitted(history.to_string()), Ok(0xb));
        for other in [History::found(None).to_string(), history.force().to_string(), "?".into()] {
            assert_eq!(admitted(other), Err(Refusal::OtherHistory));
        }
    }

    #[test]
    fn only_members_of_this_cluster_reach_this_member() {
        let identity = Identity { cluster_id: 0xc1, member_id: 0xa, ..Identity::default() };
        let case = |cluster: &str, sender: &str, target: &str, entries| {
            let mut headers = HeaderMap::new();
            headers.insert(CLUSTER_ID, cluster.parse().unwrap());
            headers.insert(SENDER, sender.parse().unwrap());
            headers.insert(TARGET, target.parse().unwrap());
            admit(&headers, identity, entries, |id| id == 0xb)
        };
        assert_eq!(case("c1", "b", "a", false), Ok(0xb));
        assert_eq!(case("c2", "b", "a", false), Err(Refusal::OtherCluster));
        assert_eq!(case("", "b", "a", false), Err(Refusal::OtherCluster));
        assert_eq!(case("c1", "b", "d", false), Err(Refusal::OtherTarget));
        assert_eq!(case("c1", "a", "a", true), Err(Refusal::NoSender));
        assert_eq!(case("c1", "x", "a", true), Err(Refusal::NoSender));
        assert_eq!(case("c1", "d", "a", false), Err(Refusal::NotAMember));
        assert_eq!(case("c1", "d", "a", true), Ok(0xd));
        assert_eq!(admit(&HeaderMap::new(), identity, true, |_| true), Err(Refusal::OtherCluster));
    }
}
