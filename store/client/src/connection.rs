//! A connection to one member. Every call on it ends in bounded time.
//!
//! A call is never repeated on another member: one whose response was lost may have been applied.

use std::time::Duration;

use http::HeaderValue;
use kijabi_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kijabi_proto::etcdserverpb::{StatusRequest, StatusResponse};
use tonic::{Response, Status};

use crate::error::Error;
use crate::transport::Transport;

/// A connection to one member. Clones share it.
#[derive(Clone, Debug)]
pub struct Connection {
    /// The member's endpoint.
    pub url: String,
    pub(crate) transport: Transport,
    /// For a call whose cost does not depend on the store's size.
    pub(crate) timeout: Duration,
}

impl Connection {
    pub(crate) async fn logged_in(self) -> Result<Self, Error> {
        self.within(self.timeout, self.transport.log_in(None)).await?;
        Ok(self)
    }

    /// The channel for a generated client, whose calls are awaited with [`Self::call`].
    pub fn channel(&self) -> Transport {
        self.transport.clone()
    }

    /// The current token, for a caller that has a transport of its own.
    pub async fn token(&self) -> Option<HeaderValue> {
        self.transport.token().await
    }

    /// Awaits a call for the client's command timeout.
    pub async fn call<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Error> {
        self.within(self.timeout, call).await.map(Response::into_inner)
    }

    /// Awaits a call, or a message of a stream, for `limit`.
    pub async fn within<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Error> {
        self.in_time(limit, call).await?.map_err(|status| Error::of(&self.url, &status))
    }

    /// Awaits any work with this member for `limit`.
    pub(crate) async fn in_time<F: Future>(
        &self,
        limit: Duration,
        work: F,
    ) -> Result<F::Output, Error> {
        tokio::time::timeout(limit, work).await.map_err(|_| Error::timeout(&self.url, limit))
    }

    /// etcd's Maintenance service.
    pub fn maintenance(&self) -> MaintenanceClient<Transport> {
        MaintenanceClient::new(self.channel())
    }

    /// The member's own view, which needs no quorum.
    pub async fn status(&self) -> Result<StatusResponse, Error> {
        self.call(self.maintenance().status(StatusRequest {})).await
    }
}
