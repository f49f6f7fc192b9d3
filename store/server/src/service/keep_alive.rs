//! One stream of lease renewals. A client has all its leases on one, so the requests that have
//! arrived are renewed together, several batches at a time, and answered in their order.

use std::pin::pin;

use futures::StreamExt as _;
use kijabi_base::limits::LEASE_RENEW_BATCH_MAX;
use kijabi_base::tasks;
use kijabi_machine::LeaseId;
use kijabi_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use tonic::{Status, Streaming};

use super::responses::{Sink, until_stopped};
use crate::access::Rpc;
use crate::credentials::Credentials;
use crate::error::Error;
use crate::leases;
use crate::refusal::reword;
use crate::store::Store;

const PATH: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
/// Batches in progress. clientv3 repeats a renewal every 500 ms until it is answered, so a backlog
/// that is not cleared within that time grows by itself.
const BATCHES_MAX: usize = 16;

/// The responses to a batch up to its first request that was refused, and that refusal.
type Answered = (Vec<LeaseKeepAliveResponse>, Result<(), Status>);

/// Answers renewals until the client ends.
pub(super) async fn keep_alive(
    store: Store,
    credentials: Credentials,
    requests: Streaming<LeaseKeepAliveRequest>,
    sink: Sink<LeaseKeepAliveResponse>,
) -> Result<(), Status> {
    // In tasks: a batch must not stand still in a shared queue because its client does not read.
    let batches = requests.ready_chunks(LEASE_RENEW_BATCH_MAX).map(move |requests| {
        let work = answer(store.clone(), credentials.clone(), requests);
        tasks::spawn("lease renewals", until_stopped(store.shutdown().clone(), work))
    });
    let mut batches = pin!(batches.buffered(BATCHES_MAX));
    while let Some(answered) = batches.next().await {
        let (responses, end) = answered.map_err(|_lost| Error::Stopped)??;
        for response in responses {
            sink.send(response).await?;
        }
        end?;
    }
    Ok(())
}

async fn answer(
    store: Store,
    credentials: Credentials,
    requests: Vec<Result<LeaseKeepAliveRequest, Status>>,
) -> Result<Answered, Status> {
    // The header is made before the renewal: its revision must not be one at which a lease might be
    // gone already.
    let header = Some(store.header_now());
    let mut ids = Vec::with_capacity(requests.len());
    let end = admit(&store, &credentials, requests, &mut ids).await;
    let ttls =
        if ids.is_empty() { Vec::new() } else { leases::renew_at_leader(&store, &ids).await? };
    let responses =
        ids.into_iter().zip(ttls).map(|(id, ttl)| LeaseKeepAliveResponse { header, id, ttl });
    Ok((responses.collect(), end))
}

/// Adds the leases to `ids` for as long as the client may write all their keys. Its credentials are
/// checked for each batch, because tokens run out.
async fn admit(
    store: &Store,
    credentials: &Credentials,
    requests: Vec<Result<LeaseKeepAliveRequest, Status>>,
    ids: &mut Vec<i64>,
) -> Result<(), Status> {
    let mut caller = None;
    for request in requests {
        let id = request.map_err(|status| reword(PATH, status))?.id;
        if caller.is_none() && store.access().enabled() {
            // This member must know all keys of the leases.
            store.read_barrier().await?;
            caller = Some(credentials.caller(store, Rpc::LeaseKeepAlive).await?);
        }
        if let Some(caller) = &caller {
            store.machine().read().permit_lease_renew(caller, LeaseId(id)).map_err(Error::from)?;
            tokio::task::coop::consume_budget().await;
        }
        ids.push(id);
    }
    Ok(())
}
