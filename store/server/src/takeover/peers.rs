//! Reports over the peer ports: serving this member's, and polling the others'.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, select_ok};
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use kijabi_base::clock;
use kijabi_base::tasks::{self, Shutdown};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tonic::body::Body;
use tower::BoxError;

use super::election::Answer;
use crate::backup::etcd_members::Members;
use crate::backup::origin::{Log, PATH, Report, Vote};
use crate::config::Config;
use crate::front::Handler;
use crate::ports::{PortError, hosts};
use crate::replication::peer::connect::{self, Dial, Patience};
use crate::serve::page::{TEXT, respond};
use crate::serve::{self, Protocols, Role, Service};
use crate::tls::{ClientTls, ServerTls, Side};

const REPORT_BYTES_MAX: usize = 1 << 20;
const POLL_MIN: Duration = Duration::from_millis(50);
const POLL_MAX: Duration = Duration::from_millis(500);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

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

    /// Over HTTP/1.1, which etcd's peer port speaks too.
    async fn get(&self, url: &str) -> Result<Answer, BoxError> {
        let stream = tokio::time::timeout(self.connect_timeout, (self.dial)(url.into())).await??;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        let request = Request::get(PATH).header(header::HOST, "peer").body(Empty::<Bytes>::new())?;
        let asking = async move {
            let (head, body) = sender.send_request(request).await?.into_parts();
            let body = Limited::new(body, REPORT_BYTES_MAX).collect().await?.to_bytes();
            match head.status {
                StatusCode::OK => Ok(Answer::Report(serde_json::from_slice(&body)?)),
                StatusCode::NOT_FOUND => Ok(Answer::Etcd),
                status => Err(format!("HTTP status {status}").into()),
            }
        };
        tokio::time::timeout(ANSWER_TIMEOUT, futures::future::join(asking, connection)).await?.0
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

struct Shared {
    log: Log,
    vote: Mutex<Option<Vote>>,
    others: Mutex<Members>,
    answers: Mutex<BTreeMap<u64, Answer>>,
}

impl Handler for Shared {
    fn answer(&self, request: Request<Incoming>) -> BoxFuture<'static, Response<Body>> {
        let response = if request.uri().path() == PATH {
            let report = Report::Waiting { log: self.log.clone(), vote: *self.vote.lock() };
            respond(StatusCode::OK, "application/json", serde_json::json!(report).to_string())
        } else {
            respond(StatusCode::SERVICE_UNAVAILABLE, TEXT, "taking over from etcd\n")
        };
        Box::pin(std::future::ready(response))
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
    pub(super) async fn open(config: &Config, log: Log) -> Result<Self, PortError> {
        let (vote, others, answers) = Default::default();
        let (shared, client) =
            (Arc::new(Shared { log, vote, others, answers }), Client::new(config)?);
        let service = Service {
            role: Role::Guest(Arc::clone(&shared) as _),
            protocols: Protocols::Both,
            max_concurrent_streams: config.max_concurrent_streams,
            keep_alive: config.keep_alive,
        };
        let mut this = Self { shared, client, servers: Vec::new(), stop: Shutdown::new() };
        let tls = listener_tls(config, Side::Peer, &config.listen_peer_urls)?;
        for url in &config.listen_peer_urls {
            let bound = serve::bind(url, config.socket, tls.as_ref()).await?;
            let serving = serve::run(bound, service.clone(), this.stop.clone());
            this.servers.push(tasks::spawn("takeover", serving));
        }
        Ok(this)
    }

    pub(super) fn publish(&self, vote: Option<Vote>) {
        *self.shared.vote.lock() = vote;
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
