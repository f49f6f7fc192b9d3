//! Reports over the peer ports: serving this member's, and polling the others'.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, select_ok};
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use kijabi_base::clock;
use kijabi_base::tasks::{self, Shutdown};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tonic::body::Body;
use tower::BoxError;

use super::election::Answer;
use crate::backup::etcd_members::Members;
use crate::backup::origin::{Log, Report, Vote};
use crate::config::Config;
use crate::front::Handler;
use crate::ports::{PortError, hosts};
use crate::replication::peer::connect::{self, Dial, Patience};
use crate::replication::peer::report::{self, PATH};
use crate::serve::page::{TEXT, respond};
use crate::serve::{self, Protocols, Role, Service};
use crate::tls::{ClientTls, ServerTls, Side};

const POLL_MIN: Duration = Duration::from_millis(50);
const POLL_MAX: Duration = Duration::from_millis(500);

/// Asks other members, with the member's peer certificates.
#[derive(Clone)]
pub(super) struct Client {
    dial: Dial,
    connect_timeout: Duration,
}

impl Client {
    pub(super) fn new(config: &Config) -> Result<Self, PortError> {
        let hosts = hosts(&config.listen_peer_urls.iter().collect::<Vec<_>>());
        let tls = || ClientTls::new(&config.peer_tls, &config.tls, &config.data_dir, &hosts);
        let tls = (!config.peer_tls.is_empty()).then(tls).transpose()?.map(Arc::new);
        let dial = connect::dial(tls, connect::local_address(config), config.election_timeout);
        Ok(Self { dial, connect_timeout: Patience::of(config).connect })
    }

    pub(super) async fn ask(&self, urls: &[String]) -> Answer {
        if urls.is_empty() {
            return Answer::Silent("it has no peer URL".into());
        }
        match select_ok(urls.iter().map(|url| Box::pin(self.get(url)))).await {
            Ok((answer, _)) => answer,
            Err(error) => Answer::Silent(error.to_string()),
        }
    }

    async fn get(&self, url: &str) -> Result<Answer, BoxError> {
        match tokio::time::timeout(self.connect_timeout, report::get(&self.dial, url)).await?? {
            (StatusCode::OK, body) => Ok(Answer::Report(serde_json::from_slice(&body)?)),
            (StatusCode::NOT_FOUND, _) => Ok(Answer::Etcd),
            (status, _) => Err(format!("HTTP status {status}").into()),
        }
    }
}

/// The certificates of the listeners at `urls`, if one of them needs any.
pub(super) fn listener_tls(
    config: &Config,
    side: Side,
    urls: &[String],
) -> Result<Option<Arc<ServerTls>>, PortError> {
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
    answers: Mutex<BTreeMap<u64, Answer>>,
}

impl Handler for Shared {
    fn answer(&self, request: Request<Incoming>) -> BoxFuture<'static, Response<Body>> {
        let Some(report) = self.report.lock().clone().filter(|_| request.uri().path() == PATH)
        else {
            return Probes.answer(request);
        };
        let body = serde_json::json!(report).to_string();
        Box::pin(std::future::ready(respond(StatusCode::OK, "application/json", body)))
    }
}

/// The member is alive, and not ready.
struct Probes;

impl Handler for Probes {
    fn answer(&self, request: Request<Incoming>) -> BoxFuture<'static, Response<Body>> {
        Box::pin(std::future::ready(match request.uri().path() {
            "/livez" => respond(StatusCode::OK, TEXT, "ok\n"),
            _ => respond(StatusCode::SERVICE_UNAVAILABLE, TEXT, "waiting for the other members\n"),
        }))
    }
}

/// The exchange of reports. It ends when this is dropped.
pub(super) struct Exchange {
    shared: Arc<Shared>,
    client: Client,
    servers: Vec<JoinHandle<()>>,
    stop: Shutdown,
}

impl Exchange {
    pub(super) async fn open(config: &Config) -> Result<Self, PortError> {
        let (shared, client) = (Arc::<Shared>::default(), Client::new(config)?);
        let listeners = [
            (Side::Peer, &config.listen_peer_urls, Role::Guest(Arc::clone(&shared) as _)),
            (Side::Client, &config.listen_metrics_urls, Role::Guest(Arc::new(Probes))),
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

    pub(super) fn publish(&self, log: &Log, vote: Option<Vote>) {
        *self.shared.report.lock() = Some(Report::Waiting { log: log.clone(), vote });
    }

    pub(super) fn answers(&self) -> BTreeMap<u64, Answer> {
        self.shared.answers.lock().clone()
    }

    /// One task asks each member, so that its answers never go back in time.
    pub(super) fn poll(&self, others: Members) {
        for (id, peer) in others {
            if self.shared.others.lock().insert(id, peer).is_some() {
                continue;
            }
            let (shared, client, begun) =
                (Arc::clone(&self.shared), self.client.clone(), clock::now());
            tasks::spawn_until("takeover", self.stop.clone(), async move {
                loop {
                    let urls = shared.others.lock()[&id].peer_urls.clone();
                    let answer = client.ask(&urls).await;
                    shared.answers.lock().insert(id, answer);
                    tokio::time::sleep((begun.elapsed() / 100).clamp(POLL_MIN, POLL_MAX)).await;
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

impl Drop for Exchange {
    fn drop(&mut self) {
        self.stop.trigger();
    }
}
