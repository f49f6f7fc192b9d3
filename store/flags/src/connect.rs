//! Dials and authenticates as etcdctl's flags specify.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, ensure};
use http::Uri;
use hyper_util::rt::TokioIo;
use kijabi_net::tls::{self, Identity, Trust};
use kijabi_store_client::{Connection, Dialer, TlsFiles};
use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};
use tower::{BoxError, ServiceExt as _};

use crate::StoreFlags;

const KEEP_ALIVE: Duration = Duration::from_secs(10);

impl StoreFlags {
    /// Validates the flags and returns the TLS files.
    pub fn tls(&self) -> anyhow::Result<TlsFiles> {
        ensure!(
            self.discovery_srv.as_deref().is_none_or(str::is_empty)
                || self.endpoints != [crate::DEFAULT_ENDPOINT],
            "--discovery-srv and ETCDCTL_DISCOVERY_SRV are not supported: give --endpoints"
        );
        ensure!(
            self.cert.is_some() == self.key.is_some(),
            "--cert and --key must be given together"
        );
        Ok(TlsFiles {
            ca_file: self.cacert.clone(),
            identity_files: self.cert.clone().zip(self.key.clone()),
        })
    }

    /// Connects to one endpoint and logs in.
    pub async fn connect(&self, endpoint: &str) -> anyhow::Result<Connection> {
        self.login()?;
        self.log_in(Connection::new(self.dial(endpoint).await?, None)).await
    }

    /// Connects to one endpoint.
    pub async fn dial(&self, endpoint: &str) -> anyhow::Result<Channel> {
        let (files, timeout) = (self.tls()?, self.dial_timeout());
        let url = files.url(endpoint.trim());
        if self.skips_verification() && url.starts_with("https:") {
            return dial_insecure(url.parse()?, &files, timeout).await;
        }
        Ok(Dialer::new(&url, &files, timeout, "kijabi")?.connect().await?)
    }

    /// Authenticates, if a user is given and the store has auth enabled.
    pub async fn log_in(&self, mut connection: Connection) -> anyhow::Result<Connection> {
        if let Some((name, password)) = self.login()?
            && let Err(error) = self.within(connection.log_in(name, password)).await?
            && !error.to_string().ends_with("authentication is not enabled")
        {
            return Err(error.into());
        }
        Ok(connection)
    }

    /// Runs `future` under `--command-timeout`.
    pub async fn within<T>(&self, future: impl Future<Output = T>) -> anyhow::Result<T> {
        let limit = self.command_timeout.unwrap_or(Duration::MAX);
        tokio::time::timeout(limit, future).await.map_err(|_| anyhow!("no answer within {limit:?}"))
    }
}

async fn dial_insecure(uri: Uri, files: &TlsFiles, timeout: Duration) -> anyhow::Result<Channel> {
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
