//! Finds an endpoint that can answer, and logs in there.

use std::time::Duration;

use anyhow::{anyhow, bail};
use futures::stream::{FuturesUnordered, StreamExt as _};
use kijabi_common::clock;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kijabi_store_client::Connection;
use tonic::{Code, Response, Status};

use super::flags::Target;

pub(super) const RETRY: Duration = Duration::from_millis(200);

impl Target {
    /// Connects to the first voter that answers and has a leader, waiting out an election.
    pub(super) async fn any(&self) -> anyhow::Result<Connection> {
        let attempts = self.flags.endpoints.iter().map(|url| async move {
            self.ready(url).await.map_err(|error| format!("{url}: {error:#}"))
        });
        let (mut attempts, mut failures) = (attempts.collect::<FuturesUnordered<_>>(), Vec::new());
        while let Some(attempt) = attempts.next().await {
            match attempt {
                Ok(connection) => return Ok(connection),
                Err(failure) => failures.push(failure),
            }
        }
        bail!("{}", failures.join("; "))
    }

    async fn ready(&self, url: &str) -> anyhow::Result<Connection> {
        let (connection, begun) = (self.flags.connect(url).await?, clock::now());
        loop {
            match self.flags.within(status(&connection)).await? {
                Ok(it) if it.get_ref().is_learner => bail!("it is a learner"),
                Ok(it) if it.get_ref().leader == 0 => {}
                // Not every user may ask for the status.
                Err(it) if !matches!(it.code(), Code::PermissionDenied | Code::InvalidArgument) => {
                    return Err(plain(it));
                }
                _ => return Ok(connection),
            }
            let has_time = self.flags.command_timeout.is_none_or(|limit| begun.elapsed() < limit);
            anyhow::ensure!(has_time, "it has no leader");
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Sends a request once: a write that got no answer may have been applied.
    pub(super) async fn call<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> anyhow::Result<T> {
        self.flags.within(call).await?.map(Response::into_inner).map_err(plain)
    }
}

/// Fails without the role root, if logins are on. For etcd, which has no call of ours that would.
pub(super) async fn check_root(connection: Connection) -> anyhow::Result<Connection> {
    let link = kijabi_source::Link { url: "the store".to_owned(), connection };
    link.check_rights().await?;
    Ok(link.connection)
}

pub(super) async fn status(to: &Connection) -> Result<Response<pb::StatusResponse>, Status> {
    MaintenanceClient::new(to.channel()).status(to.request(pb::StatusRequest {})).await
}

/// The server's message, or the root cause of a transport error.
pub(crate) fn plain(status: Status) -> anyhow::Error {
    let cause = anyhow::Chain::new(&status).skip(1).last();
    anyhow!(cause.map_or_else(|| status.message().to_owned(), ToString::to_string))
}
