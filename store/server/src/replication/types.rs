//! openraft's type configuration, and the stored encodings of entries, votes, log ids and
//! memberships.
//!
//! Stored metadata starts with a format byte for later versions to check. A command batch has none:
//! its entry kind identifies the format.

use std::fmt;
use std::io;

use bytes::Bytes;
use kijabi_disk::wal;
use openraft::entry::EntryPayload;
use openraft::vote::leader_id_std::{CommittedLeaderId, LeaderId};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) use crate::base::identity::Peer;
use crate::base::ids::{MemberId, Term};

openraft::declare_raft_types!(
    /// etcd's member ids, and standard Raft's single leader in each term.
    pub(crate) TypeConfig:
        D = Payload,
        R = ApplyResponse,
        NodeId = MemberId,
        Node = Peer,
        Term = Term,
        LeaderId = LeaderId<Term, MemberId>,
        AsyncRuntime = super::runtime::Runtime,
);

pub(crate) type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub(crate) type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;

/// An encoded batch of commands, as stored in the log.
#[derive(Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Payload(pub(crate) Bytes);

/// Empty: results are delivered on the proposing member, which need not be the leader
/// (`pending_proposals.rs`).
#[derive(Clone, Copy, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct ApplyResponse;

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Never print the content: it may be a secret.
        write!(f, "Payload({} bytes)", self.0.len())
    }
}

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

// === encodings ===

/// Format 2 added member names and learners.
const FORMAT: u8 = 2;

/// Encodes Raft metadata as a format byte and the value.
pub(crate) fn encode<T: Serialize>(value: &T) -> io::Result<Bytes> {
    let mut bytes = vec![FORMAT];
    bincode::serde::encode_into_std_write(value, &mut bytes, bincode::config::standard())
        .map_err(io::Error::other)?;
    Ok(bytes.into())
}

/// The inverse of [`encode`].
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    let invalid = |message: String| io::Error::new(io::ErrorKind::InvalidData, message);
    let Some((&FORMAT, rest)) = bytes.split_first() else {
        return Err(invalid(format!("raft metadata of unknown format {:?}", bytes.first())));
    };
    let limits = bincode::config::standard().with_limit::<METADATA_BYTES_MAX>();
    let (value, used) = bincode::serde::decode_from_slice(rest, limits)
        .map_err(|error| invalid(error.to_string()))?;
    if used != rest.len() {
        return Err(invalid("raft metadata is followed by something else".into()));
    }
    Ok(value)
}

const METADATA_BYTES_MAX: usize = 1 << 20;

/// Entry kinds in the log.
const BLANK: u8 = 0;
pub(crate) const BATCH: u8 = 1;
const MEMBERSHIP: u8 = 2;

pub(crate) fn to_disk_id(id: &LogId) -> wal::LogId {
    wal::LogId { term: id.leader_id.term.0, index: id.index }
}

pub(crate) fn from_disk_id(id: wal::LogId) -> LogId {
    LogId::new(CommittedLeaderId::new(Term(id.term)), id.index)
}

pub(crate) fn to_disk(entry: Entry) -> io::Result<wal::LogEntry> {
    let id = to_disk_id(&entry.log_id);
    let (kind, data) = match entry.payload {
        EntryPayload::Blank => (BLANK, Bytes::new()),
        EntryPayload::Normal(Payload(batch)) => (BATCH, batch),
        EntryPayload::Membership(membership) => (MEMBERSHIP, encode(&membership)?),
    };
    Ok(wal::LogEntry { id, kind, data })
}

pub(crate) fn from_disk(entry: wal::LogEntry) -> io::Result<Entry> {
    let payload = match entry.kind {
        BLANK => EntryPayload::Blank,
        BATCH => EntryPayload::Normal(Payload(entry.data)),
        MEMBERSHIP => EntryPayload::Membership(decode(&entry.data)?),
        kind => {
            let message = format!("entry {} of unknown kind {kind}", entry.id.index);
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
    };
    Ok(Entry { log_id: from_disk_id(entry.id), payload })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_of_another_format_is_refused() {
        let bytes = encode(&Vote::new(Term(3), MemberId(7))).unwrap();
        assert_eq!(decode::<Vote>(&bytes).unwrap(), Vote::new(Term(3), MemberId(7)));
        assert_eq!(bytes[..], [FORMAT, 3, 1, 7, 0]);
        let mut other = bytes.to_vec();
        other[0] = 1;
        let error = decode::<Vote>(&other).unwrap_err().to_string();
        assert_eq!(error, "raft metadata of unknown format Some(1)");
        assert!(decode::<Vote>(&bytes[..bytes.len() - 1]).is_err());
        assert!(decode::<Vote>(&[&bytes[..], &[0]].concat()).is_err());
        assert!(decode::<Vote>(&[]).is_err());
    }
}
