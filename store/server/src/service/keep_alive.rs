//! One stream of lease renewals. A client has all its leases on one, so the requests that have
//! arrived are renewed together, several batches at a time, and answered in their order.

use std::pin::pin;

use bytes::Bytes;
use futures::StreamExt as _;
use kijabi_common::tasks;
use kijabi_machine::LeaseId;
use kijabi_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use kijabi_store_base::limits::LEASE_RENEW_BATCH_MAX;
use tonic::{Status, Streaming};

use super::admission::check_not_paused;
use super::responses::{Sink, until_stopped};
use crate::base::error::Error;
use crate::base::framing::append_framed;
use crate::maintenance::lessor;
use crate::security::auth::Rpc;
use crate::service::decode_error::translate_status;
use crate::store::Store;
use crate::store::credentials::Credentials;

const PATH: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
/// Batches in progress. clientv3 repeats a renewal every 500 ms until it is answered, so a backlog
/// that is not cleared within that time grows by itself.
const BATCHES_MAX: usize = 16;

/// The responses up to a batch's first rejected request, and that error.
type BatchResult = (Bytes, Result<(), Status>);

/// Serves renewals until the client closes the stream.
pub(super) async fn keep_alive(
    store: Store,
    credentials: Credentials,
    requests: Streaming<LeaseKeepAliveRequest>,
    sink: Sink<Bytes>,
) -> Result<(), Status> {
    // In tasks, so that a client that does not read cannot stall a batch in a shared queue.
    let batches = requests.ready_chunks(LEASE_RENEW_BATCH_MAX).map(move |requests| {
        let work = renew_batch(store.clone(), credentials.clone(), requests);
        tasks::spawn("lease renewals", until_stopped(store.shutdown().clone(), work))
    });
    let mut batches = pin!(batches.buffered(BATCHES_MAX));
    while let Some(result) = batches.next().await {
        let (responses, outcome) = result.map_err(|_lost| Error::Stopped)??;
        if !responses.is_empty() {
            sink.send(responses).await?;
        }
        outcome?;
    }
    Ok(())
}

async fn renew_batch(
    store: Store,
    credentials: Credentials,
    requests: Vec<Result<LeaseKeepAliveRequest, Status>>,
) -> Result<BatchResult, Status> {
    check_not_paused(&store)?;
    // The header is made before the renewal: its revision must not be one at which a lease might be
    // gone already.
    let header = Some(store.current_header());
    let mut ids = Vec::with_capacity(requests.len());
    let outcome = authorize(&store, &credentials, requests, &mut ids).await;
    let ttls =
        if ids.is_empty() { Vec::new() } else { lessor::renew_at_leader(&store, &ids).await? };
    let mut responses = Vec::new();
    for (id, ttl) in ids.into_iter().zip(ttls) {
        append_framed(&LeaseKeepAliveResponse { header, id, ttl }, &mut responses);
    }
    Ok((responses.into(), outcome))
}

/// Adds leases to `ids` until one has a key that the client may not write. Credentials are checked
/// for each batch, because tokens expire.
async fn authorize(
    store: &Store,
    credentials: &Credentials,
    requests: Vec<Result<LeaseKeepAliveRequest, Status>>,
    ids: &mut Vec<i64>,
) -> Result<(), Status> {
    let mut caller = None;
    for request in requests {
        let id = request.map_err(|status| translate_status(PATH, status))?.id;
        if caller.is_none() && store.auth().enabled() {
            // This member must know all keys of the leases.
            let view = store.read_barrier().await?;
            caller = Some((credentials.caller(store, Rpc::LeaseKeepAlive).await?, view));
        }
        if let Some((caller, view)) = &caller {
            view.read().permit_lease_renew(caller, LeaseId(id)).map_err(Error::from)?;
            tokio::task::coop::consume_budget().await;
        }
        ids.push(id);
    }
    Ok(())
}
