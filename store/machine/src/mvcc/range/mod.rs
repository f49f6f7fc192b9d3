//! Range reads in two phases: plan the rows from the key index, then fetch, filter and sort their
//! records.
//!
//! As in etcd, `count` ignores the limit and filters, and the header has the current revision even
//! for a historical read.

mod by_value;
mod indexed;

use std::cmp::Ordering;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use kijabi_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kijabi_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use kijabi_proto::mvccpb::KeyValue;
use prost::Message as _;
use prost::encoding::encoded_len_varint;

use super::cache::RecordCache;
use super::fetch::{Records, visit_pairs, visit_present};
use super::key_range::KeyRange;
use super::row::Row;
use super::store::{Mvcc, RecordSource, decode};
use crate::error::Error;
use crate::state::StateView;

/// Rows fetched per batch.
const FETCH_ROWS: usize = 256;

/// A range read whose keys are known and whose values are still to be fetched.
///
/// The plan is made under the machine's read lock; [`RangePlan::fetch`] needs no lock.
#[derive(Debug)]
pub struct RangePlan {
    cache: Arc<RecordCache>,
    rows: Vec<Row>,
    /// The encoded size of each row's `KeyValue` in the response; exact once `wire_bytes` is set.
    sizes: Vec<u32>,
    /// The encoded pairs of a keys-only read that the index alone can serve.
    prefetched: Option<indexed::KeysOnlyPairs>,
    /// Bytes of the records of all rows visited.
    bytes: u64,
    /// The encoded size of the response's `kvs`. Set only once the rows and their order are final.
    wire_bytes: Option<u64>,
    count: i64,
    revision: i64,
    limit: usize,
    keys_only: bool,
    sort: Option<(SortTarget, SortOrder)>,
    filter: Filter,
}

/// Bounds on mod and create revisions; 0 is no bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Filter {
    mod_min: i64,
    mod_max: i64,
    create_min: i64,
    create_max: i64,
}

impl Filter {
    fn of(request: &RangeRequest) -> Self {
        Self {
            mod_min: request.min_mod_revision,
            mod_max: request.max_mod_revision,
            create_min: request.min_create_revision,
            create_max: request.max_create_revision,
        }
    }

    fn is_empty(&self) -> bool {
        [self.mod_min, self.mod_max, self.create_min, self.create_max] == [0; 4]
    }

    fn matches(&self, kv: &KeyValue) -> bool {
        (self.mod_max == 0 || kv.mod_revision <= self.mod_max)
            && (self.mod_min == 0 || kv.mod_revision >= self.mod_min)
            && (self.create_max == 0 || kv.create_revision <= self.create_max)
            && (self.create_min == 0 || kv.create_revision >= self.create_min)
    }
}

impl Mvcc {
    /// Validates a request. Returns its sort options and the revision to read at.
    fn check_range(
        &self,
        request: &RangeRequest,
        current: i64,
    ) -> Result<(SortOrder, SortTarget, i64), Error> {
        let order =
            SortOrder::try_from(request.sort_order).map_err(|_| Error::InvalidSortOption)?;
        let target =
            SortTarget::try_from(request.sort_target).map_err(|_| Error::InvalidSortOption)?;
        if request.revision > current {
            return Err(Error::FutureRevision);
        }
        let at = if request.revision <= 0 { current } else { request.revision };
        if at < self.compacted_revision() {
            return Err(Error::Compacted);
        }
        Ok((order, target, at))
    }

    /// Plans a read. `current` is the reader's current revision, which is one ahead inside a
    /// transaction that has already written.
    pub(crate) fn plan_range(
        &self,
        request: &RangeRequest,
        current: i64,
    ) -> Result<RangePlan, Error> {
        let (order, target, at) = self.check_range(request, current)?;
        let range = KeyRange::of(&request.key, &request.range_end);
        let filter = Filter::of(request);
        let limit = usize::try_from(request.limit).unwrap_or(0);
        // As in etcd, a sort order or filter makes the limit apply last. Without an order it
        // applies first, even if the result is then sorted by another target.
        let in_key_order =
            order == SortOrder::None || (target, order) == (SortTarget::Key, SortOrder::Ascend);
        let can_stop_early = in_key_order && filter.is_empty();
        let rows_max = match (request.count_only, can_stop_early && limit > 0) {
            (true, _) => 0,
            (false, true) => limit.saturating_add(1),
            (false, false) => usize::MAX,
        };
        // Count first to preallocate, since growing a vector of a million rows copies it
        // repeatedly. A single key skips that extra lookup.
        let total = match range {
            KeyRange::One(_) if rows_max > 0 => 1,
            _ => self.index.count_at(range, at),
        };
        let (mut rows, mut bytes, mut wire_bytes) = (Vec::with_capacity(total.min(rows_max)), 0, 0);
        let mut sizes = Vec::with_capacity(rows.capacity());
        if rows_max > 0 {
            self.index.visit_at(range, at, |row, record_bytes| {
                rows.push(row);
                sizes.push(record_bytes as u32);
                bytes += record_bytes;
                // The extra row beyond the limit only sets `more`.
                if limit == 0 || rows.len() <= limit {
                    wire_bytes += field_bytes(record_bytes);
                }
                if rows.len() < rows_max {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            });
        }
        // If the scan did not stop early, it has counted every key.
        let count = if rows.len() < rows_max { rows.len() } else { total } as i64;
        if target == SortTarget::Key && order == SortOrder::Descend {
            rows.reverse();
            sizes.reverse();
        }
        if target == SortTarget::Key && limit > 0 && filter.is_empty() {
            rows.truncate(limit.saturating_add(1));
        }
        let sort = (target != SortTarget::Key).then_some((target, order));
        // The size was summed in key order, so with a limit it is valid only for that order.
        let plain = sort.is_none() && filter.is_empty() && !request.keys_only;
        let wire_bytes = (plain && (can_stop_early || limit == 0)).then_some(wire_bytes);
        Ok(RangePlan {
            cache: Arc::clone(&self.cache),
            rows,
            sizes,
            prefetched: None,
            bytes,
            wire_bytes,
            count,
            revision: current,
            limit,
            keys_only: request.keys_only,
            sort,
            filter,
        })
    }
}

impl Mvcc {
    /// The number of live keys in a range and the total size of their records.
    pub(crate) fn range_size(&self, range: KeyRange<'_>) -> (usize, u64) {
        let (mut rows, mut bytes) = (0, 0);
        self.index.visit_at(range, i64::MAX, |_, record_bytes| {
            rows += 1;
            bytes += record_bytes;
            ControlFlow::Continue(())
        });
        (rows, bytes)
    }

    /// How many rows a plan for this request would list, at most.
    pub(crate) fn range_count(&self, request: &RangeRequest, current: i64) -> usize {
        if request.count_only {
            return 0;
        }
        let at = if request.revision <= 0 { current } else { request.revision };
        let keys = self.index.count_at(KeyRange::of(&request.key, &request.range_end), at);
        let limited = request.limit > 0
            && request.sort_order == i32::from(SortOrder::None)
            && Filter::of(request).is_empty();
        if limited { keys.min(usize::try_from(request.limit).unwrap_or(usize::MAX)) } else { keys }
    }
}

impl RangePlan {
    /// Reads the values. On `Err(Compacted)` a concurrent compaction has invalidated the plan: plan
    /// again.
    pub fn fetch(self, state: &dyn StateView) -> Result<RangeResponse, Error> {
        self.fetch_from(&self.records(state))
    }

    /// One read may not take much of the cache.
    fn records<'a>(&'a self, view: &'a dyn StateView) -> Records<'a> {
        Records { view, cache: &self.cache, fills: self.bytes <= self.cache.bytes_max as u64 / 4 }
    }

    /// The candidate rows.
    pub fn rows(&self) -> &[Row] {
        &self.rows
    }

    /// The number of candidate rows.
    pub fn row_count(&self) -> usize {
        self.rows.len()
    }

    /// Bytes of the records that will be read.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The response's `count`: the number of keys in the range.
    pub fn count(&self) -> i64 {
        self.count
    }

    /// The revision for the response header.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The request's limit; `None` if unlimited.
    pub fn limit(&self) -> Option<usize> {
        (self.limit > 0).then_some(self.limit)
    }

    /// The encoded size of the response's `kvs`; `None` until known, see [`RangePlan::resolve`].
    pub fn wire_bytes(&self) -> Option<u64> {
        self.wire_bytes
    }

    /// The encoded field size of each row in `part`. Until [`RangePlan::wire_bytes`] is known,
    /// these are the sizes of the full records.
    pub fn wire_sizes(&self, part: std::ops::Range<usize>) -> impl Iterator<Item = u64> {
        self.sizes.get(part).unwrap_or_default().iter().map(|size| field_bytes((*size).into()))
    }

    /// The plan's own memory use.
    pub fn memory_bytes(&self) -> u64 {
        let lists =
            self.rows.capacity() * size_of::<Row>() + self.sizes.capacity() * size_of::<u32>();
        (lists + self.prefetched.as_ref().map_or(0, indexed::KeysOnlyPairs::memory_bytes)) as u64
    }

    /// Whether the range is sorted by value.
    pub(crate) fn needs_all_values(&self) -> bool {
        matches!(self.sort, Some((SortTarget::Value, _)))
    }

    /// Reads all records once to determine the response's rows, order and size, and discards the
    /// values. A filtered, numerically sorted or keys-only response can then be streamed.
    pub fn resolve(&mut self, view: &dyn StateView) -> Result<(), Error> {
        if self.wire_bytes.is_some() || self.needs_all_values() {
            return Ok(());
        }
        self.resolve_with_values(view)
    }

    /// Like [`RangePlan::resolve`], but also handles sorting by value, which buffers up to 32 MiB.
    pub fn resolve_with_values(&mut self, view: &dyn StateView) -> Result<(), Error> {
        if self.wire_bytes.is_some() {
            return Ok(());
        }
        let (target, order) = self.sort.unwrap_or((SortTarget::Key, SortOrder::None));
        let mut matched = Vec::with_capacity(self.rows.len());
        visit_pairs(self.records(view), self.rows.iter().copied(), |position, mut kv| {
            if self.filter.matches(&kv) {
                let sort_key = if target == SortTarget::Value {
                    by_value::rank(&kv.value)
                } else {
                    numeric_sort_key(target, &kv)
                };
                if self.keys_only {
                    kv.value.clear();
                }
                let sort_key = if order == SortOrder::Descend { !sort_key } else { sort_key };
                matched.push(SortRow {
                    row: self.rows[position],
                    sort_key,
                    position: position as u32,
                    bytes: kv.encoded_len() as u32,
                });
            }
        })?;
        matched.sort_unstable_by_key(|matched| (matched.sort_key, matched.position));
        if target == SortTarget::Value {
            by_value::sort_ties(self.records(view), &mut matched, order)?;
        }
        let limit = self.limit().unwrap_or(usize::MAX);
        matched.truncate(limit.saturating_add(1));
        self.rows = matched.iter().map(|matched| matched.row).collect();
        self.sizes = matched.iter().map(|matched| matched.bytes).collect();
        let returned = matched.iter().take(limit);
        self.wire_bytes = Some(returned.map(|matched| field_bytes(matched.bytes.into())).sum());
        self.bytes = matched.iter().map(|matched| u64::from(matched.bytes)).sum();
        self.sort = None;
        self.filter = Filter::default();
        Ok(())
    }

    /// Whether the rows are in response order, so that the response can be streamed.
    pub fn is_ordered(&self) -> bool {
        self.sort.is_none()
    }

    /// Visits the encoded pairs of the rows in `part`. The plan must be resolved.
    pub(crate) fn visit_part(
        &self,
        part: std::ops::Range<usize>,
        view: &dyn StateView,
        mut visit: impl FnMut(&[u8]),
    ) -> Result<(), Error> {
        self.read(part, &self.records(view), |kv| visit(&kv.encode_to_vec()))
    }

    /// Visits the encoded pairs of the rows in `part` in storage order, with each row's position in `part`.
    /// Larger parts have better locality.
    pub fn visit_unordered(
        &self,
        part: std::ops::Range<usize>,
        view: &dyn StateView,
        mut visit: impl FnMut(usize, &[u8]),
    ) -> Result<(), Error> {
        if let Some(prefetched) = &self.prefetched {
            prefetched.part(part).enumerate().for_each(|(position, pair)| visit(position, &pair));
            return Ok(());
        }
        visit_present(
            self.records(view),
            self.rows.get(part).unwrap_or_default().iter().copied(),
            |position, record| {
                if self.keys_only {
                    visit(position, &without_value(record)?);
                } else {
                    visit(position, record);
                }
                Ok(())
            },
        )
    }

    /// Visits all encoded pairs of the response. The plan must be resolved.
    pub fn visit(&self, view: &dyn StateView, mut visit: impl FnMut(&[u8])) -> Result<(), Error> {
        let rows = self.rows.len().min(self.limit().unwrap_or(usize::MAX));
        for from in (0..rows).step_by(FETCH_ROWS) {
            self.visit_part(from..rows.min(from + FETCH_ROWS), view, &mut visit)?;
        }
        Ok(())
    }

    fn read(
        &self,
        part: std::ops::Range<usize>,
        source: &impl RecordSource,
        mut emit: impl FnMut(KeyValue),
    ) -> Result<(), Error> {
        if let Some(prefetched) = &self.prefetched {
            return Ok(prefetched.part(part).try_for_each(|pair| decode(pair).map(&mut emit))?);
        }
        for record in source.records(self.rows.get(part).unwrap_or_default())? {
            let mut kv = decode(record.ok_or(Error::Compacted)?)?;
            if !self.filter.matches(&kv) {
                continue;
            }
            if self.keys_only && self.sort.is_none() {
                kv.value.clear();
                // Copy the key: as a slice it would keep the whole record alive.
                kv.key = Bytes::copy_from_slice(&kv.key);
            }
            emit(kv);
        }
        Ok(())
    }

    pub(crate) fn fetch_from(&self, source: &impl RecordSource) -> Result<RangeResponse, Error> {
        let mut kvs = Vec::with_capacity(self.rows.len().min(FETCH_ROWS));
        for from in (0..self.rows.len()).step_by(FETCH_ROWS) {
            self.read(from..self.rows.len().min(from + FETCH_ROWS), source, |kv| kvs.push(kv))?;
        }
        if let Some((target, order)) = self.sort {
            kvs.sort_by(|a, b| match order {
                SortOrder::Descend => compare(target, b, a),
                SortOrder::None | SortOrder::Ascend => compare(target, a, b),
            });
        }
        let more = self.limit > 0 && kvs.len() > self.limit;
        if more {
            kvs.truncate(self.limit);
        }
        if self.keys_only {
            for kv in &mut kvs {
                kv.value.clear();
            }
        }
        let header = Some(ResponseHeader { revision: self.revision, ..Default::default() });
        Ok(RangeResponse { header, kvs, more, count: self.count })
    }
}

/// A row of the response, with its sort key and encoded size.
#[derive(Clone, Copy)]
struct SortRow {
    row: Row,
    sort_key: i64,
    /// Its position in the plan, which breaks ties.
    position: u32,
    bytes: u32,
}

/// Re-encodes a record without its value.
fn without_value(record: &[u8]) -> Result<Vec<u8>, Error> {
    let mut kv = decode(Bytes::copy_from_slice(record))?;
    kv.value.clear();
    Ok(kv.encode_to_vec())
}

/// The encoded size of a length-delimited protobuf field.
fn field_bytes(length: u64) -> u64 {
    1 + encoded_len_varint(length) as u64 + length
}

/// The sort key for a numeric sort target; 0 for the others.
fn numeric_sort_key(target: SortTarget, kv: &KeyValue) -> i64 {
    match target {
        SortTarget::Version => kv.version,
        SortTarget::Create => kv.create_revision,
        SortTarget::Mod => kv.mod_revision,
        SortTarget::Key | SortTarget::Value => 0,
    }
}

fn compare(target: SortTarget, a: &KeyValue, b: &KeyValue) -> Ordering {
    match target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    }
}
