//! Cluster DNS: each agent serves its own node's pods at the cluster IP of `kube-dns`.
//!
//! No pod is needed, and other nodes take over while this agent is down (`proxy/dns.rs`). The proxy
//! sends queries here only while the Service has no other endpoints, so a DNS server deployed
//! behind it takes precedence. The receive loops must never wait: a query that cannot be answered
//! at once gets its own task, subject to a quota.
// Differs from Kubernetes: the `coredns` pods only represent this server, and there is no Corefile.

mod cache;
mod custom;
mod decode;
mod forwarders;
mod message;
mod quota;
mod unresolved;
mod upstream;
mod zone;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::RecordType;
use kijabi_common::clock::{self, Instant};
use kijabi_common::ip::{Family, OfFamily as _};
use kijabi_common::rng;
use kijabi_common::tasks::{self, Shutdown};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::timeout;

use self::message::{Request, is_failure, response};
use self::quota::Quota;
pub use self::unresolved::{FailedLookup, Unresolved};
use self::upstream::Upstream;
pub use self::upstream::resolv_conf_for_pods;
use self::zone::{Found, Zone};
use crate::limits::{DNS_CONNECTIONS_MAX, DNS_WAITING_MAX};
use crate::services::Directory;

/// Selects the ConfigMap with the settings, in `kube-system`.
pub(crate) const SETTINGS: &str = "metadata.name=kube-dns";
pub(crate) const CUSTOM: &str = "metadata.name=coredns-custom";
/// The container name of the pods in `kube-system` that represent this server.
pub const POD_CONTAINER: &str = "coredns";
/// Their image, which is never pulled.
pub const POD_IMAGE: &str = "kijabi:built-in";
/// The largest accepted query.
const QUERY_BYTES: usize = 4_096;
/// Largest answer over TCP.
const TCP_BYTES: u16 = u16::MAX;
/// The idle timeout of a TCP connection.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// How long to wait for the caches to sync, and then for the standbys.
const SYNC_WAIT_MAX: Duration = Duration::from_secs(3);
/// Connections by which the standbys are tried. Each goes to a random one.
const STANDBY_TRIES: usize = 8;
/// The longest CNAME chain that is followed.
const ALIASES_MAX: usize = 8;
/// Preferred ports, below the ephemeral range.
const PORTS: std::ops::Range<u16> = 20_000..30_000;
/// The period of the heartbeat that keeps the proxy from failing over.
pub(crate) const HEARTBEAT_EVERY: Duration = Duration::from_secs(1);
/// The port at which a node takes other nodes' queries. It exists in the proxy's rules only.
pub const STANDBY_PORT: u16 = 10_253;

/// The sockets of the server.
#[derive(Debug)]
pub struct Sockets {
    /// A response must come from the address that the query was sent to. The wildcard socket does
    /// that on the pod bridge; loopback and the node IP need their own.
    udp: Vec<UdpSocket>,
    tcp: TcpListener,
    /// The port of all sockets.
    pub port: u16,
    unresolved: Arc<Unresolved>,
}

#[derive(Debug)]
struct Server {
    zone: Zone,
    upstream: Arc<Upstream>,
    waiting: Arc<Quota>,
    unresolved: Arc<Unresolved>,
}

// === impl Sockets ===

impl Sockets {
    /// Binds the same port after each restart if possible, because conntrack keeps sending existing
    /// flows there. `id` distinguishes agents on one machine.
    pub fn open(family: Family, id: &str, node_ip: Option<IpAddr>) -> io::Result<Self> {
        let number = u32::from_str_radix(id.get(..8).unwrap_or_default(), 16).unwrap_or_default();
        let first = PORTS.start + (number % PORTS.len() as u32) as u16;
        (first..PORTS.end)
            .chain(PORTS.start..first)
            .find_map(|port| Self::at(family, port, node_ip).ok())
            .ok_or_else(|| {
                io::Error::new(io::ErrorKind::AddrInUse, format!("no port of {PORTS:?} is free"))
            })
    }

    fn at(family: Family, port: u16, node_ip: Option<IpAddr>) -> io::Result<Self> {
        let any = (family.unspecified(), port);
        let new = |kind, protocol| -> io::Result<Socket> {
            let socket =
                Socket::new(family.pick(Domain::IPV4, Domain::IPV6), kind, Some(protocol))?;
            if family == Family::V6 {
                socket.set_only_v6(true)?;
            }
            Ok(socket)
        };
        // The TCP listener reserves the port, which the UDP sockets must share.
        let tcp = new(Type::STREAM, Protocol::TCP)?;
        tcp.set_reuse_address(true)?;
        tcp.set_nonblocking(true)?;
        tcp.bind(&SocketAddr::from(any).into())?;
        tcp.listen(128)?;
        let udp = |address: IpAddr| -> io::Result<UdpSocket> {
            let socket = new(Type::DGRAM, Protocol::UDP)?;
            // Only for sockets of the same user; with SO_REUSEADDR anybody could take the questions.
            socket.set_reuse_port(true)?;
            socket.set_nonblocking(true)?;
            socket.bind(&SocketAddr::from((address, port)).into())?;
            UdpSocket::from_std(socket.into())
        };
        let addresses = [family.unspecified(), family.localhost()].into_iter().chain(node_ip);
        let udp = addresses.map(udp).collect::<io::Result<_>>()?;
        Ok(Self {
            udp,
            tcp: TcpListener::from_std(tcp.into())?,
            port,
            unresolved: Arc::new(Unresolved::new()),
        })
    }

    /// Where the server collects the names that its clients cannot resolve.
    pub fn unresolved(&self) -> Arc<Unresolved> {
        self.unresolved.clone()
    }

    /// Answers until the shutdown. `service` is the address by which clients know the server.
    /// `resolv_conf` names the file with the upstream servers, instead of [`resolv_conf_for_pods`].
    pub fn serve(
        self,
        service: IpAddr,
        resolv_conf: Option<std::path::PathBuf>,
        client: kube::Client,
        domain: &str,
        directory: Directory,
        shutdown: &Shutdown,
    ) {
        let upstream = Upstream::new(service, resolv_conf);
        upstream.clone().watch_custom(client.clone(), shutdown.clone());
        upstream.clone().watch_settings(client, shutdown.clone());
        self.serve_with(upstream, domain, directory, shutdown);
    }

    fn serve_with(
        self,
        upstream: Arc<Upstream>,
        domain: &str,
        directory: Directory,
        shutdown: &Shutdown,
    ) {
        let Some(zone) = Zone::new(domain, directory) else {
            tracing::error!(domain, "invalid cluster domain; cluster DNS is disabled");
            return;
        };
        let waiting = Quota::new(DNS_WAITING_MAX);
        let server = Arc::new(Server { zone, upstream, waiting, unresolved: self.unresolved });
        for (index, socket) in self.udp.into_iter().map(Arc::new).enumerate() {
            if index == 0 {
                let beating = server.clone().send_heartbeats(socket.clone(), self.port);
                tasks::spawn_until("dns-heartbeat", shutdown.clone(), beating);
            }
            let serving = server.clone().serve_udp(socket, shutdown.clone());
            tasks::spawn_until("dns-udp", shutdown.clone(), serving);
        }
        let serving = server.serve_tcp(self.tcp, shutdown.clone());
        tasks::spawn_until("dns-tcp", shutdown.clone(), serving);
    }
}

// === impl Server ===

impl Server {
    /// Sends empty datagrams from the server's port to itself, once the caches have synced. It also
    /// does so if the standbys are unreachable, since external names are better than none.
    async fn send_heartbeats(self: Arc<Self>, socket: Arc<UdpSocket>, port: u16) {
        let family = socket.local_addr().map(|it| it.ip().family()).unwrap_or_default();
        let mut is_wanted = false;
        loop {
            is_wanted = is_wanted
                || self.zone.is_ready()
                || (self.is_cut_off() && !is_reachable(self.upstream.own).await);
            if is_wanted {
                // If it is lost, other nodes answer for a while.
                let _ = socket.send_to(&[], (family.localhost(), port)).await;
            }
            tokio::time::sleep(HEARTBEAT_EVERY).await;
        }
    }

    /// Whether the cluster's names are overdue, as when the agent has started without the API.
    fn is_cut_off(&self) -> bool {
        !self.zone.is_ready() && self.upstream.started.elapsed() > SYNC_WAIT_MAX
    }

    async fn serve_udp(self: Arc<Self>, socket: Arc<UdpSocket>, shutdown: Shutdown) {
        let mut buffer = [0; QUERY_BYTES];
        loop {
            // Errors are ICMP reports about earlier responses.
            let Ok((length, client)) = socket.recv_from(&mut buffer).await else { continue };
            let began = clock::now();
            let request = match Request::read(&buffer[..length]) {
                Ok(request) => request,
                Err(refused) => {
                    if let Some(refused) = refused {
                        let _ = socket.send_to(&refused, client).await;
                    }
                    continue;
                }
            };
            if let Some(answer) = self.resolve_locally(&request) {
                self.note(client, &request, &answer, began);
                send(&socket, client, &request, &answer, began).await;
                continue;
            }
            let Some(place) = self.waiting.try_acquire(client.ip()) else {
                send(&socket, client, &request, &failure(), began).await;
                continue;
            };
            let (server, socket) = (self.clone(), socket.clone());
            tasks::spawn_isolated("name", shutdown.clone(), async move {
                let _place = place;
                if let Some(answer) = server.resolve(&request, false).await {
                    server.note(client, &request, &answer, began);
                    send(&socket, client, &request, &answer, began).await;
                }
            });
        }
    }

    async fn serve_tcp(self: Arc<Self>, listener: TcpListener, shutdown: Shutdown) {
        let connections = Quota::new(DNS_CONNECTIONS_MAX);
        loop {
            let Ok((stream, client)) = listener.accept().await else {
                // Out of file descriptors: wait for connections to close.
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            let Some(permit) = connections.try_acquire(client.ip()) else { continue };
            let server = self.clone();
            tasks::spawn_isolated("dns-connection", shutdown.clone(), async move {
                let _permit = permit;
                let _ = server.serve_connection(stream, client).await;
            });
        }
    }

    async fn serve_connection(&self, mut stream: TcpStream, client: SocketAddr) -> io::Result<()> {
        loop {
            let read_one = async {
                let length = usize::from(stream.read_u16().await?);
                if length > QUERY_BYTES {
                    return Err(io::ErrorKind::InvalidData.into());
                }
                let mut bytes = vec![0; length];
                stream.read_exact(&mut bytes).await.map(|_| bytes)
            };
            let bytes = timeout(IDLE_MAX, read_one).await??;
            let began = clock::now();
            let answer = match Request::read(&bytes) {
                Err(refused) => refused,
                Ok(request) => {
                    let answer = match self.resolve_locally(&request) {
                        None => self.resolve(&request, true).await,
                        answer => answer,
                    };
                    let answer = answer.inspect(|answer| {
                        count("tcp", &request, answer, began);
                        self.note(client, &request, answer, began);
                    });
                    answer.and_then(|answer| request.reply(&answer, TCP_BYTES))
                }
            };
            let Some(answer) = answer else { return Ok(()) };
            timeout(IDLE_MAX, write_message(&mut stream, &answer)).await??;
        }
    }

    /// Resolvers ask for both families at once, so only the client's own counts.
    fn note(&self, client: SocketAddr, request: &Request, answer: &Message, began: Instant) {
        if request.query.query_type == client.ip().family().pick(RecordType::A, RecordType::AAAA) {
            self.unresolved.note(client.ip(), &request.query.name, answer.response_code, began);
        }
    }

    /// The response, if it needs no upstream query.
    fn resolve_locally(&self, request: &Request) -> Option<Message> {
        if !self.zone.is_ready() {
            return None;
        }
        let found = self.zone.find(&request.query.name, request.query.query_type)?;
        found.alias.is_none().then(|| self.answer(found))
    }

    /// Resolves a query that needs upstream servers or CNAME chasing. `None` drops it, so that the
    /// client retries.
    async fn resolve(&self, request: &Request, is_tcp: bool) -> Option<Message> {
        if !self.zone.has(&request.query.name) {
            return Some(self.resolve_external(request, is_tcp).await.unwrap_or_else(failure));
        }
        if !self.zone.is_ready() {
            // Unsynced caches must not cause NXDOMAIN, and even SERVFAIL makes resolvers move on in
            // their search list.
            return self.is_cut_off().then(failure);
        }
        let mut found = self.zone.find(&request.query.name, request.query.query_type)?;
        let mut is_truncated = false;
        for _ in 0..ALIASES_MAX {
            let Some(target) = found.alias.take() else { break };
            if let Some(more) = self.zone.find(&target, request.query.query_type) {
                found.answers.extend(more.answers);
                found.alias = more.alias;
                continue;
            }
            let asked = Request::new(target, request.query.query_type);
            let answer = self.resolve_external(&asked, is_tcp).await;
            let Some(answer) = answer.filter(|it| !is_failure(it)) else {
                return Some(failure());
            };
            is_truncated = answer.truncation;
            found.answers.extend(answer.answers);
        }
        let mut answer = self.answer(found);
        answer.metadata.truncation = is_truncated;
        Some(answer)
    }

    /// Resolves a name outside the cluster domain: custom hosts, node names, then upstream.
    async fn resolve_external(&self, request: &Request, is_tcp: bool) -> Option<Message> {
        let (name, asked) = (&request.query.name, request.query.query_type);
        let custom = self.upstream.custom.lock().hosts.get(name).cloned();
        let known = custom.or_else(|| Some(self.zone.node(name)?.iter().collect()));
        let Some(addresses) = known.filter(|_| asked.is_ip_addr()) else {
            return self.upstream.ask(request, is_tcp).await;
        };
        let records = addresses.into_iter().map(|address| zone::address_record(name, address));
        let mut message = response(ResponseCode::NoError);
        message.metadata.authoritative = true;
        message.answers = records.filter(|it| it.record_type() == asked).collect();
        Some(message)
    }

    fn answer(&self, found: Found) -> Message {
        let mut answers = found.answers;
        // Clients use the first address, so rotate them.
        if answers.len() > 1 && answers.iter().all(|record| record.record_type().is_ip_addr()) {
            let first = rng::below(answers.len() as u64) as usize;
            answers.rotate_left(first);
        }
        let code = if found.exists { ResponseCode::NoError } else { ResponseCode::NXDomain };
        let mut message = response(code);
        message.metadata.authoritative = true;
        message.authorities.extend(answers.is_empty().then(|| self.zone.authority()));
        (message.answers, message.additionals) = (answers, found.additionals);
        message
    }
}

/// Whether any of the servers behind the DNS Service takes a connection.
async fn is_reachable(service: IpAddr) -> bool {
    let tries = (0..STANDBY_TRIES).map(|_| Box::pin(TcpStream::connect((service, 53))));
    matches!(timeout(SYNC_WAIT_MAX, futures::future::select_ok(tries)).await, Ok(Ok(_)))
}

fn failure() -> Message {
    response(ResponseCode::ServFail)
}

fn count(protocol: &str, request: &Request, answer: &Message, began: Instant) {
    let (kind, code) = (request.query.query_type, answer.response_code);
    crate::metrics::answered(protocol, kind, code, began.elapsed());
}

async fn send(
    socket: &UdpSocket,
    client: SocketAddr,
    request: &Request,
    answer: &Message,
    began: Instant,
) {
    count("udp", request, answer, began);
    if let Some(bytes) = request.reply(answer, request.limit()) {
        // The client retries.
        let _ = socket.send_to(&bytes, client).await;
    }
}

/// Writes a message with its length in front, as over TCP.
async fn write_message(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    let length = u16::try_from(bytes.len()).map_err(|_| io::ErrorKind::InvalidData)?;
    stream.write_all(&[&length.to_be_bytes(), bytes].concat()).await
}

#[cfg(test)]
mod tests;
