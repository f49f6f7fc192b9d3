//! Binds the client, peer and metrics listeners, and starts their servers.
//!
//! Certificates are loaded before anything is bound, so that a bad file fails without side effects.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kijabi_common::tasks::{self, Shutdown};
use tokio::task::JoinHandle;

use crate::base::task_group::Spawner;
use crate::cluster::rpc::MembershipService;
use crate::config::{Config, TlsFiles};
use crate::replication::peer_service::PeerService;
use crate::security::tls::{ServerTls, Side, TlsError};
use crate::serve::handler::Handler;
use crate::serve::unready::Unready;
use crate::serve::{
    self, BoundListener, ClientRouter, Endpoints, ListenError, Protocols, Role, Service,
};
use crate::telemetry::logging;
use crate::telemetry::logging::lines::{self, ListenerKind};
use crate::telemetry::metrics::Metrics;

/// How long a health probe waits for a startup step before it gets "not ready".
const PROBE_DELAY: Duration = Duration::from_millis(500);

/// Why a member cannot listen.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BindError {
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// The bound listeners.
pub(crate) struct Listeners {
    clients: Vec<Arc<BoundListener>>,
    http_clients: Vec<Arc<BoundListener>>,
    metrics: Vec<Arc<BoundListener>>,
    peers: Vec<Arc<BoundListener>>,
}

impl Listeners {
    /// Reads the certificates and binds everything.
    pub(crate) async fn bind(config: &Config) -> Result<Self, BindError> {
        let clients = config.listen_client_urls.iter().chain(&config.listen_client_http_urls);
        let clients: Vec<&String> = clients.chain(&config.listen_metrics_urls).collect();
        let client_tls = tls(config, Side::Client, &config.client_tls, &clients)?;
        let peers: Vec<&String> = config.listen_peer_urls.iter().collect();
        let peer_tls = tls(config, Side::Peer, &config.peer_tls, &peers)?;
        let (client_tls, peer_tls) = (client_tls.as_ref(), peer_tls.as_ref());
        Ok(Self {
            peers: bind_all(config, &config.listen_peer_urls, peer_tls).await?,
            clients: bind_shared(config, &config.listen_client_urls, client_tls).await?,
            http_clients: bind_shared(config, &config.listen_client_http_urls, client_tls).await?,
            metrics: bind_all(config, &config.listen_metrics_urls, client_tls).await?,
        })
    }

    /// The gRPC client listeners.
    pub(crate) fn clients(&self) -> impl Iterator<Item = &BoundListener> {
        self.clients.iter().map(Arc::as_ref)
    }

    /// The peer listeners.
    pub(crate) fn peers(&self) -> impl Iterator<Item = &BoundListener> {
        self.peers.iter().map(Arc::as_ref)
    }

    /// The settings with the ports that the system chose, for a restart in this process.
    pub(crate) fn pin_ports(&self, mut config: Config) -> Config {
        for (urls, bound) in [
            (&mut config.listen_client_urls, &self.clients),
            (&mut config.listen_client_http_urls, &self.http_clients),
            (&mut config.listen_metrics_urls, &self.metrics),
            (&mut config.listen_peer_urls, &self.peers),
        ] {
            if urls.iter().any(|url| url.ends_with(":0")) {
                *urls = bound.iter().flat_map(|it| it.urls()).collect();
            }
        }
        config
    }

    /// Serves the client and metrics URLs with `handler` until shutdown. The peer listeners are
    /// closed.
    pub(crate) async fn serve_fallback(
        self,
        config: &Config,
        handler: Arc<dyn Handler>,
        shutdown: &Shutdown,
    ) {
        drop(self.peers);
        let service = service(Role::Custom(handler), Protocols::Both, config);
        let serving: Vec<_> = [self.clients, self.http_clients, self.metrics]
            .into_iter()
            .flatten()
            .map(|bound| serve::run(bound, service.clone(), shutdown.clone()))
            .collect();
        futures::future::join_all(serving).await;
    }

    /// Closes the peer listeners, which a takeover election binds itself.
    pub(crate) fn without_peers(self) -> Self {
        Self { peers: Vec::new(), ..self }
    }

    /// Serves health probes during a startup `step`; in a task, because the step may block its
    /// thread.
    pub(crate) async fn with_probe_server<T>(
        &self,
        config: &Config,
        metrics: Option<Arc<Metrics>>,
        step: impl Future<Output = T>,
    ) -> T {
        let service = service(Role::Custom(Arc::new(Unready(metrics))), Protocols::Both, config);
        let listeners = [&self.clients[..], &self.http_clients, &self.metrics].concat();
        let (running, mut ended) = tokio::sync::oneshot::channel::<()>();
        let server = tasks::spawn("probes", async move {
            if tokio::time::timeout(PROBE_DELAY, &mut ended).await.is_err() {
                let done = Shutdown::new();
                let serve_one =
                    |it| serve::starting::serve_probes(it, service.clone(), done.clone());
                let server = futures::future::join_all(listeners.into_iter().map(serve_one));
                tokio::join!(server, ended.map(|_| done.trigger()));
            }
        });
        let result = step.await;
        drop(running);
        let _ = server.await;
        result
    }

    /// Starts serving the peer URLs.
    pub(crate) fn serve_peers(
        &mut self,
        config: &Config,
        (peers, membership, task_group): (PeerService, MembershipService, Spawner),
        endpoints: &Arc<Endpoints>,
        shutdown: &Shutdown,
    ) -> Vec<JoinHandle<()>> {
        let listeners = std::mem::take(&mut self.peers);
        let role = Role::Peers(Arc::clone(endpoints), peers.clone(), membership, task_group);
        let tunnelled = service(role.clone(), Protocols::Both, config);
        let tunnels =
            tasks::spawn("tunnels", serve::run_tunnels(peers, tunnelled, shutdown.clone()));
        let group = (listeners, role, Protocols::Both, ListenerKind::Peers);
        serve_group(group, config, shutdown).into_iter().chain([tunnels]).collect()
    }

    /// Starts serving the metrics URLs.
    pub(crate) fn serve_metrics(
        &mut self,
        config: &Config,
        endpoints: &Arc<Endpoints>,
        shutdown: &Shutdown,
    ) -> Vec<JoinHandle<()>> {
        let listeners = std::mem::take(&mut self.metrics);
        let role = Role::Metrics(Arc::clone(endpoints));
        let group = (listeners, role, Protocols::Both, ListenerKind::Metrics);
        serve_group(group, config, shutdown)
    }

    /// Starts serving the client URLs.
    pub(crate) fn serve_clients(
        self,
        config: &Config,
        clients: Box<ClientRouter>,
        endpoints: &Arc<Endpoints>,
        shutdown: &Shutdown,
    ) -> Vec<JoinHandle<()>> {
        let has_http_listeners = !self.http_clients.is_empty();
        let (mixed, traffic) = if has_http_listeners {
            (Protocols::GrpcOnly, "grpc")
        } else {
            (Protocols::Both, "grpc+http")
        };
        let (kind, http) = (ListenerKind::Clients(traffic), ListenerKind::Clients("http"));
        let role = Role::Clients(Arc::clone(endpoints), clients);
        let groups = [
            (self.clients, role.clone(), mixed, kind),
            (self.http_clients, role, Protocols::HttpOnly, http),
        ];
        let mut servers = Vec::new();
        for group in groups {
            servers.extend(serve_group(group, config, shutdown));
        }
        servers
    }
}

fn service(role: Role, protocols: Protocols, config: &Config) -> Service {
    Service {
        role,
        protocols,
        max_concurrent_streams: config.max_concurrent_streams,
        keep_alive: config.keep_alive,
    }
}

/// Listeners with their role, protocols and label in the log.
type Group = (Vec<Arc<BoundListener>>, Role, Protocols, ListenerKind);

fn serve_group(
    (listeners, role, protocols, kind): Group,
    config: &Config,
    shutdown: &Shutdown,
) -> Vec<JoinHandle<()>> {
    let service = service(role, protocols, config);
    let serve = |bound: Arc<BoundListener>| {
        for url in bound.urls() {
            // etcd's message calls a unix socket insecure, but only its owner can open ours.
            let is_client = matches!(kind, ListenerKind::Clients(_));
            if is_client && url.starts_with("unix:") && !logging::is_standalone() {
                continue;
            }
            let address = match (kind, url.split_once("://")) {
                (ListenerKind::Peers | ListenerKind::Clients(_), Some((_, address))) => address,
                _ => &url,
            };
            lines::serving(kind, address, serve::is_secure(&url));
        }
        tasks::spawn("server", serve::run(bound, service.clone(), shutdown.clone()))
    };
    listeners.into_iter().map(serve).collect()
}

/// The TLS configuration of one kind of listener, if any of its URLs needs it.
fn tls(
    config: &Config,
    side: Side,
    files: &TlsFiles,
    urls: &[&String],
) -> Result<Option<Arc<ServerTls>>, TlsError> {
    if files.is_empty() || !urls.iter().any(|url| serve::is_secure(url)) {
        return Ok(None);
    }
    let tls = ServerTls::new(side, files, &config.tls, &config.data_dir, &hosts(urls))?;
    Ok(Some(Arc::new(tls)))
}

/// The distinct hosts of `urls`, for the SANs of a generated certificate.
pub(crate) fn hosts(urls: &[&String]) -> Vec<String> {
    let mut hosts = BTreeSet::new();
    for url in urls {
        let Some((scheme, authority)) = url.split_once("://") else { continue };
        if !scheme.starts_with("unix")
            && let Some((host, _)) = authority.rsplit_once(':')
        {
            let host = host.trim_start_matches('[').trim_end_matches(']');
            if !host.is_empty() {
                hosts.insert(host.to_owned());
            }
        }
    }
    hosts.into_iter().collect()
}

/// Binds client URLs. As in etcd, a TLS and a plaintext URL may share an address.
async fn bind_shared(
    config: &Config,
    urls: &[String],
    tls: Option<&Arc<ServerTls>>,
) -> Result<Vec<Arc<BoundListener>>, ListenError> {
    let mut bound: Vec<(String, BoundListener)> = Vec::with_capacity(urls.len());
    for url in urls {
        let plain = url.replacen("s://", "://", 1);
        // Port 0 gives a new port each time.
        let is_shared = |known: &String| *known == plain && !plain.ends_with(":0");
        match bound.iter_mut().find(|(known, _)| is_shared(known)) {
            Some((_, listener)) => listener.allow(url, tls)?,
            None => bound.push((plain, serve::bind(url, config.socket, tls).await?)),
        }
    }
    Ok(bound.into_iter().map(|(_, listener)| Arc::new(listener)).collect())
}

async fn bind_all(
    config: &Config,
    urls: &[String],
    tls: Option<&Arc<ServerTls>>,
) -> Result<Vec<Arc<BoundListener>>, ListenError> {
    let mut bound = Vec::with_capacity(urls.len());
    for url in urls {
        bound.push(Arc::new(serve::bind(url, config.socket, tls).await?));
    }
    Ok(bound)
}
