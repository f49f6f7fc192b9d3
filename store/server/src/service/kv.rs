//! The KV service: Range, Put, DeleteRange, Txn, Compact, RangeStream.
//!
//! Writes go through Raft, and linearizable reads through the read barrier. A read-only transaction
//! never enters the log, so its response has the current revision.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream::Empty;
use kijabi_machine::{Caller, Error as MachineError, Outcome, is_read_only, needs_read_barrier};
use kijabi_proto::TXN_PATH;
use kijabi_proto::command::command::Request as Command;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::kv_server::Kv;
use tonic::{Request, Response, Status};

use super::admission::{Learner, admit, admit_with};
use super::range::{DeferredReads, RangeRead, RangeReader};
use super::trace::{self, RequestLog, Step, Trace};
use super::{Connection, fill_header, unexpected_outcome};
use crate::base::error::Error;
use crate::base::role::Need;
use crate::security::auth::Rpc;
use crate::service::validate;
use crate::store::credentials;
use crate::store::{Store, View};

pub(crate) const RANGE_STREAM_PATH: &str = "/etcdserverpb.KV/RangeStream";

pub(crate) struct KvService {
    store: Store,
    reader: RangeReader,
    pub(crate) log: Arc<RequestLog>,
}

impl KvService {
    pub(crate) fn new(store: Store) -> Self {
        let headers = store.clone();
        let header = Arc::new(move |revision| headers.header(revision));
        let reader = RangeReader::new(store.serializable().shared(), header);
        let log = RequestLog::new(store.config().warning_unary_request);
        Self { store, reader, log }
    }

    fn reader_for<T>(&self, view: View<'_>, request: &Request<T>) -> RangeReader {
        self.reader.for_request(view.shared(), Connection::id_of(request))
    }

    /// Admission, validation, read barrier and authentication of a range.
    async fn admit_range(
        &self,
        request: &Request<pb::RangeRequest>,
        rpc: Rpc,
        trace: &mut Trace,
    ) -> Result<(Caller, View<'_>), Status> {
        let serializable = request.get_ref().serializable;
        let (learner, need) = if serializable {
            (Learner::Allowed, Need::Copy)
        } else {
            (Learner::Denied, Need::Primary)
        };
        admit_with(&self.store, request.metadata(), learner, need)?;
        validate::range(request.get_ref())?;
        let view = self.store.view(!serializable).await?;
        let caller = credentials::caller(&self.store, request, rpc).await?;
        trace.set_caller(&caller);
        trace.step(Step::Read);
        Ok((caller, view))
    }

    fn trace_txn(&self, request: &Request<pb::TxnRequest>) -> Trace {
        let txn = request.get_ref();
        self.log.begin(TXN_PATH, request, trace::keys_of_txn(txn)).of_write(!is_read_only(txn))
    }

    async fn admit_txn(
        &self,
        request: &Request<pb::TxnRequest>,
        trace: &mut Trace,
    ) -> Result<(Caller, View<'_>), Status> {
        let txn = request.get_ref();
        admit(&self.store, request.metadata(), Learner::Denied)?;
        validate::txn(txn, self.store.config().max_txn_ops)?;
        let view = self.store.view(is_read_only(txn) && needs_read_barrier(txn)).await?;
        let caller = credentials::caller(&self.store, request, Rpc::Txn).await?;
        trace.set_caller(&caller);
        Ok((caller, view))
    }

    /// Runs a write transaction for a caller that cannot stream a large response.
    pub(crate) async fn txn_buffered(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<pb::TxnResponse, Status> {
        let mut trace = self.trace_txn(&request);
        let result = async {
            let (caller, _) = self.admit_txn(&request, &mut trace).await?;
            let outcome = self.store.propose(&caller, Command::Txn(request.into_inner())).await?;
            Ok((Response::new(self.txn_response(outcome)?), 0))
        };
        let result = result.await;
        trace.end(result).map(Response::into_inner)
    }

    /// Returns the response and the number of deleted keys.
    async fn delete(
        &self,
        request: Request<pb::DeleteRangeRequest>,
        trace: &mut Trace,
    ) -> Result<(Response<pb::DeleteRangeResponse>, usize), Status> {
        admit(&self.store, request.metadata(), Learner::Denied)?;
        validate::delete_range(request.get_ref())?;
        let caller = credentials::caller(&self.store, &request, Rpc::DeleteRange).await?;
        trace.set_caller(&caller);
        let (mut request, mut is_deferred) = (request.into_inner(), false);
        let mut response = loop {
            match self.store.propose(&caller, Command::DeleteRange(request.clone())).await {
                // As in `txn_deferred`.
                Err(Error::Machine(MachineError::AnswerTooLarge)) if request.prev_kv => {
                    (request.prev_kv, is_deferred) = (false, true);
                }
                Err(error) => return Err(error.into()),
                Ok(Outcome::DeleteRange(response)) => break response,
                Ok(other) => return Err(unexpected_outcome(&other)),
            }
        };
        fill_header(&self.store, &mut response.header);
        let keys = response.deleted as usize;
        let response = if is_deferred {
            Box::pin(self.read_after_write(RangeRead::deleted(&request, &response), trace)).await?
        } else {
            Response::new(response)
        };
        Ok((response, keys))
    }

    async fn run_txn(
        &self,
        request: Request<pb::TxnRequest>,
        trace: &mut Trace,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let (caller, view) = self.admit_txn(&request, trace).await?;
        let (connection, request) = (Connection::id_of(&request), request.into_inner());
        if is_read_only(&request) {
            trace.step(Step::Read);
            let response =
                self.reader.for_request(view.shared(), connection).txn(&caller, &request).await?;
            self.store.metrics().mvcc.observe_txn(response.get_ref());
            return Ok(response);
        }
        match self.store.propose(&caller, Command::Txn(request.clone())).await {
            Err(Error::Machine(MachineError::AnswerTooLarge)) => {
                Box::pin(self.txn_deferred(&caller, request, trace)).await
            }
            outcome => Ok(Response::new(self.txn_response(outcome?)?)),
        }
    }

    fn txn_response(&self, outcome: Outcome) -> Result<pb::TxnResponse, Status> {
        let Outcome::Txn(mut response) = outcome else { return Err(unexpected_outcome(&outcome)) };
        fill_header(&self.store, &mut response.header);
        Ok(response)
    }

    /// Retries a transaction that was rejected, without effect, because its response was too large.
    /// Its permissions were checked then, and `caller` is rejected if they have changed since
    /// (AUTH-1).
    async fn txn_deferred(
        &self,
        caller: &Caller,
        mut request: pb::TxnRequest,
        trace: &mut Trace,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let deferred = DeferredReads::extract(&mut request);
        let response =
            self.txn_response(self.store.propose(caller, Command::Txn(request)).await?)?;
        self.read_after_write(deferred.read(response), trace).await
    }

    /// An error of this read must not look like a rejection of the write.
    async fn read_after_write<T: Default>(
        &self,
        read: RangeRead,
        trace: &mut Trace,
    ) -> Result<Response<T>, Status> {
        trace.step(Step::Read);
        self.reader.read_authorized(read, T::default()).await.map_err(|error| {
            Status::unknown(format!(
                "etcdserver: the request was applied, but its answer is lost: {error}"
            ))
        })
    }
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let mut trace =
            self.log.begin("/etcdserverpb.KV/Range", &request, request.get_ref().clone());
        let result = async {
            let (caller, view) = self.admit_range(&request, Rpc::Range, &mut trace).await?;
            let read = self.reader_for(view, &request).range(&caller, request.get_ref()).await;
            self.store.metrics().mvcc.observe_range(trace.step(Step::Send), read.is_ok());
            let response = read?;
            let keys = response.get_ref().kvs.len();
            Ok((response, keys))
        };
        let result = result.await;
        trace.end(result)
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let keys = trace::keys(&request.get_ref().key, &Bytes::new());
        let mut trace = self.log.begin("/etcdserverpb.KV/Put", &request, keys).of_write(true);
        let result = async {
            admit(&self.store, request.metadata(), Learner::Denied)?;
            validate::put(request.get_ref())?;
            let caller = credentials::caller(&self.store, &request, Rpc::Put).await?;
            trace.set_caller(&caller);
            match self.store.propose(&caller, Command::Put(request.into_inner())).await? {
                Outcome::Put(mut response) => {
                    fill_header(&self.store, &mut response.header);
                    Ok((Response::new(response), 0))
                }
                other => Err(unexpected_outcome(&other)),
            }
        };
        let result = result.await;
        trace.end(result)
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let keys = trace::keys(&request.get_ref().key, &request.get_ref().range_end);
        let mut trace =
            self.log.begin("/etcdserverpb.KV/DeleteRange", &request, keys).of_write(true);
        let result = self.delete(request, &mut trace).await;
        trace.end(result)
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let mut trace = self.trace_txn(&request);
        let result = self.run_txn(request, &mut trace).await;
        trace.end(result.map(|response| (response, 0)))
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        admit(&self.store, request.metadata(), Learner::Denied)?;
        let caller = credentials::caller(&self.store, &request, Rpc::Compact).await?;
        let request = request.into_inner();
        let (revision, physical) = (request.revision, request.physical);
        match self.store.propose(&caller, Command::Compaction(request)).await? {
            Outcome::Compaction(mut response) => {
                if physical {
                    self.store.wait_for_compaction(revision).await?;
                }
                fill_header(&self.store, &mut response.header);
                Ok(Response::new(response))
            }
            other => Err(unexpected_outcome(&other)),
        }
    }

    /// A placeholder, which the streamed body replaces.
    type RangeStreamStream = Empty<Result<pb::RangeStreamResponse, Status>>;

    // Differs from etcd: sorted and filtered ranges are streamed, too.
    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let mut trace = self.log.begin(RANGE_STREAM_PATH, &request, request.get_ref().clone());
        let result = async {
            let (caller, view) = self.admit_range(&request, Rpc::RangeStream, &mut trace).await?;
            let (reader, bytes_target) =
                (self.reader_for(view, &request), self.store.config().max_request_bytes);
            let read = reader.stream(&caller, request.get_ref(), bytes_target).await;
            self.store.metrics().mvcc.observe_range(trace.step(Step::Send), read.is_ok());
            Ok((read?, 0))
        };
        let result = result.await;
        Ok(trace.end(result)?.map(|()| futures::stream::empty()))
    }
}
