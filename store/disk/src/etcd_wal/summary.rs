//! Summarizes an etcd member's WAL: last and committed entry, conf changes and use of the v2 API.

use std::fmt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kijabi_proto::etcdstorage::entry::Type;
use kijabi_proto::etcdstorage::{ConfChange, Entry, HardState, Metadata, Snapshot};
use prost::Message as _;

use super::membership::newest_snapshot_file;
use super::record::{Record, RecordType, WalSnapshot};
use super::{EtcdWalError, open_files, walk};

/// An entry's term and index, ordered by Raft's "more up-to-date" rule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// The term of the last entry.
    pub term: u64,
    /// Its index.
    pub index: u64,
}

/// The result of one pass over a WAL.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// The member's current term, which failed elections also raise.
    pub term: u64,
    /// The last entry.
    pub last: Position,
    /// The member id and cluster id.
    pub ids: Option<Metadata>,
    /// Conf changes, oldest first. etcd may have rejected some at apply time.
    pub changes: Vec<(Position, ConfChange)>,
    /// Whether keys were written through the v2 API. They may have been deleted since.
    pub has_v2_keys: bool,
    snapshot: Position,
    commit: u64,
    /// The first known entry of each term.
    terms: Vec<Position>,
}

/// The leading fields of a v2 API request.
#[derive(prost::Message)]
struct V2Request {
    #[prost(string, tag = "2")]
    method: String,
    #[prost(string, tag = "3")]
    path: String,
}

/// Users' keys are below `/1` in the v2 store; etcd's own are below `/0`.
const V2_KEYS: &str = "/1/";

impl fmt::Display for Position {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "term {}, index {}", self.term, self.index)
    }
}

impl Summary {
    /// Reads a member's `snap` and `wal` directories. Read-only.
    pub fn read(snap_dir: &Path, wal_dir: &Path) -> Result<Self, EtcdWalError> {
        let files = open_files(wal_dir)?;
        let mut summary = Self::default();
        walk(&files, &mut |number, record| {
            let offset = record.data_offset;
            summary.add_record(record).map_err(|_| EtcdWalError::Corrupt {
                path: files[number].0.clone(),
                offset,
                what: "broken record",
            })
        })?;
        // The v3 data does not depend on this file, so damage to it does not stop an import.
        match newest_snapshot_file(snap_dir, u64::MAX) {
            Ok(Some((_, data))) => {
                let node = format!("\"Path\":\"{V2_KEYS}");
                summary.has_v2_keys |= data.windows(node.len()).any(|it| it == node.as_bytes());
            }
            Ok(None) => {}
            Err(error) => tracing::warn!(%error, "cannot tell whether etcd has v2 keys"),
        }
        Ok(summary)
    }

    /// Whether `etcdutl snapshot restore` made the log and no leader has added to it. Leaders' terms
    /// begin at 2, and the first start of an empty cluster writes no snapshot.
    pub fn is_fresh_restore(&self) -> bool {
        self.last.term == 1 && self.snapshot == self.last
    }

    /// The last entry that the member knew to be committed.
    pub fn committed(&self) -> Position {
        let first = self.terms.iter().rfind(|first| first.index <= self.commit);
        Position { term: first.map_or(0, |it| it.term), index: self.commit }
    }

    /// A `*.snap.db` that the member had received from the leader but not yet installed.
    pub fn received_database(&self, snap_dir: &Path) -> Option<PathBuf> {
        let path = snap_dir.join(format!("{:016x}.snap.db", self.snapshot.index));
        (self.snapshot.index <= self.commit && path.is_file()).then_some(path)
    }

    /// The newest committed Raft snapshot, encoded. The log has all entries after it.
    pub fn raft_snapshot(&self, snap_dir: &Path) -> Result<Bytes, EtcdWalError> {
        let (path, data) = newest_snapshot_file(snap_dir, self.commit)?.unwrap_or_default();
        let broken = |_| EtcdWalError::Corrupt { path, offset: 0, what: "broken snapshot" };
        let metadata = Snapshot::decode(data.clone()).map_err(broken)?.metadata;
        let wanted = metadata.map_or(0, |it| it.index).saturating_add(1);
        match self.terms.first() {
            Some(first) if first.index > wanted => {
                Err(EtcdWalError::Gap { wanted, found: first.index })
            }
            _ => Ok(data),
        }
    }

    /// Sets the last entry. A repeated index overwrites that entry and truncates all later ones.
    fn set_last(&mut self, last: Position) {
        if last.index <= self.last.index {
            self.changes.retain(|(at, _)| at.index < last.index);
            self.terms.retain(|first| first.index < last.index);
        }
        if self.terms.last().is_none_or(|first| first.term != last.term) {
            self.terms.push(last);
        }
        self.last = last;
    }

    fn add_record(&mut self, record: Record) -> Result<(), prost::DecodeError> {
        match record.kind {
            RecordType::Entry => {
                let entry = Entry::decode(record.data)?;
                self.set_last(Position { term: entry.term, index: entry.index });
                if entry.r#type() == Type::ConfChange {
                    self.changes.push((self.last, ConfChange::decode(entry.data)?));
                } else if let Ok(V2Request { method, path }) = V2Request::decode(entry.data) {
                    self.has_v2_keys |=
                        matches!(method.as_str(), "PUT" | "POST") && path.starts_with(V2_KEYS);
                }
            }
            RecordType::Snapshot => {
                let WalSnapshot { index, term } = WalSnapshot::decode(record.data)?;
                self.snapshot = Position { term, index };
            }
            RecordType::State => {
                let state = HardState::decode(record.data)?;
                self.term = self.term.max(state.term);
                self.commit = state.commit;
                // A leader's snapshot replaces the log, once its index is recorded as committed.
                let Position { term, index } = self.snapshot;
                if index <= state.commit && (index > self.last.index || term > self.last.term) {
                    self.set_last(self.snapshot);
                }
            }
            RecordType::Metadata => self.ids = Some(Metadata::decode(record.data)?),
        }
        Ok(())
    }
}
