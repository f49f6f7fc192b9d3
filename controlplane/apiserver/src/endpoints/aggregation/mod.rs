//! The aggregation layer: proxies the groups of APIServices to extension API servers.
//!
//! It authenticates with the front proxy certificate and passes the user in `X-Remote-*` headers.
//! Both servers authorize the request.

mod authentication;
mod availability;
mod registration;
mod startup;

use std::collections::BTreeMap;
use std::sync::Arc;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::uri::InvalidUri;
use http::{Method, Request, StatusCode};
use kijabi_common::tasks::Shutdown;
use kijabi_kinds::kinds::apiservice;
use kijabi_pki::KeyCert;
use parking_lot::RwLock;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use tokio::sync::OnceCell;

pub(crate) use self::authentication::Published;
use crate::backend::cache::View;
use crate::backend::outbound::{Destination, OutboundError};
use crate::backend::registry::Registry;
use crate::base::body::{self, RequestBody};
use crate::base::exchange::{self, ApiRequest, Response};
use crate::base::loopback::Loopback;
use crate::base::request::RequestInfo;
use crate::base::user::{MASTERS, User};
use crate::endpoints::discovery::RemoteVersion;
use crate::endpoints::forward;

pub(crate) const GROUP: &str = "apiregistration.k8s.io";
pub(crate) const PLURAL: &str = "apiservices";
/// The common name of the proxy client certificate that the cluster issues.
pub(crate) const PROXY_NAME: &str = "front-proxy-client";
const PATH: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
// Differs from Kubernetes: OpenAPI v2 does not describe extensions.
/// The user of the aggregator's own requests.
const OWN_USER: &str = "system:kube-aggregator";
/// The characters to escape in a path.
const PATH_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~')
    .remove(b':')
    .remove(b'@');
/// The characters to escape in a header name.
const HEADER_ESCAPES: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The servers that extend this one.
#[derive(Clone, Debug)]
pub(crate) struct Aggregation(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    registry: Arc<Registry>,
    remotes: Arc<Remotes>,
    /// Their discovery information.
    described: RwLock<Arc<Vec<RemoteVersion>>>,
    /// Set once the definitions and APIServices of the start are known.
    loaded: OnceCell<()>,
}

/// The APIServices with a Service, compiled.
#[derive(Debug)]
pub(crate) struct Remotes {
    identity: KeyCert,
    by_name: RwLock<BTreeMap<String, Arc<Remote>>>,
}

/// The extension server of one group version.
#[derive(Debug)]
struct Remote {
    spec: Value,
    is_available: bool,
    destination: Result<Arc<Destination>, Arc<OutboundError>>,
}

impl Remotes {
    /// `identity` is the client certificate for extension servers.
    pub(crate) fn new(identity: KeyCert) -> Arc<Self> {
        Arc::new(Self { identity, by_name: RwLock::default() })
    }

    fn read(&self, before: Option<&Arc<Remote>>, object: &Value) -> Option<Arc<Remote>> {
        let spec = &object["spec"];
        if spec["service"].is_null() {
            return None;
        }
        // The connections stay when only the status has changed.
        let same = before.filter(|before| before.spec == *spec);
        let destination = match same {
            Some(before) => before.destination.clone(),
            None => Destination::from_api_service(spec, self.identity.clone())
                .map(Arc::new)
                .map_err(Arc::new),
        };
        let is_available = apiservice::available(object).is_some_and(|one| one["status"] == "True");
        Some(Arc::new(Remote { spec: spec.clone(), is_available, destination }))
    }
}

impl View for Remotes {
    fn replace(&self, objects: &[(&str, Value)]) {
        // Requests keep using the old map while the new one is built.
        let before = self.by_name.read().clone();
        let all = objects.iter().filter_map(|(name, object)| {
            Some(((*name).to_owned(), self.read(before.get(*name), object)?))
        });
        let all = all.collect();
        *self.by_name.write() = all;
    }

    fn change(&self, place: &str, object: Option<&Value>) {
        let mut all = self.by_name.write();
        match object.and_then(|object| self.read(all.get(place), object)) {
            Some(remote) => drop(all.insert(place.to_owned(), remote)),
            None => drop(all.remove(place)),
        }
    }
}

impl Aggregation {
    /// The extensions of a registry's server.
    pub(crate) fn new(registry: Arc<Registry>, remotes: Arc<Remotes>) -> Self {
        Self(Arc::new(Inner {
            registry,
            remotes,
            described: RwLock::default(),
            loaded: OnceCell::new(),
        }))
    }

    /// Starts the registration and availability controllers, which run until `shutdown`.
    pub(crate) fn run(&self, client: &Loopback, published: Published, shutdown: &Shutdown) {
        let owner = self.0.registry.owner();
        let (this, own) = (self.clone(), client.clone());
        owner.spawn_until("api-registration", shutdown, move || {
            registration::Registration::new(&this, &own, published.clone()).run()
        });
        let (this, own) = (self.clone(), client.clone());
        owner.spawn_until("api-availability", shutdown, move || {
            availability::Availability::new(this.clone(), own.clone()).run()
        });
    }

    /// The extension servers' discovery information.
    pub(crate) fn described(&self) -> Arc<Vec<RemoteVersion>> {
        self.0.described.read().clone()
    }

    /// Whether a request belongs to an extension server.
    pub(crate) fn has(&self, info: &RequestInfo) -> bool {
        self.find(info).is_some()
    }

    fn find(&self, info: &RequestInfo) -> Option<Arc<Remote>> {
        let (group, version) = if info.is_resource {
            (info.api_group.as_str(), info.api_version.as_str())
        } else {
            let path = info.path.strip_prefix("/openapi/v3").unwrap_or(&info.path);
            path.strip_prefix("/apis/")?.split_once('/')?
        };
        let all = self.0.remotes.by_name.read();
        if all.is_empty() {
            return None;
        }
        all.get(&format!("{version}.{group}")).cloned()
    }

    /// Proxies a request to its extension server.
    pub(crate) async fn answer(&self, request: ApiRequest) -> Response {
        let Some(remote) = self.find(&request.info) else {
            return exchange::text(StatusCode::NOT_FOUND, "404 page not found\n");
        };
        if !remote.is_available {
            return exchange::text(StatusCode::SERVICE_UNAVAILABLE, "service unavailable\n");
        }
        let destination = match &remote.destination {
            Ok(destination) => destination,
            Err(why) => {
                return exchange::text(StatusCode::INTERNAL_SERVER_ERROR, format!("{why}\n"));
            }
        };
        let ApiRequest { info, user, method, headers, body, upgrade, .. } = request;
        let protocol = headers.get(header::UPGRADE).cloned();
        let mut forwarded = match forwarded(&info, &user, method, headers, body) {
            Ok(forwarded) => forwarded,
            Err(why) => return exchange::text(StatusCode::BAD_REQUEST, format!("{why}\n")),
        };
        let change = upgrade.zip(protocol);
        if let Some((_, protocol)) = &change {
            forward::set_upgrade(forwarded.headers_mut(), protocol.clone());
        }
        match (destination.forward(&*self.0.registry, forwarded).await, change) {
            (Ok(response), Some((client, _)))
                if response.status() == StatusCode::SWITCHING_PROTOCOLS =>
            {
                forward::join(client, response, self.0.registry.shutdown(), ())
            }
            (Ok(response), _) => forward::answer(response),
            (Err(why), _) => {
                let text = format!("error trying to reach service: {why}\n");
                exchange::text(StatusCode::SERVICE_UNAVAILABLE, text)
            }
        }
    }
}

/// The request as the other server gets it.
fn forwarded(
    info: &RequestInfo,
    user: &User,
    method: Method,
    mut headers: HeaderMap,
    body: RequestBody,
) -> Result<Request<RequestBody>, InvalidUri> {
    let mut target = utf8_percent_encode(&info.path, PATH_ESCAPES).to_string();
    if !info.query.pairs().is_empty() {
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.extend_pairs(info.query.pairs());
        target = format!("{target}?{}", query.finish());
    }
    forward::strip(&mut headers);
    set_identity_headers(&mut headers, user);
    let mut request = Request::new(body);
    *request.method_mut() = method;
    // Escaping can make the URI too long.
    *request.uri_mut() = target.parse()?;
    *request.headers_mut() = headers;
    Ok(request)
}

/// Sets the `X-Remote-*` headers.
fn set_identity_headers(headers: &mut HeaderMap, user: &User) {
    let mut append = |name: &str, value: &str| {
        if let (Ok(name), Ok(value)) =
            (HeaderName::from_bytes(name.as_bytes()), HeaderValue::from_bytes(value.as_bytes()))
        {
            headers.append(name, value);
        }
    };
    append("x-remote-user", &user.name);
    if !user.uid.is_empty() {
        append("x-remote-uid", &user.uid);
    }
    for group in &user.groups {
        append("x-remote-group", group);
    }
    for (key, values) in &user.extra {
        let name = utf8_percent_encode(key, HEADER_ESCAPES);
        let name = format!("x-remote-extra-{}", name.to_string().to_lowercase());
        for value in values {
            append(&name, value);
        }
    }
}

/// A GET as the aggregator's own user.
fn own_request(path: &str) -> Result<Request<RequestBody>, InvalidUri> {
    let user = User { name: OWN_USER.into(), groups: vec![MASTERS.into()], ..User::default() };
    let info = RequestInfo { path: path.into(), ..RequestInfo::default() };
    let mut headers = HeaderMap::new();
    headers.insert(header::ACCEPT, HeaderValue::from_static("application/json"));
    forwarded(&info, &user, Method::GET, headers, body::full(""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_beyond_ascii_reach_the_other_server() {
        let user =
            User { name: "길동".into(), groups: vec!["équipe".into()], ..User::default() };
        let mut headers = HeaderMap::new();
        set_identity_headers(&mut headers, &user);
        assert_eq!(headers["x-remote-user"], "길동");
        assert_eq!(headers["x-remote-group"], "équipe");
    }

    #[test]
    fn a_request_is_proxied_with_identity_headers_added() {
        let info =
            RequestInfo::parse(&Method::GET, "/apis/a.b/v1/x/a%20b", Some("watch=1&l=a%3Db"));
        let user = User {
            name: "alice".into(),
            groups: vec!["a".into(), "b".into()],
            extra: BTreeMap::from([("x/y".into(), vec!["1".into()])]),
            ..User::default()
        };
        let mut headers = HeaderMap::new();
        headers.insert(header::ACCEPT, HeaderValue::from_static("x"));
        headers.insert(header::HOST, HeaderValue::from_static("here"));
        let request =
            forwarded(&info.unwrap(), &user, Method::GET, headers, body::full("")).unwrap();
        assert_eq!(request.uri(), "/apis/a.b/v1/x/a%20b?watch=1&l=a%3Db");
        let shown: Vec<_> = request
            .headers()
            .iter()
            .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()))
            .collect();
        assert_eq!(
            shown,
            [
                "accept: x",
                "x-remote-user: alice",
                "x-remote-group: a",
                "x-remote-group: b",
                "x-remote-extra-x%2fy: 1"
            ]
        );
        let long =
            RequestInfo { path: format!("/apis/{}", "<".repeat(40_000)), ..Default::default() };
        let refused = forwarded(&long, &user, Method::GET, HeaderMap::new(), body::full(""));
        assert!(refused.is_err(), "it is not the request for another path");
    }
}
