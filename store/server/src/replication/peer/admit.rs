//! Admits or rejects peer requests by their headers, before the body is read.
//!
//! A lagging member may not know of a newly added one, yet need its entries, or have to vote for
//! it, to catch up. Unknown leaders and candidates are therefore checked with the other members
//! (`unknown_senders.rs`).

use http::HeaderMap;

use crate::base::history_id::{HistoryId, digest};
use crate::base::identity::Identity;
use crate::base::ids::MemberId;

/// The cluster id header. The names are etcd's, so that a misdirected etcd member gets a clear
/// error.
pub(crate) const CLUSTER_ID: &str = "x-etcd-cluster-id";
/// The header with the sender's member id.
pub(crate) const SENDER: &str = "x-server-from";
/// The header with the recipient's member id.
pub(crate) const TARGET: &str = "x-raft-to";
/// The header with the [`name_digest`] of the recipient.
pub(crate) const TARGET_NAME: &str = "x-kijabi-to-name";
/// The header with the id of the sender's history.
pub(crate) const HISTORY: &str = "x-kijabi-history";
/// The header with the version of the peer protocol that a request is written in; absent means 1.
pub(crate) const VERSION_HEADER: &str = "x-kijabi-peer-version";
/// The version that this build speaks. It goes up only with a change that older builds would
/// misread; a field that they may ignore needs none.
pub(crate) const VERSION: u32 = 1;

/// Why a peer request was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PeerRejection {
    /// The cluster id is different or missing.
    #[error("cluster ID mismatch")]
    ClusterMismatch,
    /// It is addressed to another member id.
    #[error("this is not the member with that ID")]
    TargetMismatch,
    /// It has the same ids, but another Raft history.
    #[error(
        "the two members have different histories: one has missed a founding, a takeover, a restore \
         or --force-new-cluster, and must join again on an empty directory"
    )]
    HistoryMismatch,
    /// It is of a release before the previous one.
    #[error(
        "the sender's release is too old for the receiver's: {}",
        kijabi_common::release::REMEDY
    )]
    OlderRelease,
    /// The sender id is missing, or is this member's own.
    #[error("the sender is not another member")]
    NoSender,
    /// The sender is not a member of this cluster.
    #[error("the sender is not a member of the cluster")]
    NotAMember,
    /// Its protocol version is newer than this build's.
    #[error(
        "the sender speaks version {0} of the peer protocol, the receiver only version {VERSION}: \
         upgrade the receiver"
    )]
    NewerVersion(u32),
    /// Its protocol version is malformed.
    #[error("the version of the peer protocol is not a number")]
    BadVersion,
}

/// Rejects a request in a newer protocol version.
pub(crate) fn check_version(headers: &HeaderMap) -> Result<(), PeerRejection> {
    let Some(value) = headers.get(VERSION_HEADER) else { return Ok(()) };
    match value.to_str().ok().and_then(|text| text.parse().ok()) {
        Some(0) | None => Err(PeerRejection::BadVersion),
        Some(newer) if newer > VERSION => Err(PeerRejection::NewerVersion(newer)),
        Some(_) => Ok(()),
    }
}

/// Checks the ids in the headers and returns the sender. With `allow_unknown`, the sender need not
/// be in the local membership yet.
pub(crate) fn admit(
    headers: &HeaderMap,
    identity: Identity,
    allow_unknown: bool,
    is_member: impl Fn(MemberId) -> bool,
) -> Result<MemberId, PeerRejection> {
    check_version(headers)?;
    if parse_id(headers, CLUSTER_ID) != Some(identity.cluster_id) {
        return Err(PeerRejection::ClusterMismatch);
    }
    if parse_id(headers, TARGET) != Some(identity.member_id.0) {
        return Err(PeerRejection::TargetMismatch);
    }
    let sender =
        parse_id(headers, SENDER).map(MemberId).filter(|sender| *sender != identity.member_id);
    let sender = sender.ok_or(PeerRejection::NoSender)?;
    if parse_history(headers)
        .map_or_else(|| headers.contains_key(HISTORY), |it| identity.history.conflicts(it))
    {
        return Err(PeerRejection::HistoryMismatch);
    }
    if !allow_unknown && !is_member(sender) {
        return Err(PeerRejection::NotAMember);
    }
    Ok(sender)
}

/// A name may have any length and any characters, which a header may not.
pub(crate) fn name_digest(name: &str) -> u64 {
    digest(name.as_bytes())
}

pub(crate) fn parse_history(headers: &HeaderMap) -> Option<HistoryId> {
    HistoryId::parse(headers.get(HISTORY)?.to_str().ok()?)
}

pub(crate) fn parse_id(headers: &HeaderMap, name: &str) -> Option<u64> {
    let text = headers.get(name)?.to_str().ok()?;
    u64::from_str_radix(text, 16).ok().filter(|id| *id != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_version_is_rejected_and_missing_version_means_1() {
        let checked = |version: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(VERSION_HEADER, version.parse().unwrap());
            check_version(&headers)
        };
        assert_eq!(check_version(&HeaderMap::new()), Ok(()));
        assert_eq!(checked("1"), Ok(()));
        assert_eq!(checked("2"), Err(PeerRejection::NewerVersion(2)));
        for bad in ["", "0", "-1", "1.0", "99999999999"] {
            assert_eq!(checked(bad), Err(PeerRejection::BadVersion), "{bad}");
        }
    }

    #[test]
    fn a_member_of_another_history_is_refused() {
        let history = HistoryId::generate(None);
        let admitted = |remote: String| {
            let mut headers = HeaderMap::new();
            for (name, value) in
                [(CLUSTER_ID, "c"), (SENDER, "b"), (TARGET, "a"), (HISTORY, &remote)]
            {
                headers.insert(name, value.parse().unwrap());
            }
            let identity =
                Identity { cluster_id: 0xc, member_id: MemberId(0xa), joined: false, history };
            admit(&headers, identity, true, |_| true)
        };
        assert_eq!(admitted(history.to_string()), Ok(MemberId(0xb)));
        for other in
            [HistoryId::generate(None).to_string(), history.force().to_string(), "?".into()]
        {
            assert_eq!(admitted(other), Err(PeerRejection::HistoryMismatch));
        }
    }

    #[test]
    fn only_members_of_this_cluster_reach_this_member() {
        let identity =
            Identity { cluster_id: 0xc1, member_id: MemberId(0xa), ..Identity::default() };
        let case = |cluster: &str, sender: &str, target: &str, allow_unknown| {
            let mut headers = HeaderMap::new();
            headers.insert(CLUSTER_ID, cluster.parse().unwrap());
            headers.insert(SENDER, sender.parse().unwrap());
            headers.insert(TARGET, target.parse().unwrap());
            admit(&headers, identity, allow_unknown, |id| id == MemberId(0xb))
        };
        assert_eq!(case("c1", "b", "a", false), Ok(MemberId(0xb)));
        assert_eq!(case("c2", "b", "a", false), Err(PeerRejection::ClusterMismatch));
        assert_eq!(case("", "b", "a", false), Err(PeerRejection::ClusterMismatch));
        assert_eq!(case("c1", "b", "d", false), Err(PeerRejection::TargetMismatch));
        assert_eq!(case("c1", "a", "a", true), Err(PeerRejection::NoSender));
        assert_eq!(case("c1", "x", "a", true), Err(PeerRejection::NoSender));
        assert_eq!(case("c1", "d", "a", false), Err(PeerRejection::NotAMember));
        assert_eq!(case("c1", "d", "a", true), Ok(MemberId(0xd)));
        assert_eq!(
            admit(&HeaderMap::new(), identity, true, |_| true),
            Err(PeerRejection::ClusterMismatch)
        );
    }
}
