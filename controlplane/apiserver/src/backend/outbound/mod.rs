//! The HTTP client for webhooks and aggregated API servers. Calls are bounded in time and memory,
//! and errors have the wording of Go's client.
//!
//! This process may not reach the Service network, so a Service is resolved to its ready endpoints,
//! and the certificate is verified against the Service's name.

mod connection;
mod credentials;
mod error;
pub(crate) mod trust;
mod upstream;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use http::uri::Scheme;
use http::{Method, Request, StatusCode, header};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use kijabi_pki::KeyCert;
use serde_json::Value;
use tokio_rustls::TlsConnector;

use crate::backend::objects::Objects;
use crate::base::body::{self, RequestBody};
use crate::base::limits::{OUTBOUND_ANSWER_BYTES_MAX, REDIRECTS_MAX};
pub(crate) use connection::once;
use connection::{Connections, Route, Sender};
pub(crate) use credentials::Credentials;
pub(crate) use error::OutboundError;
use trust::Trust;
pub(crate) use upstream::{Upstream, ready};

// Differs from Kubernetes: webhooks are reached at an endpoint, not at a cluster IP.
/// Endpoints that are tried before a call fails.
const ENDPOINTS_TRIED: usize = 3;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A remote server and its connection pool.
pub(crate) struct Destination {
    upstream: Upstream,
    path: String,
    trust: Trust,
    scheme: Scheme,
    authorization: Option<header::HeaderValue>,
    connector: OnceLock<Result<TlsConnector, Arc<kijabi_net::tls::Error>>>,
    connections: Connections,
}

/// A buffered response.
#[derive(Debug)]
pub(crate) struct Reply {
    status: StatusCode,
    location: Option<String>,
    bytes: Bytes,
}

impl std::fmt::Debug for Destination {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Destination").field(&self.upstream).finish()
    }
}

impl Destination {
    /// Parses a webhook's `clientConfig`.
    pub(crate) fn new(config: &Value) -> Result<Self, OutboundError> {
        let (upstream, path) = Upstream::of(config)?;
        let bundle = config["caBundle"].as_str().unwrap_or_default();
        let authorities = STANDARD.decode(bundle)?;
        Ok(Self::at(upstream, path, Trust { authorities, ..Trust::default() }))
    }

    /// The document at a URL, whose server has a certificate of `authorities` (PEM).
    pub(crate) fn from_url(url: &str, authorities: &str) -> Result<Self, OutboundError> {
        let (upstream, target) = Upstream::from_url(url)?;
        Ok(Self::at(
            upstream,
            target,
            Trust { authorities: authorities.into(), ..Trust::default() },
        ))
    }

    /// The document at an `http://` URL.
    pub(crate) fn from_plain_url(url: &url::Url, authorities: &str) -> Result<Self, OutboundError> {
        let (host, port) = (url.host_str().unwrap_or_default(), url.port().unwrap_or(80));
        let secure = format!("https://{host}:{port}{}", &url[url::Position::BeforePath..]);
        Ok(Self { scheme: Scheme::HTTP, ..Self::from_url(&secure, authorities)? })
    }

    /// Sets the `Authorization` header.
    pub(crate) fn authorized(self, authorization: Option<header::HeaderValue>) -> Self {
        Self { authorization, ..self }
    }

    /// Uses the entry of `credentials` that matches this server, if any.
    pub(crate) fn authenticated(mut self, credentials: &Credentials) -> Self {
        if let Some(found) = credentials.find(&self.upstream.authority()) {
            self.trust.identity.clone_from(&found.identity);
            self.authorization.clone_from(&found.authorization);
        }
        self
    }

    /// Sets the client certificate.
    pub(crate) fn with_client_certificate(mut self, identity: KeyCert) -> Self {
        self.trust.identity = Some(identity);
        self
    }

    /// The server behind an APIService, with `identity` as the client certificate.
    pub(crate) fn from_api_service(spec: &Value, identity: KeyCert) -> Result<Self, OutboundError> {
        let bundle = spec["caBundle"].as_str().unwrap_or_default();
        let trust = Trust {
            authorities: STANDARD.decode(bundle)?,
            skip_verify: spec["insecureSkipTLSVerify"] == true,
            identity: Some(identity),
        };
        Ok(Self::at(Upstream::service(&spec["service"])?, String::new(), trust))
    }

    fn at(upstream: Upstream, path: String, trust: Trust) -> Self {
        let (connector, connections) = (OnceLock::new(), Connections::default());
        Self {
            upstream,
            path,
            trust,
            scheme: Scheme::HTTPS,
            authorization: None,
            connector,
            connections,
        }
    }

    /// Proxies a request whose URI has only a path, and streams the response. An upgrade gets its
    /// own connection.
    pub(crate) async fn forward(
        &self,
        objects: &dyn Objects,
        mut request: Request<RequestBody>,
    ) -> Result<http::Response<Incoming>, OutboundError> {
        let authority = self.upstream.authority();
        let target = request.uri().path_and_query().map_or("/", |target| target.as_str());
        let uri = format!("https://{authority}{target}").parse::<http::Uri>();
        *request.uri_mut() = uri.map_err(http::Error::from)?;
        let host = authority.parse().map_err(|_| OutboundError::Host(authority.clone()))?;
        request.headers_mut().insert(header::HOST, host);
        let is_upgrade = request.headers().contains_key(header::UPGRADE);
        let uri = request.uri().clone();
        let mut failure = OutboundError::NoAddress;
        for address in self.upstream.addresses(objects).await?.into_iter().take(ENDPOINTS_TRIED) {
            // Extensions and peers are in the cluster, so no proxy applies.
            let route = Some(address);
            if let Some(mut sender) = self.connections.take(route).filter(|_| !is_upgrade) {
                let retry_copy = retry_copy(&request);
                match sender.send(request).await {
                    Ok(response) => {
                        self.connections.share(route, &sender);
                        return Ok(response);
                    }
                    // The server may have just closed the idle connection.
                    Err(failed) => match failed.request.map(|request| *request).or(retry_copy) {
                        Some(again) => {
                            request = again;
                            request.uri_mut().clone_from(&uri);
                        }
                        None => return Err(failed.error.into()),
                    },
                }
            }
            let opened = tokio::time::timeout(CONNECT_TIMEOUT, self.connect(route, is_upgrade));
            let opened = opened.await;
            match opened.unwrap_or(Err(OutboundError::DialTimeout(address))) {
                Ok(mut sender) => {
                    self.connections.share(route, &sender);
                    let response = sender.send(request).await;
                    return response.map_err(|failed| failed.error.into());
                }
                Err(why) => failure = why,
            }
        }
        Err(failure)
    }

    /// GETs the destination's path within `timeout`. Any status but 2xx is an error.
    pub(crate) async fn get(
        &self,
        objects: &dyn Objects,
        timeout: Duration,
    ) -> Result<Bytes, OutboundError> {
        let asking = async {
            let reply = self.follow(objects, self.path.clone(), None).await?;
            if reply.status.is_success() {
                Ok(reply.bytes)
            } else {
                Err(OutboundError::Status(reply.status))
            }
        };
        let outcome = tokio::time::timeout(timeout, asking).await;
        let outcome = outcome.unwrap_or(Err(OutboundError::Timeout));
        let url = format!("{}://{}{}", self.scheme, self.upstream.authority(), self.path);
        outcome.map_err(|why| OutboundError::Get(url, Box::new(why)))
    }

    /// POSTs `body` as JSON and reads the response within `timeout`.
    pub(crate) async fn post(
        &self,
        objects: &dyn Objects,
        body: &Bytes,
        timeout: Duration,
    ) -> Result<Reply, OutboundError> {
        let target = format!("{}?timeout={}s", self.path, timeout.as_secs());
        // Boxed, or every request's future would have room for a TLS handshake.
        let exchange = Box::pin(self.follow(objects, target.clone(), Some(body)));
        let outcome = tokio::time::timeout(timeout, exchange).await;
        let outcome = outcome.unwrap_or_else(|_| {
            // The connections may be dead, so the next call opens a new one.
            self.connections.forget();
            Err(OutboundError::Timeout)
        });
        let url = format!("https://{}{target}", self.upstream.authority());
        outcome.map_err(|why| OutboundError::Post(url, Box::new(why)))
    }

    /// POSTs `body`, or GETs without one, following redirects that preserve the method.
    // Differs from Kubernetes: a redirect must lead to HTTPS, and another host gets no credentials.
    async fn follow(
        &self,
        objects: &dyn Objects,
        mut target: String,
        body: Option<&Bytes>,
    ) -> Result<Reply, OutboundError> {
        let mut redirected: Option<Self> = None;
        for _ in 0..REDIRECTS_MAX {
            let server = redirected.as_ref().unwrap_or(self);
            let reply = server.exchange(objects, &target, body).await?;
            let code = reply.status.as_u16();
            let is_moved = matches!(code, 307 | 308) || body.is_none() && matches!(code, 301..=303);
            let Some(location) = reply.location.as_deref().filter(|_| is_moved) else {
                return Ok(reply);
            };
            let bad = |error| OutboundError::InvalidRedirect(location.into(), error);
            let from = format!("{}://{}{target}", server.scheme, server.upstream.authority());
            let from = url::Url::parse(&from).map_err(bad)?;
            let to = from.join(location).map_err(bad)?;
            let is_same = to.origin() == from.origin();
            let is_service = matches!(server.upstream, Upstream::Service { .. });
            if to.scheme() != "https" || is_service && !is_same {
                return Err(OutboundError::UnsafeRedirect(location.into()));
            }
            let upstream;
            (upstream, target) = Upstream::from_url(to.as_str())?;
            if !is_same {
                let trust = Trust { identity: None, ..self.trust.clone() };
                redirected = Some(Self::at(upstream, String::new(), trust));
            }
        }
        Err(OutboundError::TooManyRedirects)
    }

    async fn exchange(
        &self,
        objects: &dyn Objects,
        target: &str,
        body: Option<&Bytes>,
    ) -> Result<Reply, OutboundError> {
        let mut failure = OutboundError::NoAddress;
        for address in self.routes(objects).await? {
            // The server may have just closed the idle connection; then a new one is tried.
            if let Some(mut sender) = self.connections.take(address)
                && let Ok(response) = sender.send(self.request(target, body)?).await
            {
                return self.read(sender, address, response).await;
            }
            match self.connect(address, false).await {
                Ok(mut sender) => {
                    let response = sender.send(self.request(target, body)?).await;
                    let response = response.map_err(|failed| failed.error)?;
                    return self.read(sender, address, response).await;
                }
                Err(why) => failure = why,
            }
        }
        Err(failure)
    }

    async fn routes(&self, objects: &dyn Objects) -> Result<Vec<Route>, OutboundError> {
        if matches!(self.upstream, Upstream::Host { .. }) {
            return Ok(vec![None]);
        }
        Ok(self
            .upstream
            .addresses(objects)
            .await?
            .into_iter()
            .take(ENDPOINTS_TRIED)
            .map(Some)
            .collect())
    }

    async fn connect(&self, address: Route, is_upgrade: bool) -> Result<Sender, OutboundError> {
        let connector =
            self.connector.get_or_init(|| trust::connector(&self.trust).map_err(Arc::new));
        let connector = connector.as_ref().map_err(Clone::clone)?;
        let stream = match address {
            Some(address) => connection::dial(address).await?,
            None => connection::dial_out(&self.upstream.authority(), CONNECT_TIMEOUT).await?,
        };
        if self.scheme == Scheme::HTTP {
            return connection::single(stream).await.map(Sender::Http1);
        }
        connection::open(stream, connector, self.upstream.server_name()?, is_upgrade).await
    }

    fn request(
        &self,
        target: &str,
        body: Option<&Bytes>,
    ) -> Result<Request<RequestBody>, OutboundError> {
        let authority = self.upstream.authority();
        let url = format!("https://{authority}{target}");
        let mut request = match body {
            Some(_) => Request::post(url)
                .header(header::CONTENT_TYPE, "application/json")
                .header(header::USER_AGENT, "kube-apiserver-admission"),
            None => Request::get(url).header(header::USER_AGENT, "kube-apiserver"),
        };
        if let Some(authorization) = &self.authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        request
            .header(header::HOST, authority)
            .header(header::ACCEPT, "application/json, */*")
            .body(body::full(body.cloned().unwrap_or_default()))
            .map_err(OutboundError::Request)
    }

    /// Buffers the response and returns the connection to the pool.
    async fn read(
        &self,
        sender: Sender,
        address: Route,
        response: http::Response<Incoming>,
    ) -> Result<Reply, OutboundError> {
        let (parts, mut body) = response.into_parts();
        let mut bytes = BytesMut::new();
        while let Some(frame) = body.frame().await {
            let Ok(piece) = frame?.into_data() else { continue };
            if bytes.len() + piece.len() > OUTBOUND_ANSWER_BYTES_MAX {
                return Err(OutboundError::TooLarge);
            }
            bytes.extend_from_slice(&piece);
        }
        self.connections.keep(address, sender);
        let location = parts.headers.get(header::LOCATION).and_then(|one| one.to_str().ok());
        Ok(Reply {
            status: parts.status,
            location: location.map(str::to_owned),
            bytes: bytes.freeze(),
        })
    }
}

/// Copies a request that is safe to retry: a GET or HEAD without a body.
fn retry_copy(request: &Request<RequestBody>) -> Option<Request<RequestBody>> {
    let may_be_sent_twice = matches!(*request.method(), Method::GET | Method::HEAD);
    if !may_be_sent_twice || !request.body().is_end_stream() {
        return None;
    }
    let mut retry_copy = Request::new(body::full(""));
    *retry_copy.method_mut() = request.method().clone();
    *retry_copy.uri_mut() = request.uri().clone();
    *retry_copy.headers_mut() = request.headers().clone();
    Some(retry_copy)
}

impl Reply {
    /// The body of a 2xx response, or the error in client-go's wording.
    pub(crate) fn success(&self) -> Result<&Bytes, OutboundError> {
        if self.status.is_success() {
            return Ok(&self.bytes);
        }
        let given: Value = serde_json::from_slice(&self.bytes).unwrap_or_default();
        if given["kind"] == "Status"
            && let Some(message) = given["message"].as_str()
        {
            return Err(OutboundError::Body(message.to_owned()));
        }
        let text = String::from_utf8_lossy(&self.bytes);
        let text = match text.trim() {
            "" => "unknown",
            text => text,
        };
        let message = match self.status.as_u16() {
            400 => "the server rejected our request for an unknown reason",
            401 => "the server has asked for the client to provide credentials",
            403 | 406 | 415 => return Err(OutboundError::Body(text.to_owned())),
            404 => "the server could not find the requested resource",
            405 => "the server does not allow this method on the requested resource",
            409 => "the server reported a conflict",
            422 => "the server rejected our request due to an error in our request",
            429 => "the server has received too many requests and has asked us to try again later",
            503 => "the server is currently unable to handle the request",
            504 => {
                "the server was unable to return a response in the time allotted, but may still \
                    be processing the request"
            }
            500.. => {
                return Err(OutboundError::Body(format!(
                    "an error on the server ({text:?}) has prevented the request from succeeding"
                )));
            }
            code => return Err(OutboundError::UnknownStatus(code)),
        };
        Err(OutboundError::Rejected(message))
    }
}
