//! Key spaces whose values follow from their keys, so that every response can be checked.

use std::fmt::Write as _;
use std::ops::Range;
use std::sync::LazyLock;

use anyhow::ensure;
use bytes::Bytes;
use kijabi_proto::etcdserverpb::request_op::Request;
use kijabi_proto::{etcdserverpb as pb, mvccpb::KeyValue};
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::channel::Channel;
use super::target::{Target, pipelined};
use crate::load::wire::Method;

const VALUE_BYTES_MAX: usize = 1 << 20;
const OFFSETS: usize = 4 << 20;
/// etcd's limit of operations in a transaction.
const TXN_OPS_MAX: usize = 128;
/// The values of a transaction, within etcd's limit for a request.
const TXN_BYTES_MAX: usize = 1 << 20;

/// Records in JSON, of which values are slices, so that they compress as users' values do.
static TEXT: LazyLock<&[u8]> = LazyLock::new(|| {
    let (mut text, mut rng) = (String::new(), SmallRng::seed_from_u64(0));
    while text.len() < OFFSETS + VALUE_BYTES_MAX {
        let (name, uid, team, port, ready): (u32, u64, u8, u16, bool) = rng.random();
        let _ = write!(
            text,
            r#"{{"name":"web-{name:x}","namespace":"team-{team}","uid":"{uid:x}","labels":{{"tier":"backend"}},"port":{port},"ready":{ready}}},"#
        );
    }
    text.leak().as_bytes()
});

/// The value with this number.
pub fn value(number: usize, bytes: usize) -> Bytes {
    Bytes::from_static(&TEXT[number.wrapping_mul(0x9e37_79b1) % OFFSETS..][..bytes])
}

/// `count` numbered keys under a prefix.
#[derive(Clone, Copy)]
pub(super) struct Keys {
    pub(super) prefix: &'static str,
    pub(super) count: usize,
    pub(super) value_bytes: usize,
}

impl Keys {
    pub(super) const fn new(prefix: &'static str, count: usize, value_bytes: usize) -> Self {
        Self { prefix, count, value_bytes }
    }

    pub(super) fn key(&self, number: usize) -> Bytes {
        format!("{}{number:08}", self.prefix).into()
    }

    pub(super) fn random(&self, rng: &mut SmallRng) -> usize {
        rng.random_range(0..self.count)
    }

    pub(super) fn put(&self, number: usize) -> pb::PutRequest {
        let (key, value) = (self.key(number), value(number, self.value_bytes));
        pb::PutRequest { key, value, ..Default::default() }
    }

    pub(super) fn get(&self, number: usize) -> pb::RangeRequest {
        pb::RangeRequest { key: self.key(number), ..Default::default() }
    }

    pub(super) fn range(&self, numbers: Range<usize>) -> pb::RangeRequest {
        pb::RangeRequest { range_end: self.key(numbers.end), ..self.get(numbers.start) }
    }

    pub(super) fn all(&self) -> pb::RangeRequest {
        self.range(0..self.count)
    }

    /// Scales the key space, and writes it unless an earlier load has.
    pub(super) async fn filled(self, target: &Target) -> anyhow::Result<Self> {
        let keys = Self { count: target.scaled(self.count), ..self };
        fill(target, keys.all(), keys.count, |number| keys.put(number)).await?;
        Ok(keys)
    }

    /// Deletes these keys, which must exist, with one request.
    pub(super) async fn delete(
        &self,
        channel: &Channel,
        numbers: Range<usize>,
    ) -> anyhow::Result<()> {
        let (key, range_end) = (self.key(numbers.start), self.key(numbers.end));
        let request = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
        let pb::DeleteRangeResponse { deleted, .. } =
            channel.unary(Method::DeleteRange, &request).await?;
        ensure!(deleted == numbers.len() as i64, "{deleted} of the keys {numbers:?} were deleted");
        Ok(())
    }

    /// Fails unless `kvs` are exactly these keys, in order, with their values.
    pub(super) fn check(&self, kvs: &[KeyValue], numbers: Range<usize>) -> anyhow::Result<()> {
        ensure!(kvs.len() == numbers.len(), "{} keys instead of {}", kvs.len(), numbers.len());
        kvs.iter().zip(numbers).try_for_each(|(kv, number)| self.check_one(kv, number))
    }

    pub(super) fn check_one(&self, kv: &KeyValue, number: usize) -> anyhow::Result<()> {
        ensure!(self.number(kv) == Some(number), "{:?} instead of {:?}", kv.key, self.key(number));
        ensure!(kv.value == value(number, self.value_bytes), "{:?} has a wrong value", kv.key);
        Ok(())
    }

    pub(super) fn number(&self, kv: &KeyValue) -> Option<usize> {
        str::from_utf8(kv.key.strip_prefix(self.prefix.as_bytes())?).ok()?.parse().ok()
    }
}

/// Makes `count` puts unless `range` has that many keys. Their order is random: key order is the
/// best case for a backend that is ordered by revision.
pub(super) async fn fill(
    target: &Target,
    range: pb::RangeRequest,
    count: usize,
    put: impl Fn(usize) -> pb::PutRequest,
) -> anyhow::Result<()> {
    let channel = target.channel(target.leader().await?).await?;
    if channel.range(&pb::RangeRequest { count_only: true, ..range }).await?.count == count as i64 {
        return Ok(());
    }
    let mut numbers: Vec<_> = (0..count).collect();
    numbers.shuffle(&mut target.rng(0));
    let batch = (TXN_BYTES_MAX / put(0).value.len()).min(TXN_OPS_MAX);
    let batches: Vec<_> = numbers.chunks(batch).collect();
    pipelined(batches.len(), 8, async |at| {
        let puts = batches[at].iter().map(|number| Request::RequestPut(put(*number)));
        transaction(&channel, Vec::new(), puts).await.map(drop)
    })
    .await?;
    target.settle().await;
    Ok(())
}

/// Runs a transaction whose comparisons must hold.
pub(super) async fn transaction(
    channel: &Channel,
    compare: Vec<pb::Compare>,
    requests: impl IntoIterator<Item = Request>,
) -> anyhow::Result<pb::TxnResponse> {
    let success = requests.into_iter().map(|it| pb::RequestOp { request: Some(it) }).collect();
    let request = pb::TxnRequest { compare, success, failure: Vec::new() };
    let response: pb::TxnResponse = channel.unary(Method::Txn, &request).await?;
    ensure!(response.succeeded, "a true comparison failed");
    ensure!(response.responses.len() == request.success.len(), "an operation has no response");
    Ok(response)
}

/// The keys that an operation of a transaction returned.
pub(super) fn kvs_of(operation: &pb::ResponseOp) -> &[KeyValue] {
    match &operation.response {
        Some(pb::response_op::Response::ResponseRange(range)) => &range.kvs,
        _ => &[],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_reordered_or_altered_response_is_refused() {
        let keys = Keys::new("/k/", 3, 16);
        let kv =
            |key, of| KeyValue { key: keys.key(key), value: value(of, 16), ..Default::default() };
        keys.check(&[kv(1, 1), kv(2, 2)], 1..3).unwrap();
        for wrong in [&[kv(1, 1)][..], &[kv(2, 2), kv(1, 1)], &[kv(1, 1), kv(2, 1)]] {
            assert!(keys.check(wrong, 1..3).is_err(), "{wrong:?}");
        }
    }
}
