//! Reports over the peer ports: serving this member's, and polling the others'.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, select_ok};
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use kijabi_common::clock;
use kijabi_common::tasks::{self, Shutdown};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tonic::body::Body;
use tower::BoxError;

use super::election::PeerState;
use crate::backup::etcd_members::Members;
use crate::backup::origin::{LogReport, Report, Vote};
use crate::base::ids::MemberId;
use crate::config::Config;
use crate::replication::peer::connect::{self, Dial, PeerTimeouts};
use crate::replication::peer::report::{self, PATH};
use crate::security::tls::{ClientTls, ServerTls, Side};
use crate::serve::front::Handler;
use crate::serve::listener_set::{BindError, hosts};
use crate::serve::page::{TEXT, respond};
use crate::serve::{self, Protocols, Role, Service};

const POLL_MIN: Duration = Duration::from_millis(50);
const POLL_MAX: Duration = Duration::from_millis(500);

/// Polls other members, using the peer certificates.
#[derive(Clone)]
pub(super) struct Client {
    dial: Dial,
    connect_timeout: Duration,
}

impl Client {
    pub(super) fn new(config: &Config) -> Result<Self, BindError> {
        let hosts = hosts(&config.listen_peer_urls.iter().collect::<Vec<_>>());
        let tls = || ClientTls::new(&config.peer_tls, &config.tls, &config.data_dir, &hosts);
        let tls = (!config.peer_tls.is_empty()).then(tls).transpose()?.map(Arc::new);
        let dial = connect::dial(tls, connect::local_address(config), config.election_timeout);
        Ok(Self { dial, connect_timeout: PeerTimeouts::from_config(config).connect })
    }

    pub(super) async fn poll(&self, urls: &[String]) -> PeerState {
        if urls.is_empty() {
            return PeerState::Unreachable("it has no peer URL".into());
        }
        match select_ok(urls.iter().map(|url| Box::pin(self.get(url)))).await {
            Ok((state, _)) => state,
            Err(error) => PeerState::Unreachable(error.to_string()),
        }
    }

    async fn get(&self, url: &str) -> Result<PeerState, BoxError> {
        match tokio::time::timeout(self.connect_timeout, report::get(&self.dial, url)).await?? {
            (StatusCode::OK, body) => Ok(PeerState::Report(serde_json::from_slice(&body)?)),
            (StatusCode::NOT_FOUND, _) => Ok(PeerState::Etcd),
            (status, _) => Err(format!("HTTP status {status}").into()),
        }
    }
}

/// The certificates of the listeners at `urls`, if one of them needs any.
pub(super) fn listener_tls(
    config: &Config,
    side: Side,
    urls: &[String],
) -> Result<Option<Arc<ServerTls>>, BindError> {
    let files = if matches!(side, Side::Peer) { &config.peer_tls } else { &config.client_tls };
    let hosts = hosts(&urls.iter().collect::<Vec<_>>());
    let tls = || ServerTls::new(side, files, &config.tls, &config.data_dir, &hosts).map(Arc::new);
    Ok(urls.iter().any(|url| serve::is_secure(url)).then(tls).transpose()?)
}

#[derive(Default)]
struct Shared {
    /// `None` until the saved vote is known.
    report: Mutex<Option<Report>>,
    others: Mutex<Members>,
    states: Mutex<BTreeMap<MemberId, PeerState>>,
}

impl Handler for Shared {
    fn answer(&self, request: Request<Incoming>) -> BoxFuture<'static, Response<Body>> {
        let Some(report) = self.report.lock().clone().filter(|_| request.uri().path() == PATH)
        else {
            return ProbeHandler.answer(request);
        };
        let body = serde_json::json!(report).to_string();
        Box::pin(std::future::ready(respond(StatusCode::OK, "application/json", body)))
    }
}

/// Reports the member as live but not ready.
struct ProbeHandler;

impl Handler for ProbeHandler {
    fn answer(&self, request: Request<Incoming>) -> BoxFuture<'static, Response<Body>> {
        Box::pin(std::future::ready(match request.uri().path() {
            "/livez" => respond(StatusCode::OK, TEXT, "ok\n"),
            _ => respond(StatusCode::SERVICE_UNAVAILABLE, TEXT, "waiting for the other members\n"),
        }))
    }
}

/// Serves and polls reports until dropped.
pub(super) struct ReportExchange {
    shared: Arc<Shared>,
    client: Client,
    servers: Vec<JoinHandle<()>>,
    stop: Shutdown,
}

impl ReportExchange {
    pub(super) async fn open(config: &Config) -> Result<Self, BindError> {
        let (shared, client) = (Arc::<Shared>::default(), Client::new(config)?);
        let listeners = [
            (Side::Peer, &config.listen_peer_urls, Role::Custom(Arc::clone(&shared) as _)),
            (Side::Client, &config.listen_metrics_urls, Role::Custom(Arc::new(ProbeHandler))),
        ];
        let mut this = Self { shared, client, servers: Vec::new(), stop: Shutdown::new() };
        for (side, urls, role) in listeners {
            let service = Service {
                role,
                protocols: Protocols::Both,
                max_concurrent_streams: config.max_concurrent_streams,
                keep_alive: config.keep_alive,
            };
            let tls = listener_tls(config, side, urls)?;
            for url in urls {
                let bound = serve::bind(url, config.socket, tls.as_ref()).await?;
                let serving = serve::run(Arc::new(bound), service.clone(), this.stop.clone());
                this.servers.push(tasks::spawn("takeover", serving));
            }
        }
        Ok(this)
    }

    pub(super) fn publish(&self, log: &LogReport, vote: Option<Vote>) {
        *self.shared.report.lock() = Some(Report::Waiting { log: log.clone(), vote });
    }

    pub(super) fn peer_states(&self) -> BTreeMap<MemberId, PeerState> {
        self.shared.states.lock().clone()
    }

    /// One task polls each peer, so that its responses stay in order.
    pub(super) fn poll(&self, others: Members) {
        for (id, peer) in others {
            if self.shared.others.lock().insert(id, peer).is_some() {
                continue;
            }
            let (shared, client, started) =
                (Arc::clone(&self.shared), self.client.clone(), clock::now());
            tasks::spawn_until("takeover", self.stop.clone(), async move {
                loop {
                    let urls = shared.others.lock()[&id].peer_urls.clone();
                    let state = client.poll(&urls).await;
                    shared.states.lock().insert(id, state);
                    tokio::time::sleep((started.elapsed() / 100).clamp(POLL_MIN, POLL_MAX)).await;
                }
            });
        }
    }

    /// Returns when the ports are free.
    pub(super) async fn close(mut self) {
        self.stop.trigger();
        futures::future::join_all(std::mem::take(&mut self.servers)).await;
    }
}

impl Drop for ReportExchange {
    fn drop(&mut self) {
        self.stop.trigger();
    }
}
