//! The listeners of a member: which URLs, with which certificates, for whom.
//!
//! Owns: from settings to bound listeners, and from those to servers. Must not know: requests. A
//! newcomer's trap: certificates are read before anything is bound, so that a wrong file costs
//! nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kijabi_base::tasks::{self, Shutdown};
use tokio::task::JoinHandle;

use crate::cluster::remote::MembershipPort;
use crate::config::{Config, TlsFiles};
use crate::crew::Spawner;
use crate::logging::lines::{self, Served};
use crate::metrics::Metrics;
use crate::replication::port::PeerPort;
use crate::serve::handler::Handler;
use crate::serve::unready::Unready;
use crate::serve::{self, Bound, Clients, Endpoints, ListenError, Protocols, Role, Service};
use crate::tls::{ServerTls, Side, TlsError};

/// A probe waits so long for a step of the start, before it is told that the member is not ready.
const PROBE_DELAY: Duration = Duration::from_millis(500);

/// Why a member cannot listen.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PortError {
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// The bound listeners.
pub(crate) struct Ports {
    clients: Vec<Arc<Bound>>,
    http_clients: Vec<Arc<Bound>>,
    monitoring: Vec<Arc<Bound>>,
    members: Vec<Arc<Bound>>,
}

impl Ports {
    /// Reads the certificates and binds everything.
    pub(crate) async fn bind(config: &Config) -> Result<Self, PortError> {
        let clients = config.listen_client_urls.iter().chain(&config.listen_client_http_urls);
        let clients: Vec<&String> = clients.chain(&config.listen_metrics_urls).collect();
        let client_tls = tls(config, Side::Client, &config.client_tls, &clients)?;
        let members: Vec<&String> = config.listen_peer_urls.iter().collect();
        let peer_tls = tls(config, Side::Peer, &config.peer_tls, &members)?;
        let (client_tls, peer_tls) = (client_tls.as_ref(), peer_tls.as_ref());
        Ok(Self {
            members: bind_all(config, &config.listen_peer_urls, peer_tls).await?,
            clients: bind_shared(config, &config.listen_client_urls, client_tls).await?,
            http_clients: bind_shared(config, &config.listen_client_http_urls, client_tls).await?,
            monitoring: bind_all(config, &config.listen_metrics_urls, client_tls).await?,
        })
    }

    /// Those that clients speak gRPC to.
    pub(crate) fn clients(&self) -> impl Iterator<Item = &Bound> {
        self.clients.iter().map(Arc::as_ref)
    }

    /// Those for monitoring alone.
    pub(crate) fn monitoring(&self) -> impl Iterator<Item = &Bound> {
        self.monitoring.iter().map(Arc::as_ref)
    }

    /// Those for other members.
    pub(crate) fn members(&self) -> impl Iterator<Item = &Bound> {
        self.members.iter().map(Arc::as_ref)
    }

    /// The settings with the ports that the system chose, for a restart in this process.
    pub(crate) fn pin(&self, mut config: Config) -> Config {
        for (urls, bound) in [
            (&mut config.listen_client_urls, &self.clients),
            (&mut config.listen_client_http_urls, &self.http_clients),
            (&mut config.listen_metrics_urls, &self.monitoring),
            (&mut config.listen_peer_urls, &self.members),
        ] {
            if urls.iter().any(|url| url.ends_with(":0")) {
                *urls = bound.iter().flat_map(|it| it.urls()).collect();
            }
        }
        config
    }

    /// Lets `handler` answer clients and monitoring in the member's place, until the shutdown.
    /// Other members are refused.
    pub(crate) async fn serve_instead(
        self,
        config: &Config,
        handler: Arc<dyn Handler>,
        shutdown: &Shutdown,
    ) {
        drop(self.members);
        let service = service(Role::Guest(handler), Protocols::Both, config);
        let serving: Vec<_> = [self.clients, self.http_clients, self.monitoring]
            .into_iter()
            .flatten()
            .map(|bound| serve::run(bound, service.clone(), shutdown.clone()))
            .collect();
        futures::future::join_all(serving).await;
    }

    /// Closes the ports for other members, which an election before the start binds itself.
    pub(crate) fn without_members(self) -> Self {
        Self { members: Vec::new(), ..self }
    }

    /// Answers probes during a `step` of the start; in a task, because the step may block its thread.
    pub(crate) async fn answering_probes<T>(
        &self,
        config: &Config,
        metrics: Option<Arc<Metrics>>,
        step: impl Future<Output = T>,
    ) -> T {
        let service = service(Role::Guest(Arc::new(Unready(metrics))), Protocols::Both, config);
        let ports = [&self.clients[..], &self.http_clients, &self.monitoring].concat();
        let (running, mut ended) = tokio::sync::oneshot::channel::<()>();
        let answering = tasks::spawn("probes", async move {
            if tokio::time::timeout(PROBE_DELAY, &mut ended).await.is_err() {
                let done = Shutdown::new();
                let answer = |it| serve::starting::answer_probes(it, service.clone(), done.clone());
                let answering = futures::future::join_all(ports.into_iter().map(answer));
                tokio::join!(answering, ended.map(|_| done.trigger()));
            }
        });
        let result = step.await;
        drop(running);
        let _ = answering.await;
        result
    }

    /// Begins to accept other members.
    pub(crate) fn serve_members(
        &mut self,
        config: &Config,
        (peers, membership, crew): (PeerPort, MembershipPort, Spawner),
        endpoints: &Arc<Endpoints>,
        shutdown: &Shutdown,
    ) -> Vec<JoinHandle<()>> {
        let ports = std::mem::take(&mut self.members);
        let role = Role::Members(Arc::clone(endpoints), peers.clone(), membership, crew);
        let tunnelled = service(role.clone(), Protocols::Both, config);
        let tunnels =
            tasks::spawn("tunnels", serve::run_tunnels(peers, tunnelled, shutdown.clone()));
        let group = (ports, role, Protocols::Both, Served::Members);
        serve_group(group, config, shutdown).into_iter().chain([tunnels]).collect()
    }

    /// Begins to accept monitoring.
    pub(crate) fn serve_monitoring(
        &mut self,
        config: &Config,
        endpoints: &Arc<Endpoints>,
        shutdown: &Shutdown,
    ) -> Vec<JoinHandle<()>> {
        let ports = std::mem::take(&mut self.monitoring);
        let role = Role::Monitoring(Arc::clone(endpoints));
        let group = (ports, role, Protocols::Both, Served::Monitoring);
        serve_group(group, config, shutdown)
    }

    /// Begins to accept clients.
    pub(crate) fn serve_clients(
        self,
        config: &Config,
        clients: Box<Clients>,
        endpoints: &Arc<Endpoints>,
        shutdown: &Shutdown,
    ) -> Vec<JoinHandle<()>> {
        let parted = !self.http_clients.is_empty();
        let (mixed, traffic) =
            if parted { (Protocols::GrpcOnly, "grpc") } else { (Protocols::Both, "grpc+http") };
        let (served, http) = (Served::Clients(traffic), Served::Clients("http"));
        let role = Role::Clients(Arc::clone(endpoints), clients);
        let groups = [
            (self.clients, role.clone(), mixed, served),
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

/// Listeners, what they serve, with which protocols, and whom, as the log has it.
type Group = (Vec<Arc<Bound>>, Role, Protocols, Served);

fn serve_group(
    (ports, role, protocols, served): Group,
    config: &Config,
    shutdown: &Shutdown,
) -> Vec<JoinHandle<()>> {
    let service = service(role, protocols, config);
    let serve = |bound: Arc<Bound>| {
        for url in bound.urls() {
            let address = match (served, url.split_once("://")) {
                (Served::Members | Served::Clients(_), Some((_, address))) => address,
                _ => &url,
            };
            lines::serving(served, address, serve::is_secure(&url));
        }
        tasks::spawn("server", serve::run(bound, service.clone(), shutdown.clone()))
    };
    ports.into_iter().map(serve).collect()
}

/// The TLS of one kind of listener, if one of its URLs asks for it.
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

/// The hosts of URLs, each once: whom a certificate made here is for.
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

/// Binds URLs of clients. As in etcd, one with TLS and one without may share an address.
async fn bind_shared(
    config: &Config,
    urls: &[String],
    tls: Option<&Arc<ServerTls>>,
) -> Result<Vec<Arc<Bound>>, ListenError> {
    let mut bound: Vec<(String, Bound)> = Vec::with_capacity(urls.len());
    for url in urls {
        let plain = url.replacen("s://", "://", 1);
        // Port 0 is another port each time.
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
) -> Result<Vec<Arc<Bound>>, ListenError> {
    let mut bound = Vec::with_capacity(urls.len());
    for url in urls {
        bound.push(Arc::new(serve::bind(url, config.socket, tls).await?));
    }
    Ok(bound)
}
