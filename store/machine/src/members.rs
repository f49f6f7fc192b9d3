//! The authoritative membership table, and the ids of removed members, which are never reused.
//!
//! Only Raft membership entries add or remove members ([`Members::replace`]). Published attributes
//! ([`Members::update_attributes`]) only update an existing row, so a removed member cannot re-add
//! itself.

use std::collections::{BTreeMap, BTreeSet};

use kijabi_proto::command::MemberAttributes;
use prost::Message as _;

use crate::state::{StateBatch, StateError, StateReader, Table, records};

pub(crate) const MEMBER_PREFIX: &[u8] = b"member/";
pub(crate) const REMOVED_PREFIX: &[u8] = b"removed/";

/// Current and removed members.
#[derive(Debug, Default)]
pub(crate) struct Members {
    rows: BTreeMap<u64, MemberAttributes>,
    removed: BTreeSet<u64>,
}

// === impl Members ===

impl Members {
    /// Loads the membership from the backend.
    pub(crate) fn open(state: &dyn StateReader) -> Result<Self, StateError> {
        let rows = records::<MemberAttributes>(state, MEMBER_PREFIX)?;
        let removed = records::<MemberAttributes>(state, REMOVED_PREFIX)?;
        Ok(Self {
            rows: rows.into_iter().map(|row| (row.id, row)).collect(),
            removed: removed.into_iter().map(|row| row.id).collect(),
        })
    }

    /// All members, sorted by id.
    pub(crate) fn all(&self) -> Vec<MemberAttributes> {
        self.rows.values().cloned().collect()
    }

    pub(crate) fn get(&self, id: u64) -> Option<&MemberAttributes> {
        self.rows.get(&id)
    }

    pub(crate) fn is_removed(&self, id: u64) -> bool {
        self.removed.contains(&id)
    }

    pub(crate) fn removed(&self) -> Vec<u64> {
        self.removed.iter().copied().collect()
    }

    /// Replaces the membership. Existing members keep their name and client URLs.
    pub(crate) fn replace(&mut self, members: &[MemberAttributes], batch: &mut StateBatch) {
        let kept: BTreeSet<u64> = members.iter().map(|member| member.id).collect();
        let dropped: Vec<u64> = self.rows.keys().copied().filter(|id| !kept.contains(id)).collect();
        for id in dropped {
            self.rows.remove(&id);
            self.removed.insert(id);
            batch.delete(Table::Cluster, row_key(MEMBER_PREFIX, id));
            let record = MemberAttributes { id, ..MemberAttributes::default() };
            batch.put(Table::Cluster, row_key(REMOVED_PREFIX, id), record.encode_to_vec());
        }
        for member in members {
            if self.removed.remove(&member.id) {
                // Happens only in a cluster bootstrapped from old data; the log is authoritative.
                batch.delete(Table::Cluster, row_key(REMOVED_PREFIX, member.id));
            }
            let row = match self.rows.get(&member.id) {
                Some(row) => MemberAttributes {
                    peer_urls: member.peer_urls.clone(),
                    is_learner: member.is_learner,
                    ..row.clone()
                },
                None => member.clone(),
            };
            self.write(row, batch);
        }
    }

    /// Records the name and client URLs that a member published.
    pub(crate) fn update_attributes(&mut self, member: &MemberAttributes, batch: &mut StateBatch) {
        let Some(row) = self.rows.get(&member.id) else { return };
        let name = member.name.clone();
        let row = MemberAttributes { name, client_urls: member.client_urls.clone(), ..row.clone() };
        self.write(row, batch);
    }

    fn write(&mut self, row: MemberAttributes, batch: &mut StateBatch) {
        if self.rows.get(&row.id) == Some(&row) {
            return;
        }
        batch.put(Table::Cluster, row_key(MEMBER_PREFIX, row.id), row.encode_to_vec());
        self.rows.insert(row.id, row);
    }
}

fn row_key(prefix: &[u8], id: u64) -> Vec<u8> {
    [prefix, &id.to_be_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::MemoryState;

    fn member(id: u64, url: &str, is_learner: bool) -> MemberAttributes {
        let peer_urls = vec![url.to_owned()];
        MemberAttributes { id, peer_urls, is_learner, ..MemberAttributes::default() }
    }

    fn attributes(id: u64, name: &str) -> MemberAttributes {
        let client_urls = vec![format!("http://{name}")];
        MemberAttributes { id, name: name.into(), client_urls, ..MemberAttributes::default() }
    }

    #[test]
    fn membership_changes_keep_published_attributes() {
        let state = MemoryState::default();
        let mut members = Members::default();
        let mut batch = StateBatch::default();
        members.replace(&[member(1, "http://a", false), member(2, "http://b", true)], &mut batch);
        members.update_attributes(&attributes(1, "one"), &mut batch);
        members.update_attributes(&attributes(7, "stranger"), &mut batch);
        members.replace(&[member(1, "http://c", false), member(3, "http://d", false)], &mut batch);
        members.update_attributes(&attributes(2, "two"), &mut batch);
        state.write(&batch);
        for members in [members, Members::open(&state).unwrap()] {
            let rows = members.all();
            let ids: Vec<u64> = rows.iter().map(|row| row.id).collect();
            assert_eq!(ids, [1, 3], "neither the removed one nor the stranger came in");
            assert_eq!((&*rows[0].name, &*rows[0].peer_urls[0]), ("one", "http://c"));
            assert_eq!(rows[0].client_urls, ["http://one"]);
            assert!(members.is_removed(2) && !members.is_removed(7));
            assert_eq!(members.removed(), [2]);
        }
    }

    #[test]
    fn a_learner_that_is_promoted_keeps_its_row() {
        let mut members = Members::default();
        let mut batch = StateBatch::default();
        members.replace(&[member(1, "http://a", true)], &mut batch);
        members.update_attributes(&attributes(1, "one"), &mut batch);
        members.replace(&[member(1, "http://a", false)], &mut batch);
        let row = members.get(1).unwrap();
        assert_eq!((&*row.name, row.is_learner), ("one", false));
        let before = batch.ops.len();
        members.replace(&[member(1, "http://a", false)], &mut batch);
        assert_eq!(batch.ops.len(), before, "what does not change is not written");
    }
}
