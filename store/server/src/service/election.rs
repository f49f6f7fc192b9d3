//! The Election service: Campaign, Proclaim, Leader, Observe, Resign.
//!
//! A leader key is identified by its create revision, so a former leader cannot act for the current
//! one.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use kijabi_machine::KeyRange;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::request_op::Request as Op;
use kijabi_proto::mvccpb::event::EventType;
use kijabi_proto::mvccpb::{Event, KeyValue};
use kijabi_proto::v3electionpb as election;
use kijabi_proto::v3electionpb::election_server::Election;
use kijabi_store_base::limits::WATCH_CATCH_UP_REVISIONS_MAX;
use tonic::{Request, Response, Status};

use super::concurrency::{
    CallContext, Concurrency, WaitError, as_unknown, created_at, key_of, oldest, op, prefix_end,
    prefix_of, range_result, revision, single,
};
use super::responses::{ResponseStream, Sink, until_stopped};
use crate::hub::Registration;

const NO_LEADER: &str = "election: no leader";
const NOT_LEADER: &str = "election: not leader";
const MISSING_LEADER: &str = "\"leader\" field must be provided";

/// Responses buffered for an observer.
const OBSERVE_BUFFER_MAX: usize = 4;

pub(crate) struct ElectionService {
    concurrency: Arc<Concurrency>,
}

impl ElectionService {
    pub(crate) fn new(concurrency: Arc<Concurrency>) -> Self {
        Self { concurrency }
    }

    async fn do_campaign(
        &self,
        caller: &CallContext,
        request: election::CampaignRequest,
    ) -> Result<election::CampaignResponse, Status> {
        let concurrency = &self.concurrency;
        let lease = concurrency.session(caller, request.lease).await?;
        let prefix = prefix_of(&request.name);
        let key = key_of(&prefix, lease);
        let value = request.value;
        let put =
            pb::PutRequest { key: key.clone(), value: value.clone(), lease, ..Default::default() };
        let enqueue = pb::TxnRequest {
            compare: vec![created_at(&key, 0)],
            success: vec![op(Op::RequestPut(put))],
            failure: vec![op(Op::RequestRange(single(&key)))],
        };
        let enqueued = concurrency.txn(caller, enqueue).await?;
        let existing = range_result(&enqueued, 0).first();
        let created =
            existing.map_or_else(|| revision(enqueued.header.as_ref()), |kv| kv.create_revision);
        let candidate = concurrency.candidate(caller, key.clone(), created);
        let leader =
            election::LeaderKey { name: request.name, key: key.clone(), rev: created, lease };
        if existing.is_some_and(|kv| kv.value != value) {
            self.put_if_leader(caller, &leader, lease, value).await?;
        }
        // Differs from etcd: a candidate whose key was deleted does not win.
        let elected = async {
            candidate.wait_for_predecessors(&prefix).await?;
            candidate.confirm(lease).await
        };
        match elected.await {
            Ok(_) => {
                candidate.keep();
                let header = enqueued.header;
                Ok(election::CampaignResponse { header, leader: Some(leader) })
            }
            Err(WaitError::KeyDeleted) => Err(Status::unknown(NOT_LEADER)),
            Err(WaitError::Failed(status)) => Err(status),
        }
    }

    /// Updates the value if the leader key is still current.
    async fn put_if_leader(
        &self,
        caller: &CallContext,
        leader: &election::LeaderKey,
        lease: i64,
        value: Bytes,
    ) -> Result<pb::TxnResponse, Status> {
        let put = pb::PutRequest { key: leader.key.clone(), value, lease, ..Default::default() };
        let request = pb::TxnRequest {
            compare: vec![created_at(&leader.key, leader.rev)],
            success: vec![op(Op::RequestPut(put))],
            failure: Vec::new(),
        };
        let response = self.concurrency.txn(caller, request).await?;
        if response.succeeded { Ok(response) } else { Err(Status::unknown(NOT_LEADER)) }
    }

    async fn do_proclaim(
        &self,
        caller: &CallContext,
        request: election::ProclaimRequest,
    ) -> Result<election::ProclaimResponse, Status> {
        let leader = request.leader.ok_or_else(|| Status::unknown(MISSING_LEADER))?;
        let lease = self.concurrency.session(caller, leader.lease).await?;
        let response = self.put_if_leader(caller, &leader, lease, request.value).await?;
        Ok(election::ProclaimResponse { header: response.header })
    }

    async fn do_resign(
        &self,
        caller: &CallContext,
        request: election::ResignRequest,
    ) -> Result<election::ResignResponse, Status> {
        let leader = request.leader.ok_or_else(|| Status::unknown(MISSING_LEADER))?;
        let response = self.concurrency.delete(caller, &leader.key, leader.rev).await?;
        Ok(election::ResignResponse { header: response.header })
    }

    async fn get_leader(
        &self,
        caller: &CallContext,
        request: election::LeaderRequest,
    ) -> Result<election::LeaderResponse, Status> {
        let range = oldest(&prefix_of(&request.name));
        let response = self.concurrency.range(caller, range).await?;
        let kv = response.kvs.into_iter().next().ok_or_else(|| Status::unknown(NO_LEADER))?;
        Ok(election::LeaderResponse { header: response.header, kv: Some(kv) })
    }
}

#[tonic::async_trait]
impl Election for ElectionService {
    async fn campaign(
        &self,
        request: Request<election::CampaignRequest>,
    ) -> Result<Response<election::CampaignResponse>, Status> {
        let (caller, request) = self.concurrency.admit(request)?;
        self.do_campaign(&caller, request).await.map(Response::new).map_err(as_unknown)
    }

    async fn proclaim(
        &self,
        request: Request<election::ProclaimRequest>,
    ) -> Result<Response<election::ProclaimResponse>, Status> {
        let (caller, request) = self.concurrency.admit(request)?;
        self.do_proclaim(&caller, request).await.map(Response::new).map_err(as_unknown)
    }

    async fn leader(
        &self,
        request: Request<election::LeaderRequest>,
    ) -> Result<Response<election::LeaderResponse>, Status> {
        let (caller, request) = self.concurrency.admit(request)?;
        self.get_leader(&caller, request).await.map(Response::new).map_err(as_unknown)
    }

    type ObserveStream = ResponseStream<election::LeaderResponse>;

    async fn observe(
        &self,
        request: Request<election::LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let (caller, request) = self.concurrency.admit(request)?;
        let prefix = prefix_of(&request.name);
        let registration = self.concurrency.hub().register(0);
        let observer = |responses| Observer {
            concurrency: Arc::clone(&self.concurrency),
            caller,
            prefix,
            registration,
            pending: VecDeque::new(),
            responses,
        };
        let stop = self.concurrency.store().streams();
        let observe = |sink| until_stopped(stop, observer(sink).run());
        Ok(Response::new(ResponseStream::spawn("observer", OBSERVE_BUFFER_MAX, observe)))
    }

    async fn resign(
        &self,
        request: Request<election::ResignRequest>,
    ) -> Result<Response<election::ResignResponse>, Status> {
        let (caller, request) = self.concurrency.admit(request)?;
        self.do_resign(&caller, request).await.map(Response::new).map_err(as_unknown)
    }
}

/// The state of an `Observe` stream.
struct Observer {
    concurrency: Arc<Concurrency>,
    caller: CallContext,
    prefix: Bytes,
    registration: Registration,
    /// Fetched events that are not processed yet, in order.
    pending: VecDeque<Event>,
    responses: Sink<election::LeaderResponse>,
}

/// An observer's next input.
enum Observation {
    Event(Event),
    /// Events were evicted, so the leader must be read again.
    Gap,
}

// === impl Observer ===

impl Observer {
    // Differs from etcd: errors are returned; there the stream ends with OK.
    async fn run(mut self) -> Result<(), Status> {
        let end = prefix_end(&self.prefix);
        self.registration.subscribe(KeyRange::of(&self.prefix, &end));
        Err(as_unknown(self.follow().await))
    }

    /// Reports each leader in turn, until an error occurs.
    async fn follow(&mut self) -> Status {
        loop {
            let response = match self.concurrency.range(&self.caller, oldest(&self.prefix)).await {
                Ok(response) => response,
                Err(status) => return status,
            };
            let read_revision = revision(response.header.as_ref());
            self.pending.retain(|event| revision_of(event) > read_revision);
            let leader = match response.kvs.into_iter().next() {
                Some(leader) => leader,
                None => match self.first_put(read_revision).await {
                    Some(leader) => leader,
                    None => continue,
                },
            };
            let observed_at = read_revision.max(leader.mod_revision);
            let key = leader.key.clone();
            self.send_leader(observed_at, leader).await;
            self.follow_key(&key, observed_at).await;
        }
    }

    /// The first key put after a revision; `None` after a gap.
    async fn first_put(&mut self, after: i64) -> Option<KeyValue> {
        loop {
            match self.next().await {
                Observation::Gap => return None,
                Observation::Event(event) if revision_of(&event) <= after => {}
                Observation::Event(event) if event.r#type() == EventType::Put => return event.kv,
                Observation::Event(_) => {}
            }
        }
    }

    /// Reports a leader's proclamations until its key is deleted.
    async fn follow_key(&mut self, key: &Bytes, after: i64) {
        loop {
            let event = match self.next().await {
                Observation::Gap => return,
                Observation::Event(event) => event,
            };
            let kind = event.r#type();
            let Some(kv) = event.kv.filter(|kv| kv.key == key && kv.mod_revision > after) else {
                continue;
            };
            if kind == EventType::Delete {
                return;
            }
            self.send_leader(kv.mod_revision, kv).await;
        }
    }

    async fn send_leader(&self, revision: i64, leader: KeyValue) {
        let header = Some(self.concurrency.store().header(revision));
        // If the client has gone, this task is cancelled.
        let response = election::LeaderResponse { header, kv: Some(leader) };
        let _ = self.responses.send(response).await;
    }

    async fn next(&mut self) -> Observation {
        loop {
            if let Some(event) = self.pending.pop_front() {
                return Observation::Event(event);
            }
            self.registration.woken().await;
            let fetched = self.registration.fetch(WATCH_CATCH_UP_REVISIONS_MAX);
            if fetched.evicted_from.is_some() {
                return Observation::Gap;
            }
            let events = fetched.revisions.iter().flat_map(|revision| &revision.events);
            let is_relevant = |event: &&Event| {
                event.kv.as_ref().is_some_and(|kv| kv.key.starts_with(&self.prefix))
            };
            self.pending.extend(events.filter(is_relevant).cloned());
        }
    }
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}
