//! The `exec`, `attach`, `portforward` and `proxy` subresources.
//!
//! A WebSocket handshake is a GET, so the first three also require `create`. Otherwise `get` would
//! be enough to run commands in a pod.

mod links;
mod options;
mod proxy;
mod session;
pub mod spdy;
pub(crate) mod websocket;

use std::sync::Arc;

use http::header::{self, HeaderMap, HeaderValue};
use http::{Method, Request, StatusCode};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use kijabi_common::tasks;
use kijabi_kinds::kind::KindRef;
use kijabi_net::shares::{Shares, Slot};
use serde_json::Value;

use crate::backend::registry::Registry;
use crate::base::body;
use crate::base::exchange::{self, ApiRequest, Response, Warnings, websocket_protocols};
use crate::base::limits::STREAMS_MAX;
use crate::base::request::RequestInfo;
use crate::base::status::ApiError;
use crate::base::user::User;
use crate::endpoints::forward;
use crate::endpoints::nodes::{Agent, Nodes};
use crate::security::admission::{Attributes, Chain, Operation};
use crate::security::authz::Authorizer;
use session::Session;

/// The subprotocol prefix of SPDY tunnelled over WebSocket.
const TUNNEL: &str = "SPDY/3.1+";
/// The header that negotiates the protocol on SPDY streams.
const STREAM_PROTOCOL: &str = "x-stream-protocol-version";

/// Connects clients with pods.
pub(crate) struct Connections {
    registry: Arc<Registry>,
    nodes: Nodes,
    admission: Chain,
    authorizer: Authorizer,
    slots: Arc<Shares<String>>,
}

/// A protocol upgrade to forward to a kubelet.
struct UpgradeRequest {
    headers: HeaderMap,
    client: OnUpgrade,
    agent: Agent,
    /// Path and query of the request to the agent.
    target: String,
    slot: Slot<String>,
}

impl Connections {
    /// Serves the pods of `registry`.
    pub(crate) fn new(
        registry: Arc<Registry>,
        nodes: Nodes,
        admission: Chain,
        authorizer: Authorizer,
    ) -> Self {
        let slots = Shares::new(STREAMS_MAX);
        Self { registry, nodes, admission, authorizer, slots }
    }

    /// Whether a request is for one of these subresources.
    pub(crate) fn answers(info: &RequestInfo) -> bool {
        let streams = ["attach", "exec", "portforward", "proxy"];
        info.api_group.is_empty() && streams.contains(&info.subresource.as_str())
    }

    /// Answers such a request.
    pub(crate) async fn answer(&self, request: ApiRequest) -> Response {
        if request.info.subresource == "proxy" {
            return self.proxy(request).await;
        }
        // The body is not `Sync`, so the request cannot be borrowed across an await.
        let ApiRequest { info, user, method, headers, warnings, upgrade, .. } = request;
        if info.parts.len() > 3 {
            return exchange::error(&ApiError::unknown_resource());
        }
        if !matches!(method, Method::GET | Method::POST) {
            return exchange::error(&ApiError::method_not_allowed());
        }
        let connected = self.connect(&info, &user, warnings, headers, upgrade).await;
        connected.unwrap_or_else(|error| exchange::error(&error))
    }

    async fn connect(
        &self,
        info: &RequestInfo,
        user: &User,
        notes: Warnings,
        headers: HeaderMap,
        upgrade: Option<OnUpgrade>,
    ) -> Result<Response, ApiError> {
        let options = self.admitted(info, user, notes).await?;
        if info.verb != "create" {
            let as_create = RequestInfo { verb: "create", ..info.clone() };
            self.authorizer.authorize(user, &as_create).await?;
        }
        let (namespace, name) = (&info.namespace, &info.name);
        let pod = self.nodes.object("pods", namespace, name).await?;
        let path = if info.subresource == "portforward" {
            format!("/portForward/{namespace}/{name}")
        } else {
            let asked = options["container"].as_str().unwrap_or_default();
            let container = options::container(&pod, asked)?;
            format!("/{}/{namespace}/{name}/{container}", info.subresource)
        };
        let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();
        if node.is_empty() {
            let text = format!("pod {name} does not have a host assigned");
            return Err(ApiError::bad_request(text));
        }
        let agent = self.nodes.agent(node).await?;
        let client = upgrade.filter(|_| headers.contains_key(header::UPGRADE));
        let client = client.ok_or_else(|| ApiError::bad_request("Upgrade request required"))?;
        let slot = self.slots.take(namespace.clone()).ok_or_else(|| {
            ApiError::too_many_requests("too many connections to pods, please try again later", 1)
        })?;
        let target = format!("{path}?{}", options::for_node(&options));
        let pending = UpgradeRequest { headers, client, agent, target, slot };
        let offered = websocket_protocols(&pending.headers);
        if info.subresource != "portforward" && offered.contains(&session::PROTOCOL) {
            return self.translate(pending, options);
        }
        if offered.iter().any(|protocol| protocol.starts_with(TUNNEL)) {
            return self.tunnel(pending).await;
        }
        self.proxy_upgrade(pending).await
    }

    /// The options of a request, after admission.
    async fn admitted(
        &self,
        info: &RequestInfo,
        user: &User,
        notes: Warnings,
    ) -> Result<Value, ApiError> {
        let catalogue = self.registry.catalogue();
        let kind = catalogue.lookup(&info.api_group, &info.api_version, &info.resource);
        let kind: KindRef = kind.cloned().ok_or_else(ApiError::unknown_resource)?;
        // The path's scope must match the resource's, because that is what was authorized.
        if kind.namespaced == info.namespace.is_empty() {
            return Err(ApiError::unknown_resource());
        }
        let (_, _, options_kind) = kind.object_kind(&info.subresource);
        let mut options = options::from_query(options_kind, &info.query, &info.proxied.path)?;
        let attributes = Attributes {
            subresource: &info.subresource,
            namespace: &info.namespace,
            name: &info.name,
            notes,
            ..Attributes::new(user, Operation::Connect, &kind)
        };
        self.admission.connect(&attributes, &mut options).await?;
        Ok(options)
    }

    /// Speaks WebSocket with the client and SPDY with the node.
    fn translate(&self, pending: UpgradeRequest, options: Value) -> Result<Response, ApiError> {
        let UpgradeRequest { headers, client, agent, target, slot } = pending;
        let response = websocket::accept(&headers, session::PROTOCOL)?;
        let session = Session { nodes: self.nodes.clone(), agent, target, options };
        tasks::spawn_isolated("pod-session", self.registry.shutdown().clone(), async move {
            let _slot = slot;
            session.run(client).await;
        });
        Ok(response)
    }

    /// Unwraps the client's SPDY from its WebSocket messages.
    async fn tunnel(&self, pending: UpgradeRequest) -> Result<Response, ApiError> {
        let mut headers = HeaderMap::new();
        let offered = websocket_protocols(&pending.headers);
        for protocol in offered.iter().filter_map(|one| one.strip_prefix(TUNNEL)) {
            let protocol = HeaderValue::from_str(protocol);
            headers.append(STREAM_PROTOCOL, protocol.map_err(ApiError::internal)?);
        }
        forward::set_upgrade(&mut headers, HeaderValue::from_static("SPDY/3.1"));
        let mut answer = self.round_trip(&pending, Method::POST, headers).await?;
        if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Ok(forward::answer(answer));
        }
        let agreed = answer.headers().get(STREAM_PROTOCOL).and_then(|one| one.to_str().ok());
        let protocol = format!("{TUNNEL}{}", agreed.unwrap_or_default());
        let response = websocket::accept(&pending.headers, &protocol)?;
        let (client, slot) = (pending.client, pending.slot);
        tasks::spawn_isolated("pod-tunnel", self.registry.shutdown().clone(), async move {
            let _slot = slot;
            if let Ok(node) = hyper::upgrade::on(&mut answer).await {
                websocket::tunnel(client, TokioIo::new(node)).await;
            }
        });
        Ok(response)
    }

    /// Proxies the upgrade unchanged, so that the client and the kubelet negotiate.
    async fn proxy_upgrade(&self, pending: UpgradeRequest) -> Result<Response, ApiError> {
        let mut headers = pending.headers.clone();
        let protocol = headers.get(header::UPGRADE).cloned();
        forward::strip(&mut headers);
        headers.remove(header::CONTENT_LENGTH);
        if let Some(protocol) = protocol {
            forward::set_upgrade(&mut headers, protocol);
        }
        // A WebSocket handshake must be a GET.
        let is_websocket = headers.contains_key(header::SEC_WEBSOCKET_KEY);
        let method = if is_websocket { Method::GET } else { Method::POST };
        let answer = self.round_trip(&pending, method, headers).await?;
        match answer.status() {
            StatusCode::SWITCHING_PROTOCOLS => {
                let shutdown = self.registry.shutdown();
                Ok(forward::join(pending.client, answer, shutdown, pending.slot))
            }
            status if status.as_u16() < 400 => {
                let text = format!("invalid upgrade response: status code {}", status.as_u16());
                Err(ApiError::generic(text))
            }
            _ => Ok(forward::answer(answer)),
        }
    }

    async fn round_trip(
        &self,
        pending: &UpgradeRequest,
        method: Method,
        headers: HeaderMap,
    ) -> Result<http::Response<hyper::body::Incoming>, ApiError> {
        let mut request = Request::new(body::full(""));
        *request.method_mut() = method;
        *request.uri_mut() = pending.target.parse().map_err(ApiError::internal)?;
        *request.headers_mut() = headers;
        let answer = self.nodes.round_trip(&pending.agent, request).await;
        answer.map_err(|error| ApiError::generic(format!("error dialing backend: {error}")))
    }
}
