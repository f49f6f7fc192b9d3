//! Recovers a stopped etcd member's id and cluster membership as its Raft would: from the latest
//! snapshot and the WAL's later conf changes.
//!
//! The backend's `members` bucket is not used, because some etcd versions left it incomplete or
//! stale.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kijabi_proto::etcdstorage::conf_change::Type as Change;
use kijabi_proto::etcdstorage::entry::Type;
use kijabi_proto::etcdstorage::{ConfChange, Entry, Metadata, Snapshot, SnapshotFile};
use kijabi_store_base::limits::ETCD_SNAPSHOT_FILE_BYTES_MAX;
use prost::Message as _;

use super::record::{Record, RecordType};
use super::{EtcdWalError, open_files, walk};

/// A member of etcd and its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// The member's id.
    pub member_id: u64,
    /// The cluster's id.
    pub cluster_id: u64,
    /// All members, learners included.
    pub cluster: BTreeSet<u64>,
    /// The context of this member's latest conf change: JSON with its peer URLs.
    pub(crate) described: Option<Bytes>,
}

/// The membership records found in a WAL.
#[derive(Default)]
struct MembershipScan {
    ids: Option<Metadata>,
    /// Index of the first entry.
    first: Option<u64>,
    /// Conf changes with their entry indexes.
    changes: Vec<(u64, ConfChange)>,
}

// === impl Membership ===

impl Membership {
    /// Reads the membership from a member's `snap` and `wal` directories. Read-only.
    pub fn read(snap_dir: &Path, wal_dir: &Path) -> Result<Self, EtcdWalError> {
        let files = open_files(wal_dir)?;
        let mut log = MembershipScan::default();
        walk(&files, &mut |number, record| log.add_record(&files[number].0, record))?;
        let Some(ids) = log.ids else {
            let what = "the log does not say whose it is";
            return Err(EtcdWalError::Corrupt { path: wal_dir.to_owned(), offset: 0, what });
        };
        let (index, mut members) = newest_snapshot(snap_dir)?.unwrap_or_default();
        if let Some(found) = log.first.filter(|first| *first > index + 1) {
            return Err(EtcdWalError::Gap { wanted: index + 1, found });
        }
        let mut described = None;
        for (change_index, change) in log.changes {
            if change.node_id == ids.node_id && !change.context.is_empty() {
                described = Some(change.context.clone());
            }
            match change.r#type() {
                _ if change_index <= index => {}
                Change::AddNode | Change::AddLearnerNode => {
                    members.insert(change.node_id);
                }
                Change::RemoveNode => {
                    members.remove(&change.node_id);
                }
                Change::UpdateNode => {}
            }
        }
        let Metadata { node_id: member_id, cluster_id } = ids;
        Ok(Self { member_id, cluster_id, cluster: members, described })
    }
}

// === impl MembershipScan ===

impl MembershipScan {
    fn add_record(&mut self, path: &Path, record: Record) -> Result<(), EtcdWalError> {
        let corrupt = |what| EtcdWalError::Corrupt {
            path: path.to_owned(),
            offset: record.data_offset,
            what,
        };
        match record.kind {
            RecordType::Metadata => {
                let ids = Metadata::decode(record.data);
                self.ids = Some(ids.map_err(|_| corrupt("broken description of the member"))?);
            }
            RecordType::Entry => {
                let entry = Entry::decode(record.data).map_err(|_| corrupt("broken entry"))?;
                self.first.get_or_insert(entry.index);
                // A repeated index overwrites that entry and truncates all later ones.
                while self.changes.last().is_some_and(|(index, _)| *index >= entry.index) {
                    self.changes.pop();
                }
                match entry.r#type() {
                    Type::Normal => {}
                    Type::ConfChange => {
                        let change = ConfChange::decode(entry.data);
                        let change = change.map_err(|_| corrupt("broken change of members"))?;
                        self.changes.push((entry.index, change));
                    }
                    Type::ConfChangeV2 => {
                        return Err(corrupt("a change of several members, which etcd never makes"));
                    }
                }
            }
            RecordType::State | RecordType::Snapshot => {}
        }
        Ok(())
    }
}

/// The index and members of the newest `*.snap` file.
fn newest_snapshot(dir: &Path) -> Result<Option<(u64, BTreeSet<u64>)>, EtcdWalError> {
    let Some((path, data)) = newest_snapshot_file(dir, u64::MAX)? else { return Ok(None) };
    let broken = |_| EtcdWalError::Corrupt { path, offset: 0, what: "broken snapshot" };
    let metadata = Snapshot::decode(data).map_err(broken)?.metadata.unwrap_or_default();
    let members = metadata.conf_state.unwrap_or_default();
    let all = [members.voters, members.learners, members.voters_outgoing, members.learners_next];
    Ok(Some((metadata.index, all.into_iter().flatten().collect())))
}

/// The newest `*.snap` file up to entry `index_max`, with its verified content.
pub(super) fn newest_snapshot_file(
    dir: &Path,
    index_max: u64,
) -> Result<Option<(PathBuf, Bytes)>, EtcdWalError> {
    let failed = |source| EtcdWalError::Io { path: dir.to_owned(), source };
    let mut newest = None;
    for entry in std::fs::read_dir(dir).map_err(failed)? {
        // Names are term and index, with leading zeros.
        let name = entry.map_err(failed)?.file_name().to_string_lossy().into_owned();
        let parts = name.strip_suffix(".snap").and_then(|name| name.split_once('-'));
        let index = parts.and_then(|(_, index)| u64::from_str_radix(index, 16).ok());
        if index.is_some_and(|index| index <= index_max) {
            newest = newest.max(Some(name));
        }
    }
    let Some(name) = newest else { return Ok(None) };
    let path = dir.join(name);
    let failed = |source| EtcdWalError::Io { path: path.clone(), source };
    let corrupt = |what| EtcdWalError::Corrupt { path: path.clone(), offset: 0, what };
    if std::fs::metadata(&path).map_err(failed)?.len() > ETCD_SNAPSHOT_FILE_BYTES_MAX {
        return Err(failed(io::ErrorKind::FileTooLarge.into()));
    }
    let bytes = Bytes::from(std::fs::read(&path).map_err(failed)?);
    let file = SnapshotFile::decode(bytes).map_err(|_| corrupt("broken snapshot"))?;
    if crc32c::crc32c(&file.data) != file.crc {
        return Err(corrupt("wrong checksum"));
    }
    Ok(Some((path, file.data)))
}
