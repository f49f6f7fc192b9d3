//! Sends a request to a backend, with connection pools, TLS, retries and ExternalName resolution.

mod dial;
mod http1;
mod http2;
mod idle;
mod replay;

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use http::uri::Authority;
use http::{Request, Response};
use hyper_util::client::legacy::connect::dns::Name;
use kijabi_client::Key;
use kijabi_common::tasks;
use kijabi_net::shares::Shares;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::dial::{Connector, Dialer};
use self::replay::Replay;
use crate::backends::{Backends, Endpoints};
use crate::body::{Body, BoxError, Progress};
use crate::failure::{Failure, NameError};
use crate::limits::{HTTP2_REQUESTS_MAX, LOOKUPS_MAX, RESPONSE_TIMEOUT};
use crate::target::Protocol;

static LOOKUPS: Semaphore = Semaphore::const_new(LOOKUPS_MAX);

/// A pool's protocol, its connect timeout, which is a bounded number of seconds, and the seconds for
/// which a backend may refuse to read.
type PoolKey = (Protocol, Duration, u64);

/// Where and how one request is sent.
pub(crate) struct Call<'a> {
    pub(crate) client: IpAddr,
    pub(crate) is_idempotent: bool,
    /// Makes the request, for each attempt.
    pub(crate) request: &'a (dyn Fn(Body) -> Request<Body> + Sync),
    pub(crate) service: &'a Key,
    pub(crate) endpoints: &'a Endpoints,
    pub(crate) protocol: Protocol,
    pub(crate) connect_timeout: Duration,
    pub(crate) send_timeout: Duration,
    pub(crate) read_timeout: Duration,
    pub(crate) progress: &'a Progress,
}

impl Call<'_> {
    /// Waits for the response head. The timeout is for inactivity, not for the whole upload.
    async fn with_idle_timeout<T>(
        &self,
        asking: impl Future<Output = T>,
    ) -> Result<T, UpstreamError> {
        let mut asking = std::pin::pin!(asking);
        loop {
            let is_sent = self.progress.is_sent.load(Ordering::Relaxed);
            let idle_timeout = if is_sent { self.read_timeout } else { self.send_timeout };
            tokio::select! {
                answered = asking.as_mut() => return Ok(answered),
                () = self.progress.moved.notified() => {}
                () = tokio::time::sleep(idle_timeout) => return Err(UpstreamError::Silent(idle_timeout)),
            }
        }
    }

    /// Bounds the connection and its TLS handshake together.
    async fn connecting<T>(&self, connecting: impl Future<Output = T>) -> Result<T, UpstreamError> {
        let connected = tokio::time::timeout(self.connect_timeout, connecting).await;
        connected.map_err(|elapsed| UpstreamError::Connect(elapsed.into()))
    }
}

/// Why an endpoint gave no response.
enum UpstreamError {
    /// The client has reached its limit of concurrent requests.
    TooMany,
    /// Nothing was sent.
    Connect(BoxError),
    Exchange(BoxError),
    /// For this long.
    Silent(Duration),
}

#[derive(Debug)]
enum Pool {
    Http1(http1::Pool),
    Http2(http2::Pool),
}

#[derive(Debug)]
pub(crate) struct Upstream {
    http2_requests: Arc<Shares<IpAddr>>,
    resolver: Resolver,
    pools: Mutex<BTreeMap<PoolKey, Arc<Pool>>>,
}

impl Upstream {
    pub(crate) fn new(backends: Backends) -> Self {
        let http2_requests = Shares::new(HTTP2_REQUESTS_MAX);
        Self { http2_requests, resolver: Resolver(backends), pools: Mutex::default() }
    }

    fn pool(&self, call: &Call<'_>) -> Arc<Pool> {
        let (protocol, connect_timeout) = (call.protocol, call.connect_timeout);
        // A connection that waits to write does not notice that its request has timed out, and would
        // hold the client's, too. So the kernel ends it a little later; rounded, to have few pools.
        let stalled = (call.send_timeout.max(connect_timeout).as_secs() + 1).next_power_of_two();
        let mut pools = self.pools.lock();
        let pool = pools.entry((protocol, connect_timeout, stalled)).or_insert_with(|| {
            let (resolver, stalled) = (self.resolver.clone(), Duration::from_secs(stalled));
            let connector = Connector::new(Dialer { resolver, connect_timeout, stalled }, protocol);
            Arc::new(if protocol.is_http2 {
                Pool::Http2(http2::Pool::new(connector, self.http2_requests.clone()))
            } else {
                Pool::Http1(http1::Pool::new(connector))
            })
        });
        pool.clone()
    }

    /// Tries the endpoints in turn. As in nginx, only an idempotent request is sent twice.
    pub(crate) async fn ask(&self, call: &Call<'_>, body: Body) -> Result<Response<Body>, Failure> {
        let is_idempotent = call.is_idempotent;
        let body = Replay::new(body, is_idempotent);
        let mut failure = Failure::NotReady(call.service.clone());
        let mut addresses = call.endpoints.to_try();
        let pool = self.pool(call);
        // A healthy backend may have closed a pooled connection. After that only new connections
        // are used, and that backend is retried last.
        let (mut is_fresh, mut again) = (false, None);
        while let Some(address) = addresses.next().or_else(|| again.take()) {
            let Some(body) = body.next() else { break };
            if call.endpoints.is_external {
                self.check_external(call.service, address)?;
            }
            let request = (call.request)(body);
            let answer = match &*pool {
                Pool::Http1(pool) => pool.send(address, request, call, is_fresh).await,
                Pool::Http2(pool) => Box::pin(pool.send(address, request, call)).await,
            };
            let error = match answer {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            failure = explain(call, &error);
            match error {
                UpstreamError::Connect(_) => {}
                UpstreamError::Silent(_) if is_idempotent => {}
                UpstreamError::Exchange(cause) if is_idempotent && !is_malformed(&*cause) => {
                    again = again.or((!is_fresh).then_some(address));
                    is_fresh = true;
                }
                _ => break,
            }
        }
        Err(failure)
    }

    /// A bare connection to one of the endpoints.
    pub(crate) async fn connect(
        &self,
        service: &Key,
        endpoints: &Endpoints,
        connect_timeout: Duration,
    ) -> Result<tokio::net::TcpStream, BoxError> {
        let dialer =
            Dialer { resolver: self.resolver.clone(), connect_timeout, stalled: RESPONSE_TIMEOUT };
        let mut failure = BoxError::from(Failure::NotReady(service.clone()));
        for address in endpoints.to_try() {
            if endpoints.is_external {
                self.check_external(service, address)?;
            }
            let target = format!("http://{address}").parse()?;
            match dialer.clone().connect(target).await {
                Ok(stream) => return Ok(stream.into_inner()),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    fn check_external(&self, service: &Key, address: &str) -> Result<(), Failure> {
        let refused = |why| Failure::ExternalName(service.clone(), why);
        // The connector does not ask the resolver about a literal address.
        if address.parse().is_ok_and(|address| !self.resolver.is_outside(address)) {
            return Err(refused(NameError::Inside));
        }
        Authority::try_from(address).map(drop).map_err(|_| refused(NameError::Invalid))
    }
}

/// Whether the backend did answer, but not in HTTP.
fn is_malformed(error: &(dyn Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |it| (*it).source());
    causes.any(|it| it.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_parse))
}

fn explain(call: &Call<'_>, error: &UpstreamError) -> Failure {
    let service = call.service.clone();
    let (cause, is_connect) = match error {
        UpstreamError::TooMany => return Failure::TooManyRequests,
        UpstreamError::Silent(time) => return Failure::Timeout(service, time.as_secs()),
        UpstreamError::Connect(cause) => (cause, true),
        UpstreamError::Exchange(cause) => (cause, false),
    };
    let top: &(dyn Error + 'static) = &**cause;
    let root = std::iter::successors(Some(top), |it| (*it).source()).last().unwrap_or(top);
    let is_timeout = root.is::<tokio::time::error::Elapsed>()
        || root.downcast_ref::<io::Error>().is_some_and(|it| it.kind() == io::ErrorKind::TimedOut);
    if let Some(why) = root.downcast_ref::<NameError>() {
        Failure::ExternalName(service, why.clone())
    } else if is_connect && is_timeout {
        Failure::ConnectTimeout(service, call.connect_timeout.as_secs())
    } else if is_connect {
        Failure::Connect(service, root.to_string())
    } else {
        let spoken = match (call.protocol.is_tls, call.protocol.is_http2) {
            (false, false) => "HTTP",
            (true, false) => "HTTPS",
            (false, true) => "GRPC",
            (true, true) => "GRPCS",
        };
        Failure::BadAnswer(service, format!("{root} (backend-protocol {spoken})"))
    }
}

/// Resolves the names of ExternalName Services, to addresses outside the cluster only: the controller
/// runs on a control plane machine and is not subject to network policies.
#[derive(Clone, Debug)]
struct Resolver(Backends);

impl Resolver {
    fn is_outside(&self, address: SocketAddr) -> bool {
        let address = address.ip().to_canonical();
        let (is_link_local, any) = match address {
            IpAddr::V4(it) => (it.is_link_local(), "0.0.0.0:0"),
            IpAddr::V6(it) => (it.is_unicast_link_local(), "[::]:0"),
        };
        // Connecting a UDP socket sends nothing, and shows the source address of the route.
        let is_own = || {
            let socket = UdpSocket::bind(any)?;
            socket.connect((address, 1))?;
            io::Result::Ok(socket.local_addr()?.ip() == address)
        };
        let is_special = is_link_local || address.is_loopback() || address.is_unspecified();
        !is_special && !is_own().unwrap_or(false) && !self.0.is_in_cluster(address)
    }
}

impl tower::Service<Name> for Resolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = NameError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, NameError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), NameError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let resolver = self.clone();
        Box::pin(async move {
            let turn = LOOKUPS.acquire().await;
            let lookup = tasks::blocking(move || {
                let _turn = turn;
                let all = (name.as_str(), 0).to_socket_addrs().map_err(|_| NameError::Unknown)?;
                let outside: Vec<_> = all.filter(|it| resolver.is_outside(*it)).collect();
                if outside.is_empty() { Err(NameError::Inside) } else { Ok(outside.into_iter()) }
            });
            lookup.await.unwrap_or(Err(NameError::Unknown))
        })
    }
}
