//! What an undo does with one key.

use std::fmt;

use bytes::Bytes;
use kijabi_proto::mvccpb::event::EventType;
use kijabi_proto::mvccpb::{Event, KeyValue};

/// What a key has, apart from its revisions, which no client can put back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Content {
    /// Its value.
    pub value: Bytes,
    /// Its lease, or 0.
    pub lease: i64,
}

impl Content {
    /// Copies the value, which would otherwise keep a whole response or segment in memory.
    pub(crate) fn of(record: &KeyValue) -> Self {
        Self { value: Bytes::copy_from_slice(&record.value), lease: record.lease }
    }

    /// Whether a record has this content, or both are absent.
    pub(crate) fn matches(content: Option<&Self>, record: Option<&KeyValue>) -> bool {
        content.map(|it| (&it.value, it.lease)) == record.map(|it| (&it.value, it.lease))
    }
}

/// The record that an event has written, unless it is a deletion.
pub(crate) fn put_of(event: &Event) -> Option<&KeyValue> {
    event.kv.as_ref().filter(|_| event.r#type() == EventType::Put)
}

pub(crate) fn key_of(event: &Event) -> &[u8] {
    event.kv.as_ref().map_or(&[][..], |it| &it.key[..])
}

/// A key that the revisions have changed.
#[derive(Debug)]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// What it has when the plan is made.
    pub from: Option<Content>,
    /// What it had before the revisions.
    pub to: Option<Content>,
    /// What has become of it.
    pub state: State,
    /// The mod revision that it must still have, which is 0 if it is absent.
    pub(crate) expected: i64,
}

/// How far a [`Change`] has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// It is still to be written.
    Planned,
    /// This run has written it.
    Written,
    /// It is already as it was, as after an earlier run.
    Unneeded,
    /// It stays as it is.
    Left(Reason),
}

/// Why a key stays as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// This later revision has written it.
    Written(i64),
    /// A later revision has deleted it, which may be unknown.
    Deleted(Option<i64>),
    /// A later deletion was followed by this revision, which may be the undo's own without a reply.
    Revived(i64),
    /// This lease, which it had, has ended.
    LeaseEnded(i64),
    /// The user may not put a key to this lease, which it had.
    LeaseDenied(i64),
    /// Kubernetes would delete it again.
    Doomed,
    /// The server takes no request with both it and its comparison.
    TooLarge,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Written(revision) => write!(f, "written later, at revision {revision}"),
            Self::Deleted(Some(revision)) => write!(f, "deleted later, at revision {revision}"),
            Self::Deleted(None) => f.write_str("deleted later"),
            Self::Revived(revision) => write!(
                f,
                "deleted later, but back at revision {revision}, perhaps by this undo's write whose \
                 reply was lost"
            ),
            Self::LeaseEnded(id) => write!(f, "its lease {id:x} has ended"),
            Self::LeaseDenied(id) => {
                write!(f, "you may not write it, or a key of its lease {id:x}")
            }
            Self::Doomed => f.write_str("Kubernetes had already been asked to delete it"),
            Self::TooLarge => f.write_str("with its comparison, it exceeds --max-request-bytes"),
        }
    }
}
