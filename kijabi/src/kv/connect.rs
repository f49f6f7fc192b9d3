//! Finds an endpoint that can answer, and logs in there.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use futures::stream::{FuturesUnordered, StreamExt as _};
use http::Uri;
use hyper_util::rt::TokioIo;
use kijabi_common::clock;
use kijabi_net::tls::{self, Identity, Trust};
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kijabi_store_client::{Connection, Dialer, TlsFiles};
use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};
use tower::{BoxError, ServiceExt as _};

use super::flags::Target;

pub(super) const RETRY: Duration = Duration::from_millis(200);
const KEEP_ALIVE: Duration = Duration::from_secs(10);

impl Target {
    /// A connection to the first voter that answers and has a leader. An election is waited for.
    pub(super) async fn any(&self) -> anyhow::Result<Connection> {
        let attempts = self.endpoints.iter().map(|url| async move {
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
        let (connection, begun) = (self.connect(url).await?, clock::now());
        loop {
            match self.within(status(&connection)).await? {
                Ok(it) if it.get_ref().is_learner => bail!("it is a learner"),
                Ok(it) if it.get_ref().leader == 0 => {}
                // Not every user may ask for the status.
                Err(it) if !matches!(it.code(), Code::PermissionDenied | Code::InvalidArgument) => {
                    return Err(plain(it));
                }
                _ => return Ok(connection),
            }
            anyhow::ensure!(begun.elapsed() < self.command_timeout, "it has no leader");
            tokio::time::sleep(RETRY).await;
        }
    }

    pub(super) async fn connect(&self, url: &str) -> anyhow::Result<Connection> {
        if self.cert.is_some() != self.key_file.is_some() {
            bail!("--cert and --key must be given together");
        }
        let login = match (self.user.as_deref(), self.password.as_deref()) {
            (None | Some(""), None | Some("")) => None,
            (None, Some(_)) => bail!("--password needs --user"),
            (Some(both), None | Some("")) => {
                Some(both.split_once(':').context("--user needs name:password, or --password")?)
            }
            (Some(name), Some(password)) => Some((name, password)),
        };
        let identity_files = self.cert.clone().zip(self.key_file.clone());
        let files = TlsFiles { ca_file: self.cacert.clone(), identity_files };
        let url = files.url(url.trim());
        let channel = if self.insecure_skip_tls_verify == Some(true) && url.starts_with("https:") {
            unverified(url.parse()?, &files, self.dial_timeout).await?
        } else {
            Dialer::new(&url, &files, self.dial_timeout, "kijabi")?.connect().await?
        };
        let mut connection = Connection::new(channel, None);
        if let Some((name, password)) = login
            && let Err(error) = self.within(connection.log_in(name, password)).await?
            && !error.to_string().ends_with("authentication is not enabled")
        {
            return Err(error.into());
        }
        Ok(connection)
    }

    /// Sends a request once: a write that got no answer may have been applied.
    pub(super) async fn call<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> anyhow::Result<T> {
        self.within(call).await?.map(Response::into_inner).map_err(plain)
    }

    async fn within<T>(&self, work: impl Future<Output = T>) -> anyhow::Result<T> {
        let limit = self.command_timeout;
        tokio::time::timeout(limit, work).await.map_err(|_| anyhow!("no answer within {limit:?}"))
    }
}

pub(super) async fn status(to: &Connection) -> Result<Response<pb::StatusResponse>, Status> {
    MaintenanceClient::new(to.channel()).status(to.request(pb::StatusRequest {})).await
}

/// The member's words, or the transport's innermost cause.
pub(super) fn plain(status: Status) -> anyhow::Error {
    let cause = anyhow::Chain::new(&status).skip(1).last();
    anyhow!(cause.map_or_else(|| status.message().to_owned(), ToString::to_string))
}

async fn unverified(uri: Uri, files: &TlsFiles, timeout: Duration) -> anyhow::Result<Channel> {
    let identity = files.identity_files.as_ref().map(|(cert, key)| Identity::from_files(cert, key));
    let config = Arc::new(tls::client(Trust::Anyone, identity.transpose()?, tls::HTTP2)?);
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned())?;
    // tonic sees a plain connection and never dials this address.
    let endpoint = Endpoint::from_static("http://localhost").origin(uri.clone());
    let connector = tower::service_fn(move |_: Uri| {
        let (tls, name) = (TlsConnector::from(Arc::clone(&config)), name.clone());
        let socket = kijabi_net::http::tcp(Some(timeout)).oneshot(uri.clone());
        async move {
            Ok::<_, BoxError>(TokioIo::new(tls.connect(name, socket.await?.into_inner()).await?))
        }
    });
    let endpoint = endpoint.connect_timeout(timeout).http2_keep_alive_interval(KEEP_ALIVE);
    Ok(endpoint.connect_with_connector(connector).await?)
}
