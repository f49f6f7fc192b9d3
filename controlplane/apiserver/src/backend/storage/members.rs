//! Connections to the members of one store, with TLS and failover.
//!
//! All requests go to one member, at first the one that is listed first, until a request fails in a
//! way that another member might not: it is down, hung, corrupt or has no leader. Then the next takes
//! over.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::TryFutureExt as _;
use kijabi_proto::etcdserverpb::{TxnRequest, TxnResponse};
use kijabi_store_client::TlsFiles;
use kijabi_store_client::{Link, Txns, timeout_value};
use prost::Message;
use tonic::{Code, Response, Status};

use super::{Client, StoreError};
use crate::base::limits::{STORE_CONNECT_TIMEOUT, STORE_REQUEST_TIMEOUT, STORE_RESPONSE_BYTES_MAX};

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
    corruptions: AtomicUsize,
}

impl Client {
    /// How many requests were refused by a corrupt member.
    pub(crate) fn corruptions(&self) -> usize {
        self.members.corruptions.load(Ordering::Relaxed)
    }
}

/// Whether a member has refused a request, without applying it, because its data is corrupt.
fn is_corrupt(status: &Status) -> bool {
    status.code() == Code::DataLoss && status.message() == "etcdserver: corrupt cluster"
}

impl std::str::FromStr for StoreOverride {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let malformed = "must be of the form group/resource#url;url, such as /events#http://a:2379";
        let (resource, servers) = text.split_once('#').ok_or(malformed)?;
        let wanted = resource.split_once('/').ok_or(malformed)?;
        let kind = kijabi_kinds::catalogue::KINDS
            .iter()
            .find(|kind| (kind.group, kind.plural) == wanted && !kind.storage_prefix.is_empty())
            .ok_or_else(|| format!("{resource} is not a stored, built-in resource"))?;
        let endpoints = servers.split(';').map(str::to_owned).collect();
        Ok(Self { storage_prefix: kind.storage_prefix, endpoints })
    }
}

impl Members {
    /// Checks the endpoints and the TLS files. Connections are made on first use.
    pub(super) fn new(endpoints: &[String], tls: &TlsFiles) -> Result<Arc<Self>, StoreError> {
        if endpoints.is_empty() {
            return Err(StoreError::Other("no store endpoint is given".into()));
        }
        let all = endpoints.iter().map(|url| {
            let link = Link::new(url, tls, STORE_CONNECT_TIMEOUT, "kijabi-apiserver")
                .map_err(|why| StoreError::Other(format!("store endpoint {url:?}: {why}")))?;
            let txns = Txns::new(link.clone(), STORE_REQUEST_TIMEOUT, STORE_RESPONSE_BYTES_MAX);
            Ok(Member { link, txns })
        });
        let all = all.collect::<Result<_, StoreError>>()?;
        Ok(Arc::new(Self { all, failovers: AtomicUsize::new(0), corruptions: AtomicUsize::new(0) }))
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

    /// Calls a unary method without a generated client.
    pub(super) async fn unary<A: Message + Default>(
        &self,
        path: &'static str,
        question: &impl Message,
        limit: Duration,
    ) -> Result<A, Status> {
        Box::pin(self.call_intact(limit, |member| {
            member.link.unary(path, question, timeout_value(limit), STORE_RESPONSE_BYTES_MAX)
        }))
        .await
    }

    /// Sends a transaction that writes.
    pub(super) async fn txn(&self, request: &TxnRequest) -> Result<TxnResponse, Status> {
        Box::pin(self.call_intact(STORE_REQUEST_TIMEOUT, |member| member.txns.send(request))).await
    }

    /// Sends a request to the member in use, and to the next ones as long as they are corrupt.
    async fn call_intact<'a, T, F>(
        &'a self,
        limit: Duration,
        send: impl Fn(&'a Member) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let mut others = self.all.len() - 1;
        loop {
            match self.call_within(limit, &send).await {
                Err(status) if others > 0 && is_corrupt(&status) => others -= 1,
                outcome => return outcome,
            }
        }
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
        if is_corrupt(&status) {
            self.corruptions.fetch_add(1, Ordering::Relaxed);
        }
        let is_of_transport = std::error::Error::source(&status).is_some();
        if is_of_transport
            || matches!(
                status.code(),
                Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::DataLoss
            )
        {
            // Requests that fail together advance by one member.
            self.failovers.fetch_max(turn + 1, Ordering::Relaxed);
        }
        Err(status)
    }
}
