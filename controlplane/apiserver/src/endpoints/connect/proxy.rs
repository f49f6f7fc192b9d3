//! The `proxy` subresource of pods, Services and nodes. Links and redirects are rewritten to go
//! through it.
//!
//! Users can write the objects that supply the address, so only pod and node addresses are dialled,
//! and loopback and link-local ones are rejected.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::StreamExt as _;
use http::header::{self, HeaderMap, HeaderValue};
use http::{Method, Request, StatusCode};
use hyper::body::Incoming;
use kijabi_common::rng;
use serde_json::Value;

use super::Connections;
use super::links::{Rewriter, UrlMapping};
use crate::backend::outbound::{self, OutboundError};
use crate::base::body::RequestBody;
use crate::base::exchange::{self, ApiRequest, Response};
use crate::base::request::RequestInfo;
use crate::base::status::ApiError;
use crate::base::streamed::{self, Part};
use crate::endpoints::forward;
use crate::endpoints::nodes::{Agent, is_reachable};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Removed, because the backend's CORS policy must not apply to this server's origin.
const CORS_HEADERS: [header::HeaderName; 4] = [
    header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
    header::ACCESS_CONTROL_ALLOW_HEADERS,
    header::ACCESS_CONTROL_ALLOW_METHODS,
    header::ACCESS_CONTROL_ALLOW_ORIGIN,
];

#[derive(Debug, PartialEq, Eq)]
enum Backend {
    /// The kubelet, to which this server authenticates.
    Agent(Agent),
    /// Any other server.
    Address { address: SocketAddr, is_tls: bool },
}

/// `name`, `name:port` or `scheme:name:port`.
#[derive(Debug, PartialEq, Eq)]
struct Target<'a> {
    is_tls: bool,
    name: &'a str,
    port: &'a str,
}

impl<'a> Target<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let parts: Vec<&str> = text.split(':').collect();
        let (scheme, name, port) = match *parts.as_slice() {
            [name] => ("", name, ""),
            [name, port] => ("", name, port),
            [scheme, name, port] => (scheme, name, port),
            _ => return None,
        };
        let is_known = matches!(scheme, "" | "http" | "https") && !name.is_empty();
        is_known.then_some(Self { is_tls: scheme == "https", name, port })
    }
}

impl Connections {
    /// Answers a request for a `proxy` subresource.
    pub(super) async fn proxy(&self, request: ApiRequest) -> Response {
        let ApiRequest { info, user, method, headers, warnings, upgrade, body } = request;
        // The body is not `Sync`, so it stays outside this future.
        let located = async {
            self.admitted(&info, &user, warnings).await?;
            self.backend(&info).await
        };
        let backend = match located.await {
            Ok(backend) => backend,
            Err(error) => return exchange::error(&error),
        };
        let is_upgrade = upgrade.is_some() && headers.contains_key(header::UPGRADE);
        if info.proxied.path.is_empty()
            && !is_upgrade
            && matches!(method, Method::GET | Method::HEAD)
        {
            return to_root(&info);
        }
        let url_mapping = url_mapping(&info, &headers, &backend);
        let asked = request_of(&info, method, headers, body, is_upgrade);
        let answer = match self.send(&backend, asked).await {
            Ok(answer) => answer,
            Err(why) => {
                let text = format!("error trying to reach service: {why}");
                return exchange::error(&ApiError::service_unavailable(text));
            }
        };
        match upgrade.filter(|_| answer.status() == StatusCode::SWITCHING_PROTOCOLS) {
            Some(client) => match self.slots.take(info.namespace.clone()) {
                Some(slot) => forward::join(client, answer, self.registry.shutdown(), slot),
                None => exchange::error(&ApiError::too_many_requests(
                    "too many connections to pods, please try again later",
                    1,
                )),
            },
            None => rewritten(answer, &url_mapping),
        }
    }

    async fn backend(&self, info: &RequestInfo) -> Result<Backend, ApiError> {
        let what = info.resource.trim_end_matches('s');
        let target = Target::parse(&info.name).ok_or_else(|| {
            ApiError::bad_request(format!("invalid {what} request {:?}", info.name))
        })?;
        let address = match what {
            "pod" => self.pod_address(info, &target).await?,
            "service" => self.service_address(info, &target).await?,
            _ => {
                let agent = self.nodes.agent(target.name).await?;
                if target.port.is_empty() || target.port == agent.port().to_string() {
                    return Ok(Backend::Agent(agent));
                }
                SocketAddr::new(agent.address(), number(target.port)?)
            }
        };
        if !is_reachable(address.ip(), what == "node" && self.nodes.allows_loopback()) {
            return Err(ApiError::bad_request("address not allowed"));
        }
        Ok(Backend::Address { address, is_tls: target.is_tls })
    }

    async fn pod_address(
        &self,
        info: &RequestInfo,
        target: &Target<'_>,
    ) -> Result<SocketAddr, ApiError> {
        let pod = self.nodes.object("pods", &info.namespace, target.name).await?;
        self.nodes.check_real(&pod).await?;
        let ip = pod["status"]["podIP"].as_str().and_then(|ip| ip.parse::<IpAddr>().ok());
        let ip = ip.ok_or_else(|| ApiError::bad_request("address not allowed"))?;
        if !target.port.is_empty() {
            return Ok(SocketAddr::new(ip, number(target.port)?));
        }
        let mut containers = pod["spec"]["containers"].as_array().into_iter().flatten();
        let first = containers.find_map(|one| one["ports"][0]["containerPort"].as_u64());
        let usual = if target.is_tls { 443 } else { 80 };
        Ok(SocketAddr::new(ip, first.and_then(|port| u16::try_from(port).ok()).unwrap_or(usual)))
    }

    /// One of the pods behind a service.
    async fn service_address(
        &self,
        info: &RequestInfo,
        target: &Target<'_>,
    ) -> Result<SocketAddr, ApiError> {
        let (namespace, name) = (&info.namespace, target.name);
        let mut port = target.port.to_owned();
        if let Ok(number) = target.port.parse::<u64>() {
            let service = self.nodes.object("services", namespace, name).await?;
            let mut ports = service["spec"]["ports"].as_array().into_iter().flatten();
            let found = ports.find(|one| one["port"] == number).ok_or_else(|| {
                let text = format!("no service port {number} found for service {name:?}");
                ApiError::service_unavailable(text)
            })?;
            port = found["name"].as_str().unwrap_or_default().to_owned();
        }
        let endpoints = self.nodes.object("endpoints", namespace, name).await?;
        let mut all = endpoints_of(&endpoints, &port);
        let none = |name: &str| {
            ApiError::service_unavailable(format!("no endpoints available for service {name:?}"))
        };
        while !all.is_empty() {
            let (address, pod) = all.swap_remove(rng::below(all.len() as u64) as usize);
            let Ok(pod) = self.nodes.object("pods", namespace, &pod).await else { continue };
            self.nodes.check_real(&pod).await?;
            let ips = pod["status"]["podIPs"].as_array().into_iter().flatten();
            let mut ips = ips.filter_map(|one| one["ip"].as_str()?.parse::<IpAddr>().ok());
            if ips.any(|ip| ip == address.ip()) {
                return Ok(address);
            }
        }
        Err(none(&info.name))
    }

    async fn send(
        &self,
        backend: &Backend,
        request: Request<RequestBody>,
    ) -> anyhow::Result<http::Response<Incoming>> {
        let (address, is_tls) = match backend {
            Backend::Agent(agent) => return Ok(self.nodes.send(agent, request).await?),
            Backend::Address { address, is_tls } => (*address, *is_tls),
        };
        let connected =
            tokio::time::timeout(CONNECT_TIMEOUT, outbound::once(address, is_tls)).await;
        let mut sender = connected.map_err(|_| OutboundError::DialTimeout(address))??;
        Ok(sender.send_request(request).await.map_err(OutboundError::Http)?)
    }
}

fn number(port: &str) -> Result<u16, ApiError> {
    port.parse().map_err(|_| ApiError::bad_request(format!("invalid port {port:?}")))
}

/// The ready addresses with the named port, and their pods.
fn endpoints_of(endpoints: &Value, port: &str) -> Vec<(SocketAddr, String)> {
    let mut all = Vec::new();
    for subset in endpoints["subsets"].as_array().into_iter().flatten() {
        let mut ports = subset["ports"].as_array().into_iter().flatten();
        let found = ports.find(|one| one["name"].as_str().unwrap_or_default() == port);
        let Some(port) = found.and_then(|one| u16::try_from(one["port"].as_u64()?).ok()) else {
            continue;
        };
        let addresses = subset["addresses"].as_array().into_iter().flatten();
        all.extend(addresses.filter(|one| one["targetRef"]["kind"] == "Pod").filter_map(|one| {
            let ip = one["ip"].as_str()?.parse().ok()?;
            Some((SocketAddr::new(ip, port), one["targetRef"]["name"].as_str()?.to_owned()))
        }));
    }
    all
}

/// Relative links of the first page need the path to end with a slash.
fn to_root(info: &RequestInfo) -> Response {
    let query = &info.proxied.query;
    let question = if query.is_empty() { "" } else { "?" };
    let mut response = exchange::with_type(StatusCode::MOVED_PERMANENTLY, "text/plain", "");
    response.headers_mut().remove(header::CONTENT_TYPE);
    if let Ok(place) =
        HeaderValue::from_bytes(format!("{}/{question}{query}", info.path).as_bytes())
    {
        response.headers_mut().insert(header::LOCATION, place);
    }
    response
}

fn url_mapping(info: &RequestInfo, headers: &HeaderMap, backend: &Backend) -> UrlMapping {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let backend = match backend {
        Backend::Agent(agent) => SocketAddr::new(agent.address(), agent.port()),
        Backend::Address { address, .. } => *address,
    };
    UrlMapping {
        prefix: info.path.clone(),
        backend: backend.to_string(),
        host: host.unwrap_or_default().into(),
    }
}

/// The request as the backend gets it.
fn request_of(
    info: &RequestInfo,
    method: Method,
    mut headers: HeaderMap,
    body: RequestBody,
    is_upgrade: bool,
) -> Request<RequestBody> {
    let protocol = headers.get(header::UPGRADE).cloned().filter(|_| is_upgrade);
    let host = headers.get(header::HOST).cloned();
    forward::strip(&mut headers);
    if let Some(protocol) = protocol {
        forward::set_upgrade(&mut headers, protocol);
    }
    // Keep the client's `Host`, for backends with virtual hosts.
    if let Some(host) = host {
        headers.insert(header::HOST, host);
    }
    // HTML must arrive uncompressed to be rewritten.
    let accepts = headers.get(header::ACCEPT).and_then(|one| one.to_str().ok());
    if accepts.is_some_and(|types| types.contains("text/html")) {
        headers.remove(header::ACCEPT_ENCODING);
    }
    join_cookies(&mut headers);
    let path = if info.proxied.path.is_empty() { "/" } else { &info.proxied.path };
    if let Ok(place) = HeaderValue::from_bytes(format!("{}{path}", info.path).as_bytes()) {
        headers.insert("x-forwarded-uri", place);
    }
    let query = &info.proxied.query;
    let question = if query.is_empty() { "" } else { "?" };
    let mut request = Request::new(body);
    *request.method_mut() = method;
    // Cannot fail: the parts come from a valid URI.
    *request.uri_mut() = format!("{path}{question}{query}").parse().unwrap_or_default();
    *request.headers_mut() = headers;
    request
}

/// HTTP/2 may split what is one header in HTTP/1.1 (RFC 9113, section 8.2.3).
fn join_cookies(headers: &mut HeaderMap) {
    let all: Vec<&[u8]> =
        headers.get_all(header::COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if all.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&all.join(&b"; "[..]))
    {
        headers.insert(header::COOKIE, joined);
    }
}

/// Rewrites the links and redirects in a backend's response.
fn rewritten(answer: http::Response<Incoming>, url_mapping: &UrlMapping) -> Response {
    let mut response = forward::answer(answer);
    let headers = response.headers_mut();
    for name in CORS_HEADERS {
        headers.remove(name);
    }
    let text = |name| headers.get(name).and_then(|one: &HeaderValue| one.to_str().ok());
    if let Some(place) = text(header::LOCATION).map(|place| url_mapping.link(place)) {
        if let Ok(place) = HeaderValue::from_bytes(place.as_bytes()) {
            headers.insert(header::LOCATION, place);
        }
        return response;
    }
    let kind = text(header::CONTENT_TYPE).and_then(|kind| kind.split(';').next());
    if kind.map(str::trim) != Some("text/html") || headers.contains_key(header::CONTENT_ENCODING) {
        return response;
    }
    headers.remove(header::CONTENT_LENGTH);
    response.map(|page| {
        let mut rewriter = Rewriter::new(url_mapping.clone());
        let rewritten = streamed::parts(page).map(move |part| match part? {
            Part::Data(piece) => Ok(Part::Data(rewriter.push(&piece).into())),
            Part::Finished => Ok(Part::Data(rewriter.finish().into())),
        });
        streamed::body(rewritten.chain(streamed::finished()))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_target_has_a_scheme_only_with_a_port() {
        let target = |is_tls, name, port| Some(Target { is_tls, name, port });
        for (text, want) in [
            ("a", target(false, "a", "")),
            ("a:80", target(false, "a", "80")),
            ("https:a:", target(true, "a", "")),
            ("http:a:web", target(false, "a", "web")),
            ("ftp:a:1", None),
            (":1", None),
            ("a:b:c:d", None),
        ] {
            assert_eq!(Target::parse(text), want, "{text}");
        }
    }

    #[test]
    fn only_ready_pods_with_the_port_answer_for_a_service() {
        let endpoints = json!({"subsets": [
            {"addresses": [{"ip": "10.0.0.1", "targetRef": {"kind": "Pod", "name": "a"}},
                {"ip": "10.0.0.2"}],
             "notReadyAddresses": [{"ip": "10.0.0.3", "targetRef": {"kind": "Pod", "name": "c"}}],
             "ports": [{"name": "web", "port": 8080}]},
            {"addresses": [{"ip": "10.0.0.4", "targetRef": {"kind": "Pod", "name": "d"}}],
             "ports": [{"port": 80}]}]});
        let found = |port| endpoints_of(&endpoints, port);
        assert_eq!(found("web"), [("10.0.0.1:8080".parse().unwrap(), "a".to_owned())]);
        assert_eq!(found(""), [("10.0.0.4:80".parse().unwrap(), "d".to_owned())]);
        assert_eq!(found("x"), []);
    }
}
