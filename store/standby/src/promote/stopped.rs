//! Finds out that the members of an etcd have stopped.
//!
//! A closed port is not enough: a stopping etcd closes it first, and renews leases on open streams
//! for some seconds more. So a stream is kept open to each member, and has to end too.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;

use futures::future::join_all;
use kijabi_proto::etcdserverpb::WatchCreateRequest;
use kijabi_proto::standby::Promotion;
use kijabi_store_client::{self as source, Client, resolve};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;
use tonic::Code;

const PROBE_INTERVAL: Duration = Duration::from_millis(50);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Without a stream of its own, it waits this long instead. etcd can take 14 seconds to stop.
const DRAIN: Duration = Duration::from_secs(20);
/// How long one call waits for the members.
const WAIT: Duration = Duration::from_secs(1);

/// What a member's client port does with a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Port {
    Accepts,
    Refuses,
    /// The machine is off, or cannot be reached.
    Silent,
}

/// The state of each member's port. It counts as accepting while streams may be open.
#[derive(Default)]
pub(super) struct Witnesses(watch::Sender<BTreeMap<(u64, String), Port>>);

impl Witnesses {
    /// Watches the members of an etcd, until it is dropped.
    pub(super) async fn run(&self, source: &Client, promotion: &Promotion) {
        self.0.send_modify(BTreeMap::clear);
        join_all(members(promotion).map(|url| self.witness(source, promotion, url))).await;
    }

    /// Waits a moment for all members to stop, and returns those that may not have. Silence counts
    /// only if the operator's command `was_stopped` them.
    pub(super) async fn running(&self, promotion: &Promotion, was_stopped: bool) -> Vec<String> {
        let running = |ports: &BTreeMap<(u64, String), Port>| -> Vec<String> {
            let has_stopped = |url: &String| match ports.get(&(promotion.token, url.clone())) {
                Some(Port::Refuses) => true,
                Some(Port::Silent) => was_stopped,
                Some(Port::Accepts) | None => false,
            };
            members(promotion).filter(|url| !has_stopped(url)).cloned().collect()
        };
        let mut ports = self.0.subscribe();
        let _ = tokio::time::timeout(WAIT, ports.wait_for(|it| running(it).is_empty())).await;
        running(&ports.borrow())
    }

    async fn witness(&self, source: &Client, promotion: &Promotion, url: &String) {
        let mut is_drained = promotion.stopped.contains(url);
        loop {
            let port = probe(url).await;
            let shown = if is_drained { port } else { Port::Accepts };
            self.0.send_if_modified(|ports| {
                ports.insert((promotion.token, url.clone()), shown) != Some(shown)
            });
            if port == Port::Accepts {
                match hold_stream(source, url).await {
                    Ok(()) => is_drained = true,
                    // It hangs, and may go on.
                    Err(error) if error.has_code(Code::DeadlineExceeded) => is_drained = false,
                    Err(_) => {}
                }
            } else if !is_drained {
                tokio::time::sleep(DRAIN).await;
                is_drained = true;
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }
}

/// The members that have to stop.
fn members(promotion: &Promotion) -> impl Iterator<Item = &String> {
    promotion.running.iter().chain(&promotion.stopped).filter(|_| promotion.is_etcd)
}

/// Opens a stream, and returns when it has ended. It needs no login, because a stream outlasts the
/// refusal of its watcher.
async fn hold_stream(source: &Client, url: &str) -> Result<(), source::Error> {
    let link = source.anonymous().connect(url).await?;
    let mut responses = link.watch_as_copy(WatchCreateRequest::default()).await?;
    while responses.next().await.is_ok() {}
    Ok(())
}

pub(super) async fn probe(url: &str) -> Port {
    let port = |connected: Result<std::io::Result<()>, _>| match connected {
        Ok(Ok(())) => Port::Accepts,
        Ok(Err(error))
            if [ErrorKind::ConnectionRefused, ErrorKind::NotFound].contains(&error.kind()) =>
        {
            Port::Refuses
        }
        _ => Port::Silent,
    };
    if let Some(path) = url.strip_prefix("unix://").or(url.strip_prefix("unix:")) {
        return port(
            tokio::time::timeout(PROBE_TIMEOUT, UnixStream::connect(path))
                .await
                .map(|it| it.map(drop)),
        );
    }
    let connect = |address| tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect(address));
    let connected = join_all(resolve(url).await.into_iter().map(connect)).await;
    let ports: Vec<Port> =
        connected.into_iter().map(|it| port(it.map(|it| it.map(drop)))).collect();
    [Port::Accepts, Port::Silent, Port::Refuses]
        .into_iter()
        .find(|it| ports.contains(it))
        .unwrap_or(Port::Silent)
}
