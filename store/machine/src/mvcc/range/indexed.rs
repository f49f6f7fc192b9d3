//! Plans sorted, filtered and keys-only ranges from the key index, avoiding backend reads.
//!
//! The response size limit of a replicated command must use [`Mvcc::plan_range`] and not these
//! plans, because members of all versions must reject the same commands.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use kijabi_proto::etcdserverpb::RangeRequest;
use kijabi_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kijabi_proto::mvccpb::KeyValue;
use prost::Message as _;
use prost::encoding::encode_varint;

use super::{Filter, RangePlan, field_bytes, numeric_sort_key};
use crate::error::Error;
use crate::lease::Leases;
use crate::mvcc::key_index::KeyIndex;
use crate::mvcc::{KeyRange, Mvcc, Row};
use crate::state::StateError;

/// Bytes of keys that one request copies from the index; more are read from the records.
const PREFETCH_BYTES_MAX: u64 = 16 << 20;
/// Maximum rows sorted under the index lock, which blocks writes. Larger results are sorted from
/// their records.
const SORTED_ROWS_MAX: usize = 65_536;
/// Budget for the records read under the lock, for keys modified after the requested revision, and
/// the minimum that each record is charged.
const PAST_BYTES_MAX: u64 = 4 << 20;
const PAST_RECORD_BYTES_MIN: u64 = 4 << 10;
/// The tag of `KeyValue.key`, which is the first field.
const KEY_TAG: u8 = 0x0a;

/// Encoded key-value pairs without values, one for each row of a plan.
#[derive(Debug)]
pub(super) struct KeysOnlyPairs {
    bytes: Bytes,
    /// The start offset of each pair, and the end of the last.
    offsets: Vec<usize>,
}

impl KeysOnlyPairs {
    pub(super) fn part(&self, part: Range<usize>) -> impl Iterator<Item = Bytes> {
        let offsets = self.offsets.get(part.start..=part.end).unwrap_or_default();
        offsets.windows(2).map(|pair| self.bytes.slice(pair[0]..pair[1]))
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes.len() + size_of_val(&self.offsets[..])
    }
}

/// A key with its rank: the sort key, then its position in key order.
type Ranked<'a> = ((i64, usize), &'a KeyIndex);

/// The response's keys in final order, plus one beyond the limit.
struct Selection<'a> {
    keys: Vec<Ranked<'a>>,
    at: i64,
    /// Records of keys modified after `at`: the index has only their latest create revision,
    /// version and lease.
    past: BTreeMap<Row, KeyValue>,
}

impl Mvcc {
    /// Plans one of the `ranges` reads of a request, which share the budgets. For `current`, see
    /// [`Mvcc::plan_range`].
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
            && Filter::of(request).is_empty()
            && !request.keys_only;
        if !is_plain && !request.count_only && target != SortTarget::Value {
            // A count-only plan validates the request and counts the keys.
            let count = RangeRequest { count_only: true, ..request.clone() };
            let mut plan = self.plan_range(&count, current)?;
            if let Some(selected) = self.select(request, &plan, ranges)? {
                plan.fill(&selected, leases, PREFETCH_BYTES_MAX / ranges as u64);
                return Ok(plan);
            }
        }
        self.plan_range(request, current)
    }

    /// Selects the top keys from the index; `None` if that would block writes for too long.
    fn select(
        &self,
        request: &RangeRequest,
        plan: &RangePlan,
        ranges: usize,
    ) -> Result<Option<Selection<'_>>, StateError> {
        let (target, order) = (request.sort_target(), request.sort_order());
        let at = if request.revision <= 0 { plan.revision } else { request.revision };
        let rows_max = plan.limit().map_or(usize::MAX, |limit| limit.saturating_add(1));
        let in_key_order = target == SortTarget::Key && order != SortOrder::Descend;
        // With `SortOrder::None`, etcd applies the limit before it sorts.
        let stops_early = in_key_order || order == SortOrder::None && plan.filter.is_empty();
        let (mut keys, mut past, mut within_budget) =
            (Vec::<Ranked<'_>>::new(), BTreeMap::new(), Ok(true));
        let (mut position, mut cutoff, mut latest) = (0, i64::MAX, KeyValue::default());
        let mut past_bytes = 0;
        self.index.visit_entries(KeyRange::of(&request.key, &request.range_end), at, |entry| {
            let Some(packed) = entry.packed_at(at) else { return ControlFlow::Continue(()) };
            let kv = if entry.last_revision() <= at {
                set_revisions(&mut latest, entry);
                &latest
            } else {
                past_bytes += packed.record_bytes().max(PAST_RECORD_BYTES_MIN);
                let fits = past_bytes <= PAST_BYTES_MAX / ranges as u64;
                match fits.then(|| self.record_for_client(packed.row())).transpose() {
                    Ok(Some(kv)) => &*past.entry(packed.row()).or_insert(KeyValue {
                        key: Bytes::new(),
                        value: Bytes::new(),
                        ..kv
                    }),
                    unread => {
                        within_budget = unread.map(|_| false);
                        return ControlFlow::Break(());
                    }
                }
            };
            position += 1;
            let sort_key = if target == SortTarget::Key {
                position as i64
            } else {
                numeric_sort_key(target, kv)
            };
            let sort_key = if order == SortOrder::Descend { !sort_key } else { sort_key };
            if sort_key <= cutoff && plan.filter.matches(kv) {
                keys.push(((sort_key, position), entry));
                if stops_early && keys.len() == rows_max {
                    return ControlFlow::Break(());
                }
                if keys.len() / 2 > rows_max {
                    cutoff = keys.select_nth_unstable_by_key(rows_max, |(rank, _)| *rank).1.0.0;
                    keys.truncate(rows_max);
                }
            }
            ControlFlow::Continue(())
        });
        if !within_budget?
            || target != SortTarget::Key && keys.len().min(rows_max) > SORTED_ROWS_MAX
        {
            return Ok(None);
        }
        keys.sort_unstable_by_key(|(rank, _)| *rank);
        keys.truncate(rows_max);
        Ok(Some(Selection { keys, at, past }))
    }
}

impl RangePlan {
    /// Fills an empty plan with the selected keys.
    fn fill(&mut self, selected: &Selection<'_>, leases: &Leases, prefetch_bytes_max: u64) {
        self.rows.reserve_exact(selected.keys.len());
        self.sizes.reserve_exact(selected.keys.len());
        let mut prefetched = self.keys_only.then(|| (Vec::new(), vec![0]));
        let mut latest = KeyValue::default();
        for (_, entry) in &selected.keys {
            let Some(packed) = entry.packed_at(selected.at) else { continue };
            let mut size = packed.record_bytes();
            self.bytes += size;
            if self.keys_only {
                set_revisions(&mut latest, entry);
                latest.lease = leases.of_key(&entry.key).0;
                let rest = selected.past.get(&packed.row()).unwrap_or(&latest);
                size = field_bytes(entry.key.len() as u64) + rest.encoded_len() as u64;
                prefetched.take_if(|(bytes, _)| bytes.len() as u64 + size > prefetch_bytes_max);
                if let Some((bytes, offsets)) = &mut prefetched {
                    bytes.push(KEY_TAG);
                    encode_varint(entry.key.len() as u64, bytes);
                    bytes.extend_from_slice(&entry.key);
                    rest.encode_raw(bytes);
                    offsets.push(bytes.len());
                }
            }
            self.rows.push(packed.row());
            self.sizes.push(size as u32);
        }
        if let Some((bytes, offsets)) = prefetched {
            self.bytes = bytes.len() as u64;
            self.prefetched =
                Some(KeysOnlyPairs { bytes: bytes.into_boxed_slice().into(), offsets });
        }
        let returned = self.rows.len().min(self.limit().unwrap_or(usize::MAX));
        self.wire_bytes = Some(self.wire_sizes(0..returned).sum());
        (self.sort, self.filter) = (None, Filter::default());
    }
}

/// Copies the key's current create revision, mod revision and version into `kv`.
fn set_revisions(kv: &mut KeyValue, entry: &KeyIndex) {
    if let Some(latest) = entry.current() {
        (kv.create_revision, kv.mod_revision, kv.version) =
            (latest.created, latest.row.main, latest.version);
    }
}
