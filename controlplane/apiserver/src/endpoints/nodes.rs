//! The kubelet client, with mutual TLS.
//!
//! A node writes its own address, so that is checked on every dial. Otherwise a node could direct
//! this server at itself or at a cloud metadata service.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::select_ok;
use http::{HeaderValue, Request, Response, Uri, header};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use kijabi_common::tasks;
use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepidle};
use rustls::pki_types::ServerName;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::backend::objects::{ObjectAt, Objects};
use crate::backend::outbound::trust::{TlsError, Trust, client_config};
use crate::base::body::{self, RequestBody};
use crate::base::status::{ApiError, GroupResource};

/// The default kubelet port.
const AGENT_PORT: u64 = 10_250;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How much earlier a node is dialled at its own address than through the tunnel.
const HEAD_START: Duration = Duration::from_millis(250);
/// The timeout for response headers.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// How much of an agent's error is read.
const ERROR_BYTES_MAX: usize = 50_000;

/// Where an agent listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Agent {
    address: IpAddr,
    /// Its address inside WireGuard, which is the only way to a node behind NAT.
    tunnel: Option<IpAddr>,
    port: u16,
    allow_loopback: bool,
}

/// A failed request to a kubelet, in the wording of Go's client.
#[derive(Debug, thiserror::Error)]
#[error("{why}")]
pub(crate) struct NodeError {
    why: String,
}

/// A client of the kubelets.
#[derive(Clone)]
pub(crate) struct Nodes {
    objects: Arc<dyn Objects>,
    connector: TlsConnector,
    allow_loopback: bool,
}

impl Nodes {
    /// A client of the kubelets of the Nodes in `objects`.
    pub(crate) fn new(
        objects: Arc<dyn Objects>,
        trust: &Trust,
        allow_loopback: bool,
    ) -> Result<Self, TlsError> {
        let mut config = client_config(trust).map_err(|error| TlsError(error.to_string()))?;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Self { objects, connector: TlsConnector::from(Arc::new(config)), allow_loopback })
    }

    /// An object of the core group as the store has it now; 404 if there is none.
    pub(crate) async fn object(
        &self,
        plural: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Arc<Value>, ApiError> {
        let at = ObjectAt { group: "", plural, namespace, name };
        let found = self.objects.get_live(at).await?;
        found.ok_or_else(|| ApiError::not_found(GroupResource::new("", plural), name))
    }

    /// The agent of the node `name`.
    pub(crate) async fn agent(&self, name: &str) -> Result<Agent, ApiError> {
        let node = self.object("nodes", "", name).await?;
        self.agent_of(&node, name)
    }

    /// An error if the pod is on a simulated node.
    pub(crate) async fn check_real(&self, pod: &Value) -> Result<(), ApiError> {
        let Some(name) = pod["spec"]["nodeName"].as_str() else { return Ok(()) };
        // A pod can be reached without its Node.
        self.object("nodes", "", name).await.map_or(Ok(()), |node| refuse_simulated(&node, name))
    }

    /// The agent of a node.
    pub(crate) fn agent_of(&self, node: &Value, name: &str) -> Result<Agent, ApiError> {
        refuse_simulated(node, name)?;
        let addresses = node["status"]["addresses"].as_array();
        let internal = addresses
            .into_iter()
            .flatten()
            .filter(|one| one["type"] == "InternalIP")
            .find_map(|one| one["address"].as_str()?.parse::<IpAddr>().ok());
        let Some(address) = internal else {
            let text =
                format!("no preferred addresses found; known addresses: [] of node {name:?}");
            return Err(ApiError::generic(text));
        };
        let said = node["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"].as_u64();
        let port = said.filter(|port| *port != 0).unwrap_or(AGENT_PORT);
        let port = u16::try_from(port).map_err(|_| ApiError::generic("invalid node port"))?;
        Ok(Agent { address, tunnel: tunnel_end(node), port, allow_loopback: self.allow_loopback })
    }

    /// Whether nodes may be on this machine's loopback addresses, as in tests.
    pub(crate) fn allows_loopback(&self) -> bool {
        self.allow_loopback
    }

    /// GETs `target`, a path with a query.
    pub(crate) async fn get(
        &self,
        agent: &Agent,
        target: &str,
    ) -> Result<Response<Incoming>, NodeError> {
        let failed = |why: &dyn std::fmt::Display| {
            let address = SocketAddr::new(agent.address, agent.port);
            NodeError { why: format!("Get \"https://{address}{target}\": {why}") }
        };
        let uri: Uri = target.parse().map_err(|error| failed(&error))?;
        let mut request = Request::new(body::full(""));
        *request.uri_mut() = uri;
        self.round_trip(agent, request).await.map_err(|error| failed(&error))
    }

    /// Like `send`, with a timeout for the response headers.
    pub(crate) async fn round_trip(
        &self,
        agent: &Agent,
        request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, NodeError> {
        let answered = tokio::time::timeout(ANSWER_TIMEOUT, self.send(agent, request)).await;
        let late = || NodeError { why: "net/http: timeout awaiting response headers".into() };
        answered.unwrap_or_else(|_| Err(late()))
    }

    /// The certificate must name the node's own address, even through the tunnel.
    async fn connect(&self, agent: &Agent, via: IpAddr) -> Result<TlsStream<TcpStream>, String> {
        let address = SocketAddr::new(via, agent.port);
        let stream = TcpStream::connect(address)
            .await
            .map_err(|error| format!("dial tcp {address}: {error}"))?;
        let _ = stream.set_nodelay(true);
        // A silent connection to a node without power would stay for ever.
        let _ = set_socket_keepalive(&stream, true);
        let _ = set_tcp_keepidle(&stream, ANSWER_TIMEOUT);
        let name = ServerName::IpAddress(agent.address.into());
        self.connector.connect(name, stream).await.map_err(|error| format!("tls: {error}"))
    }

    /// Sends a request whose URI has only a path, on a connection of its own that can be upgraded.
    /// The connection closes with the response.
    pub(crate) async fn send(
        &self,
        agent: &Agent,
        mut request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, NodeError> {
        let address = SocketAddr::new(agent.address, agent.port);
        let failed = |why: String| NodeError { why };
        if !is_reachable(agent.address, agent.allow_loopback) {
            return Err(failed("address not allowed".into()));
        }
        let connect = async {
            let direct = self.connect(agent, agent.address).boxed();
            let Some(tunnel) = agent.tunnel else { return direct.await };
            let through_tunnel =
                tokio::time::sleep(HEAD_START).then(move |()| self.connect(agent, tunnel));
            select_ok([direct, through_tunnel.boxed()]).await.map(|first| first.0)
        };
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, connect)
            .await
            .map_err(|_| failed(format!("dial tcp {address}: i/o timeout")))?
            .map_err(&failed)?;
        let headers = request.headers_mut();
        let host = HeaderValue::from_str(&address.to_string());
        headers.insert(header::HOST, host.map_err(|error| failed(error.to_string()))?);
        if !headers.contains_key(header::USER_AGENT) {
            headers.insert(header::USER_AGENT, HeaderValue::from_static("kube-apiserver"));
        }
        let connected = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
        let (mut sender, connection) = connected.map_err(|error| failed(error.to_string()))?;
        tasks::detach("node-connection", async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, "connection to a node ended");
            }
        });
        sender.send_request(request).await.map_err(|error| failed(error.to_string()))
    }
}

impl Agent {
    pub(crate) fn address(&self) -> IpAddr {
        self.address
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }
}

/// The first address of the IPv4 pod range of a node with WireGuard.
fn tunnel_end(node: &Value) -> Option<IpAddr> {
    let uses_wireguard = node["metadata"]["annotations"]["kijabi.io/pod-network"] == "wireguard";
    let ranges = node["spec"]["podCIDRs"].as_array().filter(|_| uses_wireguard)?;
    let range = ranges.iter().find_map(|it| it.as_str()?.parse::<ipnet::Ipv4Net>().ok())?;
    Some(range.network().into()).filter(|it| is_reachable(*it, false))
}

/// Whether an address from an API object may be dialled. Loopback, link-local (cloud metadata),
/// multicast and unspecified addresses may not.
pub(crate) fn is_reachable(address: IpAddr, allow_loopback: bool) -> bool {
    let address = address.to_canonical();
    let link_local = match address {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    if address.is_loopback() {
        return allow_loopback;
    }
    !(address.is_unspecified() || address.is_multicast() || link_local)
}

/// Reads a kubelet's error body, up to a limit.
pub(crate) async fn read_error(answer: Response<Incoming>) -> String {
    let mut body = answer.into_body();
    let mut text = Vec::new();
    while let Some(Ok(frame)) = body.frame().await {
        let Ok(piece) = frame.into_data() else { continue };
        let room = ERROR_BYTES_MAX - text.len();
        text.extend_from_slice(&piece[..piece.len().min(room)]);
        if text.len() == ERROR_BYTES_MAX {
            break;
        }
    }
    String::from_utf8_lossy(&text).into_owned()
}

/// The addresses of such a node and its pods are made up, and may be somebody else's.
fn refuse_simulated(node: &Value, name: &str) -> Result<(), ApiError> {
    let runtime = node["status"]["nodeInfo"]["containerRuntimeVersion"].as_str();
    if runtime.is_some_and(|it| it.starts_with("hollow://")) {
        let text = format!("node {name:?} is simulated: it runs no containers and no server");
        return Err(ApiError::bad_request(text));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_other_machines_are_dialled() {
        for (address, allow_loopback, want) in [
            ("192.0.2.1", false, true),
            ("10.0.0.7", false, true),
            ("fd00::7", false, true),
            ("127.0.0.1", false, false),
            ("127.0.0.1", true, true),
            ("::1", false, false),
            ("::ffff:127.0.0.1", false, false),
            ("169.254.169.254", true, false),
            ("fe80::1", true, false),
            ("0.0.0.0", true, false),
            ("224.0.0.1", true, false),
            ("255.255.255.255", true, false),
        ] {
            let parsed = address.parse().unwrap();
            assert_eq!(is_reachable(parsed, allow_loopback), want, "{address}");
        }
    }
}
