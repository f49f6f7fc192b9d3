//! Decodes a log entry and estimates the cost of applying it.
//!
//! Cheap entries are applied inline and block Raft, so anything not known to be cheap counts as
//! expensive.

use std::io;

use kijabi_machine::standby::decode_entry;
use kijabi_proto::command::Batch;
use kijabi_proto::command::command::Request;
use kijabi_proto::etcdserverpb::{RequestOp, request_op};
use kijabi_proto::standby::command::Change;
use openraft::entry::EntryPayload;
use prost::Message as _;

use crate::replication::types::{Entry, LogId, StoredMembership};

/// Most commands in a cheap entry.
const CHEAP_COMMANDS_MAX: usize = 32;
/// Most lease renewals in a cheap entry. They take about as long as its commands may.
const CHEAP_RENEWALS_MAX: usize = 128;
/// Largest payload of a cheap entry.
const CHEAP_BYTES_MAX: usize = 64 << 10;

/// A decoded entry.
pub(super) struct DecodedEntry {
    pub(super) log_id: LogId,
    pub(super) batch: Batch,
    pub(super) membership: Option<StoredMembership>,
    /// A standby's command, for which the batch has a placeholder.
    pub(super) standby: Option<Box<Change>>,
    bytes: usize,
}

// === impl DecodedEntry ===

impl DecodedEntry {
    pub(super) fn decode(entry: Entry) -> io::Result<Self> {
        let log_id = entry.log_id;
        let (mut batch, mut membership, mut bytes) = (Batch::default(), None, 0);
        let mut standby = None;
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(payload) => {
                bytes = payload.0.len();
                batch = Batch::decode(payload.0.clone()).map_err(|error| {
                    let message = format!("entry {} cannot be decoded: {error}", log_id.index);
                    io::Error::new(io::ErrorKind::InvalidData, message)
                })?;
                if matches!(&batch.commands[..], [only] if only.request.is_none()) {
                    standby = decode_entry(payload.0).map(Box::new);
                }
            }
            EntryPayload::Membership(changed) => {
                membership = Some(StoredMembership::new(Some(log_id), changed));
            }
        }
        Ok(Self { log_id, batch, membership, standby, bytes })
    }

    /// Whether it applies quickly, whatever the store holds.
    pub(super) fn is_cheap(&self) -> bool {
        self.bytes <= CHEAP_BYTES_MAX
            && self.standby.is_none()
            && self.batch.commands.len() <= CHEAP_COMMANDS_MAX
            && self.renewals() <= CHEAP_RENEWALS_MAX
            && self.is_bounded()
    }

    fn renewals(&self) -> usize {
        let renewals = self.batch.commands.iter().map(|command| match &command.request {
            Some(Request::LeaseRenewMany(many)) => many.ids.len(),
            _ => 0,
        });
        renewals.sum()
    }

    /// Whether its apply time depends only on its own size, and not on the store's.
    pub(super) fn is_bounded(&self) -> bool {
        if let Some(change) = self.standby.as_deref() {
            return matches!(change, Change::Revisions(it) if it.parts == 0)
                || matches!(change, Change::Observed(_) | Change::Verified(_) | Change::Notes(_));
        }
        self.batch.commands.iter().all(|command| command.request.as_ref().is_none_or(is_bounded))
    }
}

fn is_bounded(request: &Request) -> bool {
    match request {
        Request::Put(_) | Request::LeaseGrant(_) | Request::LeaseRenewMany(_) => true,
        Request::DeleteRange(delete) => delete.range_end.is_empty(),
        Request::Txn(txn) => {
            let mut ops = txn.success.iter().chain(&txn.failure);
            txn.compare.iter().all(|compare| compare.range_end.is_empty())
                && ops.all(is_bounded_operation)
        }
        _ => false,
    }
}

fn is_bounded_operation(op: &RequestOp) -> bool {
    match &op.request {
        Some(request_op::Request::RequestPut(_)) | None => true,
        Some(request_op::Request::RequestRange(range)) => range.range_end.is_empty(),
        Some(request_op::Request::RequestDeleteRange(delete)) => delete.range_end.is_empty(),
        Some(request_op::Request::RequestTxn(_)) => false,
    }
}

#[cfg(test)]
mod tests {
    use kijabi_proto::command::{Command, LeaseRenewMany};
    use kijabi_proto::etcdserverpb as pb;

    use super::*;
    use crate::base::ids::Term;

    fn entry(requests: Vec<Request>) -> DecodedEntry {
        let command = |request| Command { request: Some(request), ..Command::default() };
        let commands = requests.into_iter().map(command).collect();
        let batch = Batch { commands, ..Batch::default() };
        DecodedEntry {
            log_id: LogId::new_term_index(Term(1), 1),
            bytes: batch.encoded_len(),
            batch,
            membership: None,
            standby: None,
        }
    }

    #[test]
    fn single_key_requests_are_cheap_and_ranges_are_not() {
        let put = || Request::Put(pb::PutRequest { key: "k".into(), ..Default::default() });
        let delete = |range_end: &'static str| pb::DeleteRangeRequest {
            key: "k".into(),
            range_end: range_end.into(),
            ..Default::default()
        };
        let txn = |request| {
            let op = RequestOp { request: Some(request) };
            Request::Txn(pb::TxnRequest { failure: vec![op], ..Default::default() })
        };
        assert!(entry(vec![]).is_cheap());
        assert!(entry(vec![put(); CHEAP_COMMANDS_MAX]).is_cheap());
        assert!(!entry(vec![put(); CHEAP_COMMANDS_MAX + 1]).is_cheap());
        assert!(entry(vec![put(), Request::DeleteRange(delete(""))]).is_cheap());
        assert!(!entry(vec![put(), Request::DeleteRange(delete("l"))]).is_cheap());
        assert!(entry(vec![txn(request_op::Request::RequestDeleteRange(delete("")))]).is_cheap());
        assert!(!entry(vec![txn(request_op::Request::RequestDeleteRange(delete("l")))]).is_cheap());
        let large = pb::PutRequest { value: vec![0; CHEAP_BYTES_MAX].into(), ..Default::default() };
        assert!(!entry(vec![Request::Put(large)]).is_cheap());
        assert!(!entry(vec![Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 1 })]).is_cheap());
    }

    /// A follower that applied them in Raft's task could not acknowledge the next entry meanwhile.
    #[test]
    fn many_renewals_in_one_command_are_not_cheap() {
        let renewals = |count| {
            let many = LeaseRenewMany { ids: vec![1; count], lease_ms: 1 };
            entry(vec![Request::LeaseRenewMany(many)])
        };
        assert!(renewals(CHEAP_RENEWALS_MAX).is_cheap());
        let many = renewals(CHEAP_RENEWALS_MAX + 1);
        assert!(!many.is_cheap() && many.is_bounded());
    }
}
