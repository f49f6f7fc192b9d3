//! Forwards queries for external names to a stub domain's servers or the node's.
//!
//! Anyone can send a UDP packet, so a response is accepted only if its ID and question match.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, MessageType};
use hickory_proto::rr::{Name, RecordType};
use k8s_openapi::api::core::v1::ConfigMap;
use kijabi_client::cache::{Cache, spawn_watch};
use kijabi_client::events::{EventApi, EventType, Recorder};
use kijabi_common::tasks::{self, Shutdown};
use kijabi_common::{clock, rng};
use kube::runtime::watcher;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout};

use super::cache::ResponseCache;
use super::custom::Custom;
use super::decode::decode;
use super::forwarders::Forwarders;
use super::message::{Request, is_failure};

const UNSUPPORTED: &str = "the built-in DNS server knows only `hosts` with inline entries and \
    `forward` to addresses; run CoreDNS for the rest. Without effect";
/// The bits QR and TC in the third byte of a message.
const TRUNCATED_RESPONSE: u8 = 0x82;
/// The timeout per server.
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);
/// The UDP receive buffer, larger than the size that queries advertise.
const ANSWER_BYTES: usize = 4_096;
/// The overall timeout. Clients retry after five seconds.
const TOTAL_TIMEOUT: Duration = Duration::from_millis(4_500);
/// How long the servers from resolv.conf are cached.
const SERVERS_TTL: Duration = Duration::from_secs(5);
/// The least time between two health checks of a server.
const CHECK_PAUSE: Duration = Duration::from_millis(500);

/// The servers that failed their last health check, and those that are being checked.
#[derive(Debug, Default)]
struct Health {
    down: BTreeSet<SocketAddr>,
    checking: BTreeSet<SocketAddr>,
}

/// The upstream servers and the cache of their responses.
#[derive(Debug)]
pub(super) struct Upstream {
    answers: Mutex<ResponseCache>,
    forwarders: Mutex<Forwarders>,
    pub(super) custom: Mutex<Custom>,
    servers: Mutex<Option<(Instant, Vec<SocketAddr>)>>,
    health: Arc<Mutex<Health>>,
    pub(super) started: Instant,
    /// The cluster DNS address. Forwarding to it would loop.
    pub(super) own: IpAddr,
    /// The administrator's choice instead of [`resolv_conf_for_pods`].
    resolv_conf: Option<PathBuf>,
}

// === impl Upstream ===

impl Upstream {
    pub(super) fn new(own: IpAddr, resolv_conf: Option<PathBuf>) -> Arc<Self> {
        Arc::new(Self {
            answers: Mutex::default(),
            forwarders: Mutex::default(),
            custom: Mutex::default(),
            servers: Mutex::default(),
            health: Arc::default(),
            started: clock::now(),
            own,
            resolv_conf,
        })
    }

    /// Watches the ConfigMap `kube-system/kube-dns` until `shutdown`.
    pub(super) fn watch_settings(self: Arc<Self>, client: kube::Client, shutdown: Shutdown) {
        let cache = Cache::<ConfigMap>::new(&[]);
        cache.subscribe(move |change| {
            self.configure(&change.new.as_ref().and_then(|it| it.data.clone()).unwrap_or_default());
        });
        let api = kube::Api::namespaced(client, "kube-system");
        let config = watcher::Config::default().fields(super::SETTINGS);
        spawn_watch("dns-settings", api, config, cache, shutdown);
    }

    /// Watches the ConfigMap `kube-system/coredns-custom` until `shutdown`.
    pub(super) fn watch_custom(self: Arc<Self>, client: kube::Client, shutdown: Shutdown) {
        let events = Recorder::spawn(
            client.clone(),
            "kijabi-dns",
            String::new(),
            EventApi::Core,
            shutdown.clone(),
        );
        let cache = Cache::<ConfigMap>::new(&[]);
        cache.subscribe(move |change| {
            let data = change.new.as_ref().and_then(|it| it.data.as_ref());
            let custom = data.map(|it| Custom::parse(it, self.own)).unwrap_or_default();
            if !custom.ignored.is_empty() {
                let message = format!("{UNSUPPORTED}: {}", custom.ignored.join("; "));
                events.note(&**change.latest(), EventType::Warning, "Unsupported", "", message);
            }
            *self.custom.lock() = custom;
            *self.answers.lock() = ResponseCache::default();
        });
        let config = watcher::Config::default().fields(super::CUSTOM);
        spawn_watch(
            "dns-custom",
            kube::Api::namespaced(client, "kube-system"),
            config,
            cache,
            shutdown,
        );
    }

    /// Applies the ConfigMap's data. If it is invalid, the previous settings stay in force.
    pub(super) fn configure(&self, data: &BTreeMap<String, String>) {
        match Forwarders::parse(data, self.own) {
            Ok(forwarders) => {
                *self.forwarders.lock() = forwarders;
                *self.answers.lock() = ResponseCache::default();
            }
            Err(error) => {
                let error = error.to_string();
                tracing::error!(error, "ignoring the ConfigMap kube-system/kube-dns");
            }
        }
    }

    /// The upstream response, possibly a failure; `None` on timeout.
    pub(super) async fn ask(&self, request: &Request, is_tcp: bool) -> Option<Message> {
        let mut question = request.forwarded();
        let key = question.to_vec().ok()?;
        let seconds = || clock::now().duration_since(self.started).as_secs();
        if let Some(answer) = self.answers.lock().get(&key, seconds()) {
            return Some(answer);
        }
        let configured = self.custom.lock().forwarders.servers(&request.query.name);
        let configured = configured.or_else(|| self.forwarders.lock().servers(&request.query.name));
        let servers = configured.unwrap_or_else(|| self.servers());
        let (down, up): (Vec<_>, Vec<_>) =
            servers.into_iter().partition(|server| self.health.lock().down.contains(server));
        for server in &down {
            self.check(*server, &question);
        }
        let servers = [up, down].concat();
        let twice = servers.iter().chain(&servers);
        let mut refused = None;
        let found = timeout(TOTAL_TIMEOUT, async {
            for server in twice {
                question.metadata.id = rng::below(1 << 16) as u16;
                let asked = async {
                    if is_tcp {
                        by_tcp(*server, &question).await
                    } else {
                        by_udp(*server, &question).await
                    }
                };
                match timeout(SERVER_TIMEOUT, asked).await {
                    Ok(Ok(answer)) if is_failure(&answer) => refused = Some(answer),
                    Ok(Ok(answer)) => return Some(answer),
                    Ok(Err(error)) => {
                        tracing::debug!(%error, %server, "a DNS server gives no answer");
                        self.check(*server, &question);
                    }
                    Err(_) => {
                        tracing::debug!(%server, "a DNS server does not answer");
                        self.check(*server, &question);
                    }
                }
            }
            None
        });
        let Some(answer) = found.await.ok().flatten() else { return refused };
        self.answers.lock().put(key, &answer, seconds());
        Some(answer)
    }

    /// Asks a server for the root zone in the background, as CoreDNS does: one name that is slow to
    /// resolve must not put it last. Any answer counts.
    fn check(&self, server: SocketAddr, like: &Message) {
        if !self.health.lock().checking.insert(server) {
            return;
        }
        let (health, mut question) = (self.health.clone(), like.clone());
        question.metadata.id = rng::below(1 << 16) as u16;
        for query in &mut question.queries {
            (query.name, query.query_type) = (Name::root(), RecordType::NS);
        }
        tasks::detach("dns-health-check", async move {
            if matches!(timeout(SERVER_TIMEOUT, by_udp(server, &question)).await, Ok(Ok(_))) {
                health.lock().down.remove(&server);
            } else if health.lock().down.insert(server) {
                tracing::warn!(%server, "a DNS server is down, and is asked last until it answers");
            }
            tokio::time::sleep(CHECK_PAUSE).await;
            health.lock().checking.remove(&server);
        });
    }

    fn servers(&self) -> Vec<SocketAddr> {
        let mut known = self.servers.lock();
        let now = clock::now();
        if let Some((read, servers)) = &*known
            && now.duration_since(*read) < SERVERS_TTL
        {
            return servers.clone();
        }
        let text = self.resolv_conf.as_ref().map_or_else(resolv_conf_for_pods, read);
        let servers = servers_in(&text, self.own);
        *known = Some((now, servers.clone()));
        servers
    }
}

/// The node's resolv.conf, for pods and the cluster DNS. As in k3s and kubeadm, the servers behind
/// systemd-resolved's stub take its place: pods cannot reach it, and it gives answers that are meant
/// for the host, such as those of `/etc/hosts`.
pub fn resolv_conf_for_pods() -> String {
    without_stub(read("/etc/resolv.conf"), read("/run/systemd/resolve/resolv.conf"))
}

fn without_stub(of_host: String, of_resolved: String) -> String {
    let servers = |text: &str| servers_in(text, [0; 4].into());
    let own = servers(&of_host);
    let is_local = own.is_empty() || own.iter().any(|server| server.ip().is_loopback());
    if is_local && !servers(&of_resolved).is_empty() { of_resolved } else { of_host }
}

fn read(file: impl AsRef<Path>) -> String {
    String::from_utf8_lossy(&std::fs::read(file).unwrap_or_default()).into_owned()
}

/// The servers of a resolv.conf, without ourselves.
fn servers_in(resolv_conf: &str, own: IpAddr) -> Vec<SocketAddr> {
    let words = resolv_conf.lines().map(str::split_whitespace);
    let servers = words.filter_map(|mut words| {
        let is_server = words.next() == Some("nameserver");
        words.next().filter(|_| is_server)?.parse::<IpAddr>().ok()
    });
    servers.filter(|it| *it != own).map(|it| SocketAddr::new(it, 53)).collect()
}

/// Decodes `bytes` if they are the response to `question`.
fn response_to(question: &Message, bytes: &[u8]) -> Option<Message> {
    decode(bytes).filter(|it| {
        it.message_type == MessageType::Response
            && it.id == question.id
            && it.queries == question.queries
    })
}

async fn by_udp(server: SocketAddr, question: &Message) -> std::io::Result<Message> {
    let any: SocketAddr = match server {
        SocketAddr::V4(_) => ([0; 4], 0).into(),
        SocketAddr::V6(_) => ([0; 16], 0).into(),
    };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(server).await?;
    let asked = question.to_vec().map_err(std::io::Error::other)?;
    socket.send(&asked).await?;
    let mut buffer = vec![0; ANSWER_BYTES];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if let Some(answer) = response_to(question, &buffer[..length]) {
            return Ok(answer);
        }
        // A truncated response may end inside a record (RFC 2181, section 9).
        if let [high, low, flags, ..] = buffer[..length]
            && u16::from_be_bytes([high, low]) == question.id
            && flags & TRUNCATED_RESPONSE == TRUNCATED_RESPONSE
        {
            return by_tcp(server, question).await;
        }
    }
}

async fn by_tcp(server: SocketAddr, question: &Message) -> std::io::Result<Message> {
    let mut stream = TcpStream::connect(server).await?;
    let asked = question.to_vec().map_err(std::io::Error::other)?;
    super::write_message(&mut stream, &asked).await?;
    stream.flush().await?;
    loop {
        let mut answer = vec![0; usize::from(stream.read_u16().await?)];
        stream.read_exact(&mut answer).await?;
        if answer.starts_with(&question.id.to_be_bytes()) {
            return response_to(question, &answer)
                .ok_or_else(|| std::io::Error::other("it answers another question"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nodes_servers_are_asked_but_never_ourselves() {
        let text = "# x\nsearch corp\nnameserver 10.96.0.10\nnameserver 192.0.2.53\nnameserver ::1\nnameserver\n";
        let servers: Vec<String> =
            servers_in(text, [10, 96, 0, 10].into()).iter().map(ToString::to_string).collect();
        assert_eq!(servers, ["192.0.2.53:53", "[::1]:53"]);
    }

    #[test]
    fn a_local_resolver_is_used_only_if_systemd_resolved_names_no_server() {
        let (stub, behind) = ("nameserver 127.0.0.53", "nameserver 192.0.2.1");
        for (of_host, of_resolved, expected) in [
            (stub, behind, behind),
            ("nameserver 127.0.0.53\nnameserver 192.0.2.2", behind, behind),
            ("nameserver ::1", behind, behind),
            ("", behind, behind),
            ("nameserver 192.0.2.2", behind, "nameserver 192.0.2.2"),
            (stub, "# No DNS servers known.\nsearch .", stub),
            ("nameserver 127.0.0.1", "", "nameserver 127.0.0.1"),
        ] {
            assert_eq!(without_stub(of_host.into(), of_resolved.into()), expected, "{of_host}");
        }
    }
}
