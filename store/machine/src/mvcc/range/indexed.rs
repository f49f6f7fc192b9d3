//! Plans sorted, filtered and keys-only reads from the index, without reading a record.
//!
//! A command is refused by the size of [`Mvcc::plan_range`], not by that of these plans: members of
//! all versions must agree on it.

use std::collections::BTreeMap;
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
use crate::mvcc::{KeyRange, Mvcc, Row};
use crate::state::StateError;

/// Bytes of keys that one request copies from the index; more are read from the records.
const NAMES_BYTES_MAX: u64 = 16 << 20;
/// Rows that are sorted while writes wait for the index; more are sorted from the records.
const SORTED_ROWS_MAX: usize = 65_536;
/// Bytes of records that are read meanwhile for keys that have changed since the revision asked for,
/// and what each counts at least.
const PAST_BYTES_MAX: u64 = 4 << 20;
const PAST_RECORD_BYTES_MIN: u64 = 4 << 10;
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

/// The keys of an answer in its order, and one beyond the limit.
struct Selection<'a> {
    keys: Vec<Ranked<'a>>,
    at: i64,
    /// The records of keys that have changed since `at`: the index has only the latest creation,
    /// version and lease.
    past: BTreeMap<Row, KeyValue>,
}

impl Mvcc {
    /// Plans a read as one of `ranges` in its request; `current` is as for [`Mvcc::plan_range`].
    pub(crate) fn plan_read(
        &self,
        leases: &Leases,
        request: &RangeRequest,
        current: i64,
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
            let mut plan = self.plan_range(&count, current)?;
            if let Some(selected) = self.select(request, &plan, ranges)? {
                plan.fill(&selected, leases, NAMES_BYTES_MAX / ranges as u64);
                return Ok(plan);
            }
        }
        self.plan_range(request, current)
    }

    /// `None` if it would hold up writes for too long.
    fn select(
        &self,
        request: &RangeRequest,
        plan: &RangePlan,
        ranges: usize,
    ) -> Result<Option<Selection<'_>>, StateError> {
        let (target, order) = (request.sort_target(), request.sort_order());
        let at = if request.revision <= 0 { plan.revision } else { request.revision };
        let wanted = plan.limit().map_or(usize::MAX, |limit| limit.saturating_add(1));
        let in_key_order = target == SortTarget::Key && order != SortOrder::Descend;
        // Without an order, etcd sorts only the first keys.
        let stops_early = in_key_order || order == SortOrder::None && plan.filter.is_off();
        let (mut keys, mut past, mut is_known) =
            (Vec::<Ranked<'_>>::new(), BTreeMap::new(), Ok(true));
        let (mut place, mut worst, mut now) = (0, i64::MAX, KeyValue::default());
        let mut past_bytes = 0;
        self.index.visit_entries(KeyRange::of(&request.key, &request.range_end), |entry| {
            let Some(stored) = entry.stored_at(at) else { return ControlFlow::Continue(()) };
            let kv = if entry.last_revision() <= at {
                set_revisions(&mut now, entry);
                &now
            } else {
                past_bytes += stored.record_bytes().max(PAST_RECORD_BYTES_MIN);
                let fits = past_bytes <= PAST_BYTES_MAX / ranges as u64;
                match fits.then(|| self.record(stored.row())).transpose() {
                    Ok(Some(kv)) => &*past.entry(stored.row()).or_insert(KeyValue {
                        key: Bytes::new(),
                        value: Bytes::new(),
                        ..kv
                    }),
                    unread => {
                        is_known = unread.map(|_| false);
                        return ControlFlow::Break(());
                    }
                }
            };
            place += 1;
            let by = if target == SortTarget::Key { place as i64 } else { number(target, kv) };
            let by = if order == SortOrder::Descend { !by } else { by };
            if by <= worst && plan.filter.passes(kv) {
                keys.push(((by, place), entry));
                if stops_early && keys.len() == wanted {
                    return ControlFlow::Break(());
                }
                if keys.len() / 2 > wanted {
                    worst = keys.select_nth_unstable_by_key(wanted, |(rank, _)| *rank).1.0.0;
                    keys.truncate(wanted);
                }
            }
            ControlFlow::Continue(())
        });
        if !is_known? || target != SortTarget::Key && keys.len().min(wanted) > SORTED_ROWS_MAX {
            return Ok(None);
        }
        keys.sort_unstable_by_key(|(rank, _)| *rank);
        keys.truncate(wanted);
        Ok(Some(Selection { keys, at, past }))
    }
}

impl RangePlan {
    /// Makes these keys the rows of an empty plan.
    fn fill(&mut self, selected: &Selection<'_>, leases: &Leases, names_bytes_max: u64) {
        self.rows.reserve_exact(selected.keys.len());
        self.sizes.reserve_exact(selected.keys.len());
        let mut names = self.keys_only.then(|| (Vec::new(), vec![0]));
        let mut now = KeyValue::default();
        for (_, entry) in &selected.keys {
            let Some(stored) = entry.stored_at(selected.at) else { continue };
            let mut size = stored.record_bytes();
            self.bytes += size;
            if self.keys_only {
                set_revisions(&mut now, entry);
                now.lease = leases.of_key(&entry.key).0;
                let rest = selected.past.get(&stored.row()).unwrap_or(&now);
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

/// Gives a pair the present revisions and version of a key.
fn set_revisions(kv: &mut KeyValue, entry: &Entry) {
    if let Some(now) = entry.current() {
        (kv.create_revision, kv.mod_revision, kv.version) =
            (now.created, now.row.main, now.version);
    }
}
