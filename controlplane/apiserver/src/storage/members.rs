//! Connections to the members of one store, with TLS and failover.
//!
//! All requests go to one member, at first the one that is listed first, until a request fails in a
//! way that another member might not: it is down, hung or has no leader. Then the next takes over.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::TryFutureExt as _;
use kijabi_proto::etcdserverpb::{TxnRequest, TxnResponse};
pub use kijabi_store_client::TlsFiles as StoreTls;
use kijabi_store_client::{Dialer, Link, Txns, timeout_value};
use prost::Message;
use tonic::{Code, Response, Status};

use super::StoreError;
use crate::limits::{STORE_CONNECT_TIMEOUT, STORE_REQUEST_TIMEOUT, STORE_RESPONSE_BYTES_MAX};

/// A resource that is kept in a store of its own, parsed from `group/resource#url;url`.
#[derive(Clone, Debug)]
pub struct StoreOverride {
    pub(super) storage_prefix: &'static str,
    pub(super) endpoints: Vec<String>,
}

#[derive(Debug)]
struct Member {
    link: Link,
    txns: Txns,
}

#[derive(Debug)]
pub(super) struct Members {
    /// Never empty.
    all: Vec<Member>,
    /// Modulo the number of members, the one in use.
    failovers: AtomicUsize,
}

impl std::str::FromStr for StoreOverride {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let malformed = "must be of the form group/resource#url;url, such as /events#http://a:2379";
        let (resource, servers) = text.split_once('#').ok_or(malformed)?;
        let wanted = resource.split_once('/').ok_or(malformed)?;
        let kind = kijabi_meta::catalogue::KINDS
            .iter()
            .find(|kind| (kind.group, kind.plural) == wanted && !kind.storage_prefix.is_empty())
            .ok_or_else(|| format!("{resource} is not a stored, built-in resource"))?;
        let endpoints = servers.split(';').map(str::to_owned).collect();
        Ok(Self { storage_prefix: kind.storage_prefix, endpoints })
    }
}

impl Members {
    /// Checks the endpoints and the TLS files. Connections are made on first use.
    pub(super) fn new(endpoints: &[String], tls: &StoreTls) -> Result<Arc<Self>, StoreError> {
        if endpoints.is_empty() {
            return Err(StoreError::Other("no store endpoint is given".into()));
        }
        let all = endpoints.iter().map(|url| {
            let link = Dialer::new(url, tls, STORE_CONNECT_TIMEOUT, "kijabi-apiserver")
                .map_err(|why| StoreError::Other(format!("store endpoint {url:?}: {why}")))?
                .link();
            let txns = Txns::new(link.clone(), STORE_REQUEST_TIMEOUT, STORE_RESPONSE_BYTES_MAX);
            Ok(Member { link, txns })
        });
        let all = all.collect::<Result<_, StoreError>>()?;
        Ok(Arc::new(Self { all, failovers: AtomicUsize::new(0) }))
    }

    /// Sends one request, once, to the member in use.
    pub(super) async fn call<T, F>(&self, send: impl FnOnce(Link) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let send =
            |member: &Member| Box::pin(send(member.link.clone())).map_ok(Response::into_inner);
        self.call_within(STORE_REQUEST_TIMEOUT, send).await
    }

    /// The same for a method with one question and one answer, without a generated client.
    pub(super) async fn unary<A: Message + Default>(
        &self,
        path: &'static str,
        question: &impl Message,
        limit: Duration,
    ) -> Result<A, Status> {
        let timeout = timeout_value(limit);
        Box::pin(self.call_within(limit, |member| {
            member.link.unary(path, question, timeout, STORE_RESPONSE_BYTES_MAX)
        }))
        .await
    }

    /// The same for a transaction that writes.
    pub(super) async fn txn(&self, request: &TxnRequest) -> Result<TxnResponse, Status> {
        Box::pin(self.call_within(STORE_REQUEST_TIMEOUT, |member| member.txns.send(request))).await
    }

    /// `limit` covers the wait for a connection.
    async fn call_within<'a, T, F>(
        &'a self,
        limit: Duration,
        send: impl FnOnce(&'a Member) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let turn = self.failovers.load(Ordering::Relaxed);
        let member = &self.all[turn % self.all.len()];
        let status = match tokio::time::timeout(limit, send(member)).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(status)) => status,
            Err(_) => Status::deadline_exceeded("context deadline exceeded"),
        };
        let is_of_transport = std::error::Error::source(&status).is_some();
        if is_of_transport
            || matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled)
        {
            // Requests that fail together advance by one member.
            self.failovers.fetch_max(turn + 1, Ordering::Relaxed);
        }
        Err(status)
    }
}
