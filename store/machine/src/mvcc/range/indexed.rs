//! Plans sorted, filtered and keys-only reads from the index, without reading a record.
//!
//! Only reads outside the log come here. A command is refused by the size of its plan, and members
//! of all versions must agree on that, so commands keep [`Mvcc::plan_range`].

use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use kijabi_proto::etcdserverpb::RangeRequest;
use kijabi_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kijabi_proto::mvccpb::KeyValue;
use prost::Message as _;
use prost::encoding::encode_varint;

use super::{Filter, RangePlan, field_bytes, number};
use crate::error::Error;
use crate::lease::Leases;
use crate::mvcc::entry::Entry;
use crate::mvcc::{KeyRange, Mvcc};

/// Bytes of keys that one request copies from the index; more are read from the records.
const NAMES_BYTES_MAX: u64 = 16 << 20;
/// Rows that are sorted while writes wait for the index; more are sorted from the records.
const SORTED_ROWS_MAX: usize = 65_536;
/// The tag of `KeyValue.key`, which is the first field.
const KEY_TAG: u8 = 0x0a;

/// Encoded key-value pairs without values, one for each row of a plan.
#[derive(Debug)]
pub(super) struct Names {
    bytes: Bytes,
    /// Where each begins, and where the last one ends.
    offsets: Vec<usize>,
}

impl Names {
    pub(super) fn part(&self, part: Range<usize>) -> impl Iterator<Item = Bytes> {
        let offsets = self.offsets.get(part.start..=part.end).unwrap_or_default();
        offsets.windows(2).map(|pair| self.bytes.slice(pair[0]..pair[1]))
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes.len() + size_of_val(&self.offsets[..])
    }
}

/// A key of the answer, after its rank: what it is sorted by, then its place among the keys.
type Ranked<'a> = ((i64, usize), &'a Entry);

impl Mvcc {
    /// Plans a read that is no part of a command, as one of `ranges` in its request.
    pub(crate) fn plan_read(
        &self,
        leases: &Leases,
        request: &RangeRequest,
        ranges: usize,
    ) -> Result<RangePlan, Error> {
        let (target, order) = (request.sort_target(), request.sort_order());
        let is_plain = target == SortTarget::Key
            && (order != SortOrder::Descend || request.limit <= 0)
            && Filter::of(request).is_off()
            && !request.keys_only;
        if !is_plain && !request.count_only && target != SortTarget::Value {
            // This checks the request and counts the keys.
            let count = RangeRequest { count_only: true, ..request.clone() };
            let mut plan = self.plan_range(&count, self.revision())?;
            if let Some(selected) = self.select(request, &plan) {
                plan.fill(&selected, leases, NAMES_BYTES_MAX / ranges as u64);
                return Ok(plan);
            }
        }
        self.plan_range(request, self.revision())
    }

    /// The keys of the answer in its order, and one beyond the limit. `None` if one has changed since
    /// the revision asked for: the index has only the latest creation and version.
    fn select(&self, request: &RangeRequest, plan: &RangePlan) -> Option<Vec<Ranked<'_>>> {
        let (target, order) = (request.sort_target(), request.sort_order());
        let at = if request.revision <= 0 { self.revision() } else { request.revision };
        let wanted = plan.limit().map_or(usize::MAX, |limit| limit.saturating_add(1));
        let in_key_order = target == SortTarget::Key && order != SortOrder::Descend;
        // Without an order, etcd sorts only the first keys.
        let stops_early = in_key_order || order == SortOrder::None && plan.filter.is_off();
        let (mut selected, mut is_known) = (Vec::<Ranked<'_>>::new(), true);
        self.index.visit_entries(KeyRange::of(&request.key, &request.range_end), |entry| {
            if entry.stored_at(at).is_none() {
                return ControlFlow::Continue(());
            }
            is_known = entry.last_revision() <= at;
            let (kv, place) = (revisions(entry), selected.len());
            if plan.filter.passes(&kv) {
                let by = if target == SortTarget::Key { place as i64 } else { number(target, &kv) };
                selected.push(((if order == SortOrder::Descend { !by } else { by }, place), entry));
            }
            if !is_known || stops_early && selected.len() == wanted {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        });
        if !is_known || target != SortTarget::Key && selected.len().min(wanted) > SORTED_ROWS_MAX {
            return None;
        }
        if selected.len() > wanted {
            selected.select_nth_unstable_by_key(wanted, |(rank, _)| *rank);
            selected.truncate(wanted);
        }
        selected.sort_unstable_by_key(|(rank, _)| *rank);
        Some(selected)
    }
}

impl RangePlan {
    /// Makes these keys, which exist now, the rows of an empty plan.
    fn fill(&mut self, selected: &[Ranked<'_>], leases: &Leases, names_bytes_max: u64) {
        self.rows.reserve_exact(selected.len());
        self.sizes.reserve_exact(selected.len());
        let mut names = self.keys_only.then(|| (Vec::new(), vec![0]));
        for (_, entry) in selected {
            let Some(stored) = entry.stored_at(i64::MAX) else { continue };
            let mut size = stored.record_bytes();
            self.bytes += size;
            if self.keys_only {
                let rest = KeyValue { lease: leases.of_key(&entry.key).0, ..revisions(entry) };
                size = field_bytes(entry.key.len() as u64) + rest.encoded_len() as u64;
                names.take_if(|(bytes, _)| bytes.len() as u64 + size > names_bytes_max);
                if let Some((bytes, offsets)) = &mut names {
                    bytes.push(KEY_TAG);
                    encode_varint(entry.key.len() as u64, bytes);
                    bytes.extend_from_slice(&entry.key);
                    rest.encode_raw(bytes);
                    offsets.push(bytes.len());
                }
            }
            self.rows.push(stored.row());
            self.sizes.push(size as u32);
        }
        if let Some((bytes, offsets)) = names {
            self.bytes = bytes.len() as u64;
            self.names = Some(Names { bytes: bytes.into_boxed_slice().into(), offsets });
        }
        let answered = self.rows.len().min(self.limit().unwrap_or(usize::MAX));
        self.wire_bytes = Some(self.wire_sizes(0..answered).sum());
        (self.sort, self.filter) = (None, Filter::default());
    }
}

/// The present revisions and version of a key, as a pair without key and value.
fn revisions(entry: &Entry) -> KeyValue {
    entry.current().map_or_else(KeyValue::default, |now| KeyValue {
        create_revision: now.created,
        mod_revision: now.row.main,
        version: now.version,
        ..KeyValue::default()
    })
}
