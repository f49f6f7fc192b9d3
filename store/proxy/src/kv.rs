//! The proxy's KV service: forwards requests, caches range responses and retries reads.
//!
//! Only reads without an auth token use the cache, because only members can check a user's
//! permissions.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use futures::stream::Empty;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::kv_client::KvClient;
use kijabi_proto::etcdserverpb::kv_server::Kv;
use parking_lot::Mutex;
use pb::request_op::Request as OpRequest;
use prost::Message;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status};

use crate::cache::{Cache, CacheLookup};
use crate::metadata::{TOKEN, forwarded};
use crate::metrics::Metrics;
use crate::namespace::Namespace;
use crate::relay::check_size;
use crate::upstream::{Upstream, is_connection_lost};

/// The KV service. Clones share its cache.
#[derive(Clone)]
pub(crate) struct KvService(Arc<Shared>);

struct Shared {
    upstream: Upstream,
    namespace: Namespace,
    send_bytes_max: usize,
    receive_bytes_max: usize,
    cache: Mutex<Cache>,
    metrics: Arc<Metrics>,
    /// The highest revision read so far, if reads must be monotonic.
    min_revision: Option<AtomicI64>,
}

/// Whether auth rejected one of the proxy's own reads, which are unauthenticated.
pub(crate) fn is_auth_error(status: &Status) -> bool {
    let user_empty = kijabi_proto::EtcdError::UserEmpty.text();
    status.code() == Code::PermissionDenied || status.message() == user_empty
}

fn revision(header: Option<&pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// An in-flight write, which invalidates its ranges on drop: it may have been applied even if it
/// failed or was cancelled.
struct InvalidateGuard<'a> {
    kv: &'a KvService,
    ranges: &'a [(&'a [u8], &'a [u8])],
    revision: i64,
}

impl InvalidateGuard<'_> {
    fn done(&mut self, header: Option<&pb::ResponseHeader>) {
        self.revision = revision(header);
    }
}

impl Drop for InvalidateGuard<'_> {
    fn drop(&mut self) {
        self.kv.invalidate_ranges(self.ranges.iter().copied(), self.revision);
    }
}

// === impl KvService ===

impl KvService {
    /// With `ordered`, reads are monotonic: none returns an older revision than an earlier read.
    pub(crate) fn new(
        upstream: Upstream,
        namespace: Namespace,
        (send_bytes_max, receive_bytes_max): (usize, usize),
        metrics: Arc<Metrics>,
        ordered: bool,
    ) -> Self {
        let (cache, min_revision) = (Mutex::default(), ordered.then(AtomicI64::default));
        let shared = Shared {
            upstream,
            namespace,
            send_bytes_max,
            receive_bytes_max,
            cache,
            metrics,
            min_revision,
        };
        Self(Arc::new(shared))
    }

    /// A client that sends to the next member.
    fn client(&self) -> KvClient<Upstream> {
        let client = KvClient::new(self.0.upstream.clone());
        client.max_decoding_message_size(self.0.receive_bytes_max)
    }

    fn upstream_request<T: Message>(
        &self,
        metadata: &MetadataMap,
        message: T,
    ) -> Result<Request<T>, Status> {
        check_size(message.encoded_len(), self.0.send_bytes_max)?;
        Ok(forwarded(metadata, message))
    }

    /// Clears the cache, after a change whose affected keys are unknown.
    pub(crate) fn clear_cache(&self) {
        let mut cache = self.0.cache.lock();
        cache.clear();
        self.update_cache_gauge(&cache);
    }

    fn update_cache_gauge(&self, cache: &Cache) {
        self.0.metrics.cache_keys.set(cache.len() as i64);
    }

    fn invalidate_ranges<'a>(
        &self,
        ranges: impl IntoIterator<Item = (&'a [u8], &'a [u8])>,
        revision: i64,
    ) {
        let mut cache = self.0.cache.lock();
        for (key, end) in ranges {
            cache.invalidate(key, end, revision);
        }
        self.update_cache_gauge(&cache);
    }

    /// Sends a range, retrying on other members after a lost connection or a stale response.
    pub(crate) async fn read(
        &self,
        metadata: &MetadataMap,
        message: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Status> {
        let count = self.0.upstream.count();
        let (mut retries, mut stale_reads) = (0, 0);
        let min_revision = self
            .0
            .min_revision
            .as_ref()
            .map_or(0, |min_revision| min_revision.load(Ordering::Relaxed));
        loop {
            let request = self.upstream_request(metadata, message.clone())?;
            let response = match self.client().range(request).await {
                Ok(response) => response.into_inner(),
                // Reads are idempotent, so retry on the next member.
                Err(status) if is_connection_lost(&status) && retries < count => {
                    retries += 1;
                    continue;
                }
                Err(status) => return Err(status),
            };
            let revision = revision(response.header.as_ref());
            if revision < min_revision {
                stale_reads += 1;
                if stale_reads > 5 * count {
                    return Err(Status::unknown(
                        "etcdclient: no cluster members have a revision higher than the \
                         previously received revision",
                    ));
                }
                continue;
            }
            if let Some(min_revision) = &self.0.min_revision {
                min_revision.fetch_max(revision, Ordering::Relaxed);
            }
            return Ok(response);
        }
    }

    /// Initializes the revision with a linearizable read, so that reads stay monotonic across a
    /// proxy restart.
    pub(crate) async fn recover_order(&self) {
        if self.0.min_revision.is_none() {
            return;
        }
        tracing::info!("waiting for linearized read from cluster to recover ordering");
        let message = pb::RangeRequest { key: "_".into(), keys_only: true, ..Default::default() };
        while let Err(status) = self.read(&MetadataMap::new(), message.clone()).await {
            if is_auth_error(&status) {
                tracing::warn!(%status, "the members refuse the read; starting without a known revision for ordering");
                return;
            }
            tracing::warn!(%status, "ordering recovery failed, retrying in 1s");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// The cached response to a request, if any.
    fn cached(&self, request: &pb::RangeRequest) -> Result<Option<pb::RangeResponse>, Status> {
        let lookup = self.0.cache.lock().get(request);
        let metrics = &self.0.metrics;
        let min_revision = self
            .0
            .min_revision
            .as_ref()
            .map_or(0, |min_revision| min_revision.load(Ordering::Relaxed));
        match lookup {
            CacheLookup::Hit(response) if revision(response.header.as_ref()) >= min_revision => {
                metrics.cache_hits.inc();
                Ok(Some(response))
            }
            CacheLookup::Compacted => {
                metrics.cache_hits.inc();
                Err(kijabi_proto::EtcdError::Compacted.into())
            }
            _ => {
                metrics.cache_misses.inc();
                Ok(None)
            }
        }
    }

    /// Rejects an empty key, which the namespace prefix would otherwise make valid.
    fn check_key(&self, key: &[u8]) -> Result<(), Status> {
        if key.is_empty() && !self.0.namespace.is_empty() {
            return Err(kijabi_proto::EtcdError::EmptyKey.into());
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
        let (metadata, _, original) = request.into_parts();
        self.check_key(&original.key)?;
        // Differs from etcd: its cache is shared by all users, regardless of their permissions.
        let cacheable = metadata.get(TOKEN).is_none();
        if cacheable
            && original.serializable
            && let Some(response) = self.cached(&original)?
        {
            return Ok(Response::new(response));
        }
        let mut message = original.clone();
        self.0.namespace.range(&mut message.key, &mut message.range_end);
        let mut response = self.read(&metadata, message).await?;
        self.0.namespace.strip_range(&mut response);
        if cacheable {
            let mut cache = self.0.cache.lock();
            cache.add(&original, &response);
            self.update_cache_gauge(&cache);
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
        message.key = self.0.namespace.key(&key);
        let mut guard = InvalidateGuard { kv: self, ranges: &[(&key[..], &[][..])], revision: 0 };
        let mut response =
            self.client().put(self.upstream_request(&metadata, message)?).await?.into_inner();
        guard.done(response.header.as_ref());
        self.0.namespace.strip_put(&mut response);
        Ok(Response::new(response))
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let (metadata, _, mut message) = request.into_parts();
        self.check_key(&message.key)?;
        let (key, end) = (message.key.clone(), message.range_end.clone());
        self.0.namespace.range(&mut message.key, &mut message.range_end);
        let mut guard = InvalidateGuard { kv: self, ranges: &[(&key[..], &end[..])], revision: 0 };
        let mut response = self
            .client()
            .delete_range(self.upstream_request(&metadata, message)?)
            .await?
            .into_inner();
        guard.done(response.header.as_ref());
        self.0.namespace.strip_delete(&mut response);
        Ok(Response::new(response))
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let (metadata, _, original) = request.into_parts();
        let mut message = original.clone();
        self.0.namespace.txn(&mut message);
        let mut changed = Vec::new();
        let writes = collect_ranges(&original, &mut changed);
        let mut guard = InvalidateGuard { kv: self, ranges: &changed, revision: 0 };
        let mut response =
            self.client().txn(self.upstream_request(&metadata, message)?).await?.into_inner();
        // A read-only transaction creates no revision.
        guard.done(response.header.as_ref().filter(|_| writes));
        self.0.namespace.strip_txn(&mut response);
        Ok(Response::new(response))
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let (metadata, _, message) = request.into_parts();
        let revision = message.revision;
        let response = self.client().compact(self.upstream_request(&metadata, message)?).await?;
        self.0.cache.lock().compact(revision);
        Ok(Response::new(response.into_inner()))
    }
}

/// Collects the ranges that a transaction may write, and those it compares, since its client may
/// know of a write that bypassed this proxy. Returns whether it has writes.
fn collect_ranges<'a>(request: &'a pb::TxnRequest, ranges: &mut Vec<(&'a [u8], &'a [u8])>) -> bool {
    ranges.extend(request.compare.iter().map(|compare| (&compare.key[..], &compare.range_end[..])));
    let mut writes = false;
    for operation in request.success.iter().chain(&request.failure) {
        match &operation.request {
            Some(OpRequest::RequestPut(put)) => ranges.push((&put.key, &[])),
            Some(OpRequest::RequestDeleteRange(delete)) => {
                ranges.push((&delete.key, &delete.range_end));
            }
            Some(OpRequest::RequestTxn(inner)) => {
                writes |= collect_ranges(inner, ranges);
                continue;
            }
            Some(OpRequest::RequestRange(_)) | None => continue,
        }
        writes = true;
    }
    writes
}
