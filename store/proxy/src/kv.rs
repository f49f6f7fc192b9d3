//! The KV service: reads from what is kept, or from the members; writes to the members.
//!
//! Owns: when an answer may be kept and used, and when a read is tried again. Must not know: how
//! members are reached. A newcomer's trap: only reads that carry no token may be answered from here,
//! because only members know what a user may read.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use futures::stream::Empty;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::kv_client::KvClient;
use kijabi_proto::etcdserverpb::kv_server::Kv;
use parking_lot::Mutex;
use pb::request_op::Request as Asked;
use prost::Message;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status};

use crate::cache::{Cache, Found};
use crate::metadata::{TOKEN, onward};
use crate::metrics::Metrics;
use crate::namespace::Namespace;
use crate::relay::check_size;
use crate::upstream::{Upstream, was_lost};

/// The service. Cloning shares.
#[derive(Clone)]
pub(crate) struct KvService(Arc<Shared>);

struct Shared {
    members: Upstream,
    space: Namespace,
    send_bytes_max: usize,
    receive_bytes_max: usize,
    cache: Mutex<Cache>,
    metrics: Arc<Metrics>,
    /// The newest revision that was read, if reads must not go back behind it.
    seen: Option<AtomicI64>,
}

/// Whether a read was answered by saying that it is not for the proxy itself, which is nobody when
/// users are on.
pub(crate) fn is_refusal(status: &Status) -> bool {
    let nobody = kijabi_server::status::EtcdError::UserEmpty.text();
    status.code() == Code::PermissionDenied || status.message() == nobody
}

fn revision(header: Option<&pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// A write under way. Its ranges leave the cache when this is dropped: it may have been applied even
/// if it has failed or its client has left.
struct Writing<'a> {
    kv: &'a KvService,
    ranges: &'a [(&'a [u8], &'a [u8])],
    revision: i64,
}

impl Writing<'_> {
    fn done(&mut self, header: Option<&pb::ResponseHeader>) {
        self.revision = revision(header);
    }
}

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        self.kv.written(self.ranges.iter().copied(), self.revision);
    }
}

// === impl KvService ===

impl KvService {
    /// With `ordered`, no read is answered with an older state than one before.
    pub(crate) fn new(
        members: Upstream,
        space: Namespace,
        (send_bytes_max, receive_bytes_max): (usize, usize),
        metrics: Arc<Metrics>,
        ordered: bool,
    ) -> Self {
        let (cache, seen) = (Mutex::default(), ordered.then(AtomicI64::default));
        let shared =
            Shared { members, space, send_bytes_max, receive_bytes_max, cache, metrics, seen };
        Self(Arc::new(shared))
    }

    /// A client of the next member.
    fn member(&self) -> KvClient<Upstream> {
        let client = KvClient::new(self.0.members.clone());
        client.max_decoding_message_size(self.0.receive_bytes_max)
    }

    fn checked<T: Message>(
        &self,
        metadata: &MetadataMap,
        message: T,
    ) -> Result<Request<T>, Status> {
        check_size(message.encoded_len(), self.0.send_bytes_max)?;
        Ok(onward(metadata, message))
    }

    /// Forgets all answers: what is not a write of keys has changed them.
    pub(crate) fn forget(&self) {
        let mut cache = self.0.cache.lock();
        cache.clear();
        self.measure(&cache);
    }

    fn measure(&self, cache: &Cache) {
        self.0.metrics.cache_keys.set(cache.len() as i64);
    }

    fn written<'a>(&self, ranges: impl IntoIterator<Item = (&'a [u8], &'a [u8])>, revision: i64) {
        let mut cache = self.0.cache.lock();
        for (key, end) in ranges {
            cache.invalidate(key, end, revision);
        }
        self.measure(&cache);
    }

    /// Reads from members until one answers that is not behind.
    pub(crate) async fn read(
        &self,
        metadata: &MetadataMap,
        message: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Status> {
        let count = self.0.members.count();
        let (mut lost, mut behind) = (0, 0);
        let seen = self.0.seen.as_ref().map_or(0, |seen| seen.load(Ordering::Relaxed));
        loop {
            let request = self.checked(metadata, message.clone())?;
            let response = match self.member().range(request).await {
                Ok(response) => response.into_inner(),
                // A read can be asked again, of the next member.
                Err(status) if was_lost(&status) && lost < count => {
                    lost += 1;
                    continue;
                }
                Err(status) => return Err(status),
            };
            let revision = revision(response.header.as_ref());
            if revision < seen {
                behind += 1;
                if behind > 5 * count {
                    return Err(Status::unknown(
                        "etcdclient: no cluster members have a revision higher than the \
                         previously received revision",
                    ));
                }
                continue;
            }
            if let Some(seen) = &self.0.seen {
                seen.fetch_max(revision, Ordering::Relaxed);
            }
            return Ok(response);
        }
    }

    /// Learns how far the members are, so that the first reads do not go back behind what a proxy
    /// before this one has read.
    pub(crate) async fn recover_order(&self) {
        if self.0.seen.is_none() {
            return;
        }
        tracing::info!("waiting for linearized read from cluster to recover ordering");
        let message = pb::RangeRequest { key: "_".into(), keys_only: true, ..Default::default() };
        while let Err(status) = self.read(&MetadataMap::new(), message.clone()).await {
            if is_refusal(&status) {
                tracing::warn!(%status, "the members refuse the read; starting without a known revision for ordering");
                return;
            }
            tracing::warn!(%status, "ordering recovery failed, retrying in 1s");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// The answer that is kept for a request, if there is one.
    fn find(&self, request: &pb::RangeRequest) -> Result<Option<pb::RangeResponse>, Status> {
        let found = self.0.cache.lock().get(request);
        let metrics = &self.0.metrics;
        let seen = self.0.seen.as_ref().map_or(0, |seen| seen.load(Ordering::Relaxed));
        match found {
            Found::Answer(response) if revision(response.header.as_ref()) >= seen => {
                metrics.cache_hits.inc();
                Ok(Some(response))
            }
            Found::Compacted => {
                metrics.cache_hits.inc();
                Err(kijabi_server::status::EtcdError::Compacted.into())
            }
            _ => {
                metrics.cache_misses.inc();
                Ok(None)
            }
        }
    }

    /// A namespace would make a key of none.
    fn check_key(&self, key: &[u8]) -> Result<(), Status> {
        if key.is_empty() && !self.0.space.is_empty() {
            return Err(kijabi_server::status::EtcdError::EmptyKey.into());
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let (metadata, _, asked) = request.into_parts();
        self.check_key(&asked.key)?;
        // Differs from etcd: there, what is kept is for everybody, whatever they may read.
        let may_keep = metadata.get(TOKEN).is_none();
        if may_keep
            && asked.serializable
            && let Some(response) = self.find(&asked)?
        {
            return Ok(Response::new(response));
        }
        let mut message = asked.clone();
        self.0.space.range(&mut message.key, &mut message.range_end);
        let mut response = self.read(&metadata, message).await?;
        self.0.space.strip_range(&mut response);
        if may_keep {
            let mut cache = self.0.cache.lock();
            cache.add(&asked, &response);
            self.measure(&cache);
        }
        Ok(Response::new(response))
    }

    type RangeStreamStream = Empty<Result<pb::RangeStreamResponse, Status>>;

    async fn range_stream(
        &self,
        _: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        Err(Status::unimplemented("RangeStream is not supported by the gRPC proxy"))
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let (metadata, _, mut message) = request.into_parts();
        self.check_key(&message.key)?;
        let key = message.key.clone();
        message.key = self.0.space.key(&key);
        let mut writing = Writing { kv: self, ranges: &[(&key[..], &[][..])], revision: 0 };
        let mut response = self.member().put(self.checked(&metadata, message)?).await?.into_inner();
        writing.done(response.header.as_ref());
        self.0.space.strip_put(&mut response);
        Ok(Response::new(response))
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let (metadata, _, mut message) = request.into_parts();
        self.check_key(&message.key)?;
        let (key, end) = (message.key.clone(), message.range_end.clone());
        self.0.space.range(&mut message.key, &mut message.range_end);
        let mut writing = Writing { kv: self, ranges: &[(&key[..], &end[..])], revision: 0 };
        let mut response =
            self.member().delete_range(self.checked(&metadata, message)?).await?.into_inner();
        writing.done(response.header.as_ref());
        self.0.space.strip_delete(&mut response);
        Ok(Response::new(response))
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let (metadata, _, asked) = request.into_parts();
        let mut message = asked.clone();
        self.0.space.txn(&mut message);
        let mut changed = Vec::new();
        let writes = touched(&asked, &mut changed);
        let mut writing = Writing { kv: self, ranges: &changed, revision: 0 };
        let mut response = self.member().txn(self.checked(&metadata, message)?).await?.into_inner();
        // What only reads makes no revision.
        writing.done(response.header.as_ref().filter(|_| writes));
        self.0.space.strip_txn(&mut response);
        Ok(Response::new(response))
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let (metadata, _, message) = request.into_parts();
        let revision = message.revision;
        let response = self.member().compact(self.checked(&metadata, message)?).await?;
        self.0.cache.lock().compact(revision);
        Ok(Response::new(response.into_inner()))
    }
}

/// What a transaction may have changed, and what it compared: whoever compares may know of a change
/// that did not come this way. Returns whether it writes.
fn touched<'a>(request: &'a pb::TxnRequest, ranges: &mut Vec<(&'a [u8], &'a [u8])>) -> bool {
    ranges.extend(request.compare.iter().map(|compare| (&compare.key[..], &compare.range_end[..])));
    let mut writes = false;
    for operation in request.success.iter().chain(&request.failure) {
        match &operation.request {
            Some(Asked::RequestPut(put)) => ranges.push((&put.key, &[])),
            Some(Asked::RequestDeleteRange(delete)) => {
                ranges.push((&delete.key, &delete.range_end));
            }
            Some(Asked::RequestTxn(inner)) => {
                writes |= touched(inner, ranges);
                continue;
            }
            Some(Asked::RequestRange(_)) | None => continue,
        }
        writes = true;
    }
    writes
}
