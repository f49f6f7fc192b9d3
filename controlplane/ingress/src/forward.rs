//! Handles one request: routing, redirects, access rules, proxying, and upgrades such as WebSocket.

mod admit;
mod https;
mod passthrough;
mod subrequest;

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Method, Request, Response, StatusCode, Version};
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use kijabi_common::clock;
use kijabi_common::tasks::{self, Shutdown};
use parking_lot::RwLock;

use self::admit::Edits;
use crate::annotations::Settings;
use crate::backends::Backends;
use crate::body::{self, Body, BoxError};
use crate::buffer::Buffers;
use crate::certificates::Certificates;
use crate::class::ClassSettings;
use crate::connection::{Origin, Permit};
use crate::failure::Failure;
use crate::headers::{self, Host};
use crate::limits::{CONNECT_TIMEOUT, HOPS_MAX, RESPONSE_TIMEOUT};
use crate::metrics::Meter;
use crate::path::{self, Path};
use crate::proxies;
use crate::request_line::BodyWasRead;
use crate::routes::{Found, Routes};
use crate::site::Rule;
use crate::snippet::{self, Edit, Operation};
use crate::target::Protocol;
use crate::template::{REQUEST_ID, Template, Values};
use crate::upstream::{Call, Upstream};

const NAME: HeaderValue = HeaderValue::from_static("kijabi");
const HSTS: HeaderValue = HeaderValue::from_static("max-age=31536000; includeSubDomains");
/// Marks requests to external names, which may lead back here (RFC 8586).
const LOOP: &str = "cdn-loop";

/// A request's parsed host and path.
struct RequestInfo<'a> {
    host: Host,
    path: Path<'a>,
    uri: &'a http::Uri,
    from: &'a Origin,
}

impl RequestInfo<'_> {
    /// Whether a response redirects to this very URL, with no cookie that could end the loop.
    fn is_repeated_by(&self, response: &Response<Body>) -> bool {
        let (headers, uri) = (response.headers(), self.request_uri());
        response.status().is_redirection()
            && !headers.contains_key(header::SET_COOKIE)
            && headers.get(header::LOCATION).is_some_and(|it| {
                it == uri || *it == format!("{}://{}{uri}", self.from.scheme(), self.host.given)
            })
    }

    /// The path without dot segments, and the query.
    fn sent_uri(&self) -> Cow<'_, str> {
        match self.uri.query() {
            None => Cow::Borrowed(&*self.path.sent),
            Some(_) if self.request_uri().split('?').next() == Some(&*self.path.sent) => {
                self.request_uri().into()
            }
            Some(query) => format!("{}?{query}", self.path.sent).into(),
        }
    }

    fn values<'a>(
        &'a self,
        rule: &'a Rule,
        uri: &'a str,
        parts: &'a Parts,
        answer: &'a HeaderMap,
    ) -> Values<'a> {
        Values {
            ingress: &rule.site.key,
            service: rule.target.as_ref().map_or("", |it| &it.service.name),
            service_port: rule.target.as_ref().map(|it| &it.port as _),
            scheme: self.from.scheme(),
            host: &self.host.name,
            authority: &self.host.given,
            port: self.from.port,
            uri,
            method: &parts.method,
            client: self.from.client,
            headers: &parts.headers,
            answer,
        }
    }

    /// A snippet's edits, where no authentication service is asked.
    fn expand(
        &self,
        rule: &Rule,
        parts: &Parts,
        edits: &[Edit<Template>],
    ) -> Result<Vec<Edit>, Failure> {
        let (uri, none) = (self.sent_uri(), HeaderMap::new());
        snippet::expand(edits, &self.values(rule, &uri, parts, &none)).ok_or(Failure::LONG_HEADER)
    }

    fn request_uri(&self) -> &str {
        self.uri.path_and_query().map_or("/", http::uri::PathAndQuery::as_str)
    }
}

type Answer = Result<Response<Body>, Failure>;

/// Routes requests and proxies them to backends.
#[derive(Debug)]
pub(crate) struct Forwarder {
    routes: RwLock<Arc<Routes>>,
    backends: Backends,
    certificates: Arc<Certificates>,
    upstream: Upstream,
    buffers: Buffers,
    https_port: u16,
    /// Counts the requests that no Ingress has a rule for.
    unmatched: Arc<Meter>,
    shutdown: Shutdown,
}

impl Forwarder {
    pub(crate) fn new(
        backends: Backends,
        certificates: Arc<Certificates>,
        https_port: u16,
        shutdown: Shutdown,
    ) -> Self {
        let (routes, upstream) = (RwLock::default(), Upstream::new(backends.clone()));
        let unmatched = Meter::new(kijabi_client::Key::default());
        let buffers = Buffers::new();
        Self { routes, backends, certificates, upstream, buffers, https_port, unmatched, shutdown }
    }

    pub(crate) fn follow(&self, routes: Routes) {
        *self.routes.write() = Arc::new(routes);
    }

    pub(crate) fn class(&self) -> Arc<ClassSettings> {
        self.routes.read().class.clone()
    }

    pub(crate) async fn answer(
        &self,
        request: Request<Incoming>,
        mut from: Origin,
    ) -> Response<Body> {
        let (began, routes) = (clock::now(), self.routes.read().clone());
        let (parts, body) = request.into_parts();
        let uri = parts.uri.clone();
        let (mut edits, mut is_strict) = (Edits::default(), false);
        let class = &routes.class;
        let checked =
            proxies::apply_headers(&mut from, &parts.headers, &class.forwarded_headers_from);
        let routed = checked.and_then(|()| Host::of(&parts)).and_then(|host| {
            is_strict = from.is_tls
                && class.sends_hsts
                && self.certificates.is_certified(&host.name, &routes);
            if parts.method == Method::CONNECT {
                return Err(Failure::BadRequest("CONNECT is not supported"));
            }
            headers::check_coding(&parts.headers)?;
            let path = Path::parse(uri.path()).map_err(Failure::BadRequest)?;
            let found = routes.find(&host.name, &path).ok_or(Failure::NoRule)?;
            Ok((RequestInfo { host, path, uri: &uri, from: &from }, found))
        });
        let (meter, answer) = match routed {
            Ok((asked, found)) => {
                (&found.rule.site.meter, self.serve(&asked, &found, parts, body, &mut edits).await)
            }
            Err(failure) => (&self.unmatched, Err(failure)),
        };
        let (mut response, cause) = match answer {
            Ok(response) => (response, ""),
            Err(failure) => {
                tracing::debug!(%failure, client = %from.client, "a request to an Ingress failed");
                (failed(&failure), failure.class().1)
            }
        };
        // Only the backend's headers are hidden, not those that are added here.
        let hidden: Vec<Edit> =
            edits.response.extract_if(.., |it| it.operation == Operation::Hide).collect();
        snippet::apply(&hidden, response.headers_mut(), None);
        response.headers_mut().entry(header::SERVER).or_insert(NAME);
        if is_strict {
            response.headers_mut().entry(header::STRICT_TRANSPORT_SECURITY).or_insert(HSTS);
        }
        let status = response.status();
        edits.response.append(&mut edits.cors);
        edits.response.sort_by_key(|it| it.operation);
        snippet::apply(&edits.response, response.headers_mut(), Some(status));
        meter.count(status, cause, began.elapsed());
        response
    }

    async fn serve(
        &self,
        asked: &RequestInfo<'_>,
        found: &Found<'_>,
        mut parts: Parts,
        body: Incoming,
        edits: &mut Edits,
    ) -> Answer {
        if let Some(site) = found.guards.iter().find(|site| site.is_refused()) {
            return Err(Failure::Refused(site.key.clone()));
        }
        let rule = found.rule;
        headers::join_cookies(&mut parts.headers);
        parts.headers.entry(REQUEST_ID).or_insert_with(headers::request_id);
        let (settings, origin) = (&rule.site.settings, parts.headers.get(header::ORIGIN));
        edits.cors = settings.cors.as_ref().and_then(|it| it.edits(origin)).unwrap_or_default();
        // A preflight has no credentials, and no password is asked for without TLS.
        let early = if parts.method == Method::OPTIONS && !edits.cors.is_empty() {
            let mut response = Response::new(body::full(""));
            *response.status_mut() = StatusCode::NO_CONTENT;
            Some(Ok(response))
        } else {
            self.https_location(asked, found)
                .map(|it| redirect(StatusCode::PERMANENT_REDIRECT, &it))
        };
        if let Some(answer) = early {
            edits.response = asked.expand(rule, &parts, &settings.snippet.response)?;
            return answer;
        }
        if !found.guards.is_empty() || !rule.site.settings.snippet.is_empty() {
            // Boxed, so that plain requests do not carry its state.
            let admitted = Box::pin(self.admit(asked, found, &parts, edits)).await;
            admitted.inspect_err(|failure| rule.outcomes.count(Err(failure)))?;
        }
        self.deliver(asked, rule, parts, body.map_err(BoxError::from).boxed(), &edits.request).await
    }

    /// Redirects or proxies a request that has been admitted.
    async fn deliver(
        &self,
        asked: &RequestInfo<'_>,
        rule: &Rule,
        mut parts: Parts,
        body: Body,
        edits: &[Edit],
    ) -> Answer {
        let settings = &rule.site.settings;
        if let Some((code, location)) = redirection(asked, settings) {
            return redirect(code, &location);
        }
        let uri = match settings.rewrite.as_ref().filter(|_| rule.pattern.rewrites) {
            Some(rewrite) => {
                let regex = rule.pattern.regex.as_ref();
                let captures = regex.and_then(|regex| regex.captures(&asked.path.normal));
                let uri = rewrite.apply(captures.as_ref(), asked.uri.query());
                if rewrite.is_redirect() {
                    return redirect(StatusCode::FOUND, &uri);
                }
                // A capture may begin or end in the middle of a segment.
                let new_path = path::decode(uri.split('?').next().unwrap_or_default().as_bytes());
                path::lenient(&new_path)
                    .ok_or(Failure::BadRequest("the rewritten path has a dot segment"))?;
                uri.into()
            }
            None => asked.sent_uri(),
        };
        parts.uri = match asked.uri.path_and_query().filter(|it| it.as_str() == uri) {
            Some(same) => same.clone().into(),
            None => uri.parse().map_err(|_| Failure::BadRequest("the path is too long"))?,
        };
        let is_get = parts.method == Method::GET;
        let answer = self.proxy(asked, rule, parts, body, edits).await;
        match &answer {
            Ok(it) if is_get && asked.is_repeated_by(it) => {
                rule.outcomes.count_failure(Ok(it.status()));
            }
            _ => rule.outcomes.count(answer.as_ref().map(Response::status)),
        }
        answer
    }

    async fn proxy(
        &self,
        asked: &RequestInfo<'_>,
        rule: &Rule,
        mut parts: Parts,
        mut body: Body,
        edits: &[Edit],
    ) -> Answer {
        let settings = &rule.site.settings;
        if let Some(max) = settings.body_bytes_max.filter(|max| body.size_hint().lower() > *max) {
            return Err(Failure::TooLarge(max));
        }
        let target = rule.target.as_ref().ok_or(Failure::NotAService)?;
        let mut endpoints = self.backends.find(target)?;
        let usual = Protocol { is_tls: false, is_http2: endpoints.speaks_http2 };
        let mut protocol = settings.protocol.unwrap_or(usual);
        protocol.is_tls |= settings.follows_scheme && asked.from.is_tls;
        let client = prepare(&mut parts);
        let has_body = !body.is_end_stream();
        // As in nginx, gRPC always streams.
        if has_body && !protocol.is_http2 {
            if settings.buffers_requests != Some(false) {
                body = Box::pin(self.buffers.read(body, asked.from.client, settings)).await?;
                // An upload can outlast a rollout.
                endpoints = self.backends.find(target)?;
            }
            headers::frame(&mut parts.headers, body.size_hint().exact());
        }
        if endpoints.is_external {
            count_hop(&mut parts.headers)?;
        }
        let (body, progress) = body::upload(body, settings.body_bytes_max);
        let call = Call {
            client: asked.from.client,
            is_idempotent: !matches!(parts.method.as_str(), "POST" | "PATCH" | "LOCK"),
            request: &|body| outgoing(&parts, asked, settings, edits, body),
            service: &target.service,
            endpoints: &endpoints,
            protocol,
            connect_timeout: settings.connect_timeout.unwrap_or(CONNECT_TIMEOUT),
            send_timeout: settings.effective_send_timeout(),
            read_timeout: settings.read_timeout.unwrap_or(RESPONSE_TIMEOUT),
            progress: &progress,
        };
        let mut response = self.ask(&call, body, settings).await?;
        if has_body && progress.is_sent.load(Ordering::Relaxed) {
            response.extensions_mut().insert(BodyWasRead);
        }
        self.client_response(response, client, asked, &target.service, settings)
    }

    /// Prepares a backend's response for the client. `client` is set if it requested an upgrade.
    fn client_response(
        &self,
        mut response: Response<Body>,
        client: Option<OnUpgrade>,
        asked: &RequestInfo<'_>,
        service: &kijabi_client::Key,
        settings: &Settings,
    ) -> Answer {
        *response.version_mut() = Version::HTTP_11;
        let upgrade = response.headers().get(header::UPGRADE).cloned();
        headers::strip(response.headers_mut());
        headers::keep_one_length(response.headers_mut());
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Ok(response.map(|body| body::download(body, settings.read_timeout)));
        }
        let unasked = || Failure::BadAnswer(service.clone(), "an unasked upgrade".to_owned());
        let joined = join(
            client.ok_or_else(unasked)?,
            hyper::upgrade::on(&mut response),
            asked.from.permit.clone(),
        );
        tasks::spawn_until("ingress-stream", self.shutdown.clone(), joined);
        headers::upgrade(response.headers_mut(), upgrade);
        Ok(response.map(|_| body::full("")))
    }

    /// The head of the response, unless the request's body is at fault.
    async fn ask(&self, call: &Call<'_>, body: Body, settings: &Settings) -> Answer {
        let (answered, progress) = (self.upstream.ask(call, body).await, call.progress);
        if progress.is_too_large.load(Ordering::Relaxed) {
            return Err(Failure::TooLarge(settings.body_bytes_max.unwrap_or_default()));
        }
        if answered.is_err() && progress.is_broken.load(Ordering::Relaxed) {
            return Err(Failure::INCOMPLETE);
        }
        answered
    }
}

fn count_hop(headers: &mut HeaderMap) -> Result<(), Failure> {
    if headers.get_all(LOOP).iter().filter(|it| *it == NAME).count() >= HOPS_MAX {
        return Err(Failure::Loop);
    }
    headers.append(LOOP, NAME);
    Ok(())
}

/// The redirect that the annotations ask for, other than to HTTPS.
fn redirection(asked: &RequestInfo<'_>, settings: &Settings) -> Option<(StatusCode, String)> {
    if let Some(root) = settings.app_root.as_ref().filter(|_| asked.path.normal == b"/") {
        let location = format!("{}://{}{root}", asked.from.scheme(), asked.host.given);
        return Some((StatusCode::FOUND, location));
    }
    [(&settings.temporal, StatusCode::FOUND), (&settings.permanent, StatusCode::MOVED_PERMANENTLY)]
        .into_iter()
        .find_map(|(redirect, usual)| {
            let location = redirect.url.as_ref()?.replacen("$request_uri", asked.request_uri(), 1);
            Some((redirect.code.unwrap_or(usual), location))
        })
}

/// Strips hop-by-hop headers. Returns the client's upgrade handle if it requests one.
fn prepare(parts: &mut Parts) -> Option<OnUpgrade> {
    // After an upgrade to HTTP/2 the client could ask the backend for any path unchecked.
    let is_http2 = |it: &HeaderValue| {
        let offered = it.to_str().unwrap_or("h2").to_ascii_lowercase();
        offered.split(',').map(str::trim).any(|it| it.starts_with("h2") || it.starts_with("http/"))
    };
    let upgrade = parts.headers.get(header::UPGRADE).cloned();
    let upgrade = upgrade.filter(|it| parts.version == Version::HTTP_11 && !is_http2(it));
    let client = parts.extensions.remove::<OnUpgrade>().filter(|_| upgrade.is_some());
    headers::strip(&mut parts.headers);
    // hyper answers it when the body is first read.
    parts.headers.remove(header::EXPECT);
    headers::upgrade(&mut parts.headers, upgrade);
    client
}

/// Builds the upstream request.
fn outgoing(
    parts: &Parts,
    asked: &RequestInfo<'_>,
    settings: &Settings,
    edits: &[Edit],
    body: Body,
) -> Request<Body> {
    let mut request = Request::new(body);
    (*request.method_mut(), *request.uri_mut()) = (parts.method.clone(), parts.uri.clone());
    // They hold the client's spelling of header names.
    request.extensions_mut().clone_from(&parts.extensions);
    let headers = request.headers_mut();
    *headers = headers::with_forwarded(&parts.headers, &asked.host.given, asked.from);
    if let Some(host) = &settings.upstream_host {
        headers.insert(header::HOST, host.clone());
    }
    if let Some(prefix) = &settings.forwarded_prefix {
        headers.insert("x-forwarded-prefix", prefix.clone());
    }
    snippet::apply(edits, headers, None);
    request
}

/// Copies both ways until either side closes.
async fn join(client: OnUpgrade, server: OnUpgrade, _permit: Arc<Permit>) {
    let (Ok(client), Ok(server)) = tokio::join!(client, server) else { return };
    let (mut client, mut server) = (TokioIo::new(client), TokioIo::new(server));
    if let Err(error) = tokio::io::copy_bidirectional(&mut client, &mut server).await {
        tracing::debug!(%error, "a stream with a service ended");
    }
}

fn redirect(code: StatusCode, location: &str) -> Answer {
    let response = Response::builder().status(code).header(header::LOCATION, location.as_bytes());
    response.body(body::full("")).map_err(|_| Failure::BadRequest("the path is malformed"))
}

fn failed(failure: &Failure) -> Response<Body> {
    let mut response = Response::new(body::full(format!("{failure}\n")));
    *response.status_mut() = failure.class().0;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    if let Failure::SignIn(location) = failure {
        headers.insert(header::LOCATION, location.clone());
    }
    if let Failure::Unauthorized(realm) = failure {
        let realm = realm.replace(|it: char| it.is_control() || matches!(it, '"' | '\\'), "");
        if let Ok(challenge) =
            HeaderValue::from_bytes(format!("Basic realm=\"{realm}\"").as_bytes())
        {
            headers.insert(header::WWW_AUTHENTICATE, challenge);
        }
    }
    response
}
