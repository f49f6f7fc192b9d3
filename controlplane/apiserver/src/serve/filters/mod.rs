//! The filter chain, in kube-apiserver's order: panic recovery, request info, authentication,
//! impersonation, priority and fairness, authorization, timeout.
//!
//! Its own rejections get the same headers as handlers' responses, so every response has an audit
//! ID.

mod compress;
mod decorate;
pub(crate) mod delivery;
mod inflight;

use std::sync::Arc;
use std::time::Duration;

use http::{StatusCode, header};
use kijabi_common::clock;
use kijabi_common::panics::{self, Panic};
use kijabi_common::tasks::Shutdown;
use kijabi_net::head;

use crate::backend::metrics::Metrics;
use crate::base::body::RequestBody;
use crate::base::exchange::{self, ApiRequest, AuditLevel, Response, Warnings};
use crate::base::failures::Source;
use crate::base::request::RequestInfo;
use crate::base::status::ApiError;
use crate::base::streamed::Collection;
use crate::base::user::{PeerIdentity, User};
use crate::endpoints::negotiate;
use crate::endpoints::router::Router;
use crate::history::HistoryRoutes;
use crate::security::audit::{Audit, ClientAddress, Record, RequestMetadata};
use crate::security::authn::Authenticator;
use crate::security::authz::Authorizer;
use crate::security::impersonation;
use crate::serve::flowcontrol::{Admitted, FlowControl};

pub(crate) use inflight::InFlight;

/// The filter chain and the router behind it.
pub(crate) struct Filters {
    /// Authenticates requests.
    pub(crate) authenticator: Authenticator,
    /// Authorizes requests.
    pub(crate) authorizer: Authorizer,
    /// The audit log, if one is configured.
    pub(crate) audit: Option<Arc<Audit>>,
    /// API Priority and Fairness.
    pub(crate) flow: FlowControl,
    /// Counts requests in flight.
    pub(crate) in_flight: InFlight,
    /// How long a request may take, unless it is long-running.
    pub(crate) request_timeout: Duration,
    /// Request metrics.
    pub(crate) metrics: Arc<Metrics>,
    /// Where requests go.
    pub(crate) router: Router,
    /// Ends open streams when the server stops.
    pub(crate) shutdown: Shutdown,
}

/// HTTP/2 has the host in the URI, not in a header.
fn fill_in_host(parts: &mut http::request::Parts) {
    if let Some(authority) = parts.uri.authority()
        && let Ok(host) = header::HeaderValue::from_str(authority.as_str())
    {
        parts.headers.entry(header::HOST).or_insert(host);
    }
}

impl Filters {
    /// Answers one request of a connection.
    pub(crate) async fn serve(
        &self,
        peer: &PeerIdentity,
        request: http::Request<RequestBody>,
    ) -> Response {
        let started = clock::now();
        let (mut parts, body) = request.into_parts();
        let audit_id = decorate::audit_id(&parts.headers);
        let method = parts.method.clone();
        let accept = parts.headers.get(header::ACCEPT).cloned();
        let takes_gzip = compress::accepts_gzip(&parts.headers);
        let warnings = Warnings::default();
        warnings.caller().address = parts.extensions.get::<ClientAddress>().map(|it| it.0);
        fill_in_host(&mut parts);
        let metadata = self.audit.as_ref().map(|_| {
            let id = audit_id.to_str().unwrap_or_default();
            RequestMetadata::new(id, &parts.uri, &parts.headers, parts.extensions.get().copied())
        });
        let mut audit_context = AuditContext { metadata, record: None, notes: warnings.clone() };
        let mut seats = None;
        let parsed = RequestInfo::parse(&parts.method, parts.uri.path(), parts.uri.query());
        let (response, info) = match parsed {
            Ok(info) => {
                let request = ApiRequest {
                    info: info.clone(),
                    user: User::anonymous(),
                    method: parts.method,
                    headers: parts.headers,
                    body,
                    warnings: warnings.clone(),
                    upgrade: parts.extensions.remove(),
                };
                let admitted = self.check(peer, &info, request, &mut audit_context, &mut seats);
                let response = match panics::catch_async("request", admitted).await {
                    Ok(answer) => answer.unwrap_or_else(|error| exchange::error(&error)),
                    Err(panic) => panicked(&panic, &info, &mut audit_context),
                };
                (response, info)
            }
            Err(error) => {
                let refused = ApiError::bad_request(error.to_string());
                (exchange::error(&refused), RequestInfo::default())
            }
        };
        let response = match audit_context.record.take() {
            Some(record) => record.answered(&warnings, info.is_long_running(), response).await,
            None => response,
        };
        let annotations = warnings.take_annotations();
        if !annotations.is_empty() {
            tracing::debug!(?audit_id, path = %info.path, ?annotations, "audit annotations");
        }
        let served = self.router.serves(&info);
        let took = started.elapsed();
        self.metrics.finished(&info, served, response.status().as_u16(), took);
        Metrics::observe_sli(&info, served, took.saturating_sub(warnings.waiting()));
        let response = negotiate::error_as_accepted(response, accept.as_ref());
        let mut response = decorate::decorate(response, &audit_id, &warnings);
        if takes_gzip && !(info.is_long_running() && Collection::is_in(&response)) {
            response = compress::compressed(response).await;
        }
        response = head::response_to(&method, response);
        response = self.end_at_shutdown(response, &info, served);
        match seats {
            Some(seats) => delivery::paced(response, seats, self.request_timeout),
            None => response,
        }
    }

    /// Counts a long-running response as an open stream, and ends it when the server stops.
    fn end_at_shutdown(&self, response: Response, info: &RequestInfo, served: bool) -> Response {
        if !info.is_long_running() || !response.status().is_success() {
            return response;
        }
        let open = self.metrics.open_stream(info, served);
        decorate::end_with(response, self.shutdown.clone(), open, info.verb == "watch")
    }

    /// A response that has yet to be encoded leaves its seats in `seats`.
    async fn check(
        &self,
        peer: &PeerIdentity,
        info: &RequestInfo,
        mut request: ApiRequest,
        audit_context: &mut AuditContext,
        seats: &mut Option<Admitted>,
    ) -> Result<Response, ApiError> {
        request.user = self.authenticate(peer, &mut request, audit_context).await?;
        if info.is_long_running() && info.verb != "watch" {
            return self.answer(info, request).await;
        }
        let admitted = match request.warnings.wait(self.flow.enter(info, &request.user)).await {
            Ok(admitted) => admitted,
            Err(refusal) => {
                self.in_flight.count_dropped(info, &self.metrics);
                return Ok(refusal);
            }
        };
        let _counted = self.in_flight.enter(info, &self.metrics);
        let client = (info.path == crate::endpoints::issuer::CA_PATH)
            .then(|| request.warnings.caller().address);
        let answer = self.answer(info, request).await;
        let mut answer = answer.unwrap_or_else(|error| exchange::error(&error));
        admitted.mark(&mut answer);
        *seats = Collection::is_in(&answer).then_some(admitted);
        // A machine that joins learns from it whether it is behind NAT.
        if let Some(seen) = client.flatten().and_then(|it| it.ip().to_string().parse().ok()) {
            answer.headers_mut().insert("x-kijabi-client-address", seen);
        }
        Ok(answer)
    }

    /// Authorizes a dispatched request, and routes it within its timeout.
    async fn answer(&self, info: &RequestInfo, request: ApiRequest) -> Result<Response, ApiError> {
        // The history authorizes each object itself.
        let is_deferred = HistoryRoutes::answers(&request.info) && !request.user.is_anonymous();
        // Every node and joining machine needs the CAs, whatever roles the cluster has.
        let is_open =
            request.info.path == crate::endpoints::issuer::CA_PATH && !request.user.is_anonymous();
        let allowed = if is_deferred || is_open {
            Ok(())
        } else {
            self.authorizer.authorize(&request.user, &request.info).await
        };
        if request.warnings.is_audited() {
            let reason = self.authorizer.reason(&request.user, &request.info);
            if !is_deferred {
                request.warnings.decided(allowed.is_ok());
            }
            request.warnings.annotate("authorization.k8s.io/reason", reason.unwrap_or_default());
        }
        if let Err(error) = allowed {
            if error.code() == 403 {
                self.router.history.failures.own.of_request(
                    Source::Authorization,
                    &request.user,
                    info,
                    &error.status().message,
                );
            }
            return Err(error);
        }
        if info.is_long_running() {
            return Ok(self.router.route(request).await);
        }
        let limit = requested_timeout(info)?.unwrap_or(Duration::MAX).min(self.request_timeout);
        match tokio::time::timeout(limit, self.router.route(request)).await {
            Ok(response) => Ok(response),
            Err(_) => {
                self.metrics.timed_out(info, self.router.serves(info));
                Err(ApiError::timeout("request did not complete within the allotted timeout", 0))
            }
        }
    }

    async fn authenticate(
        &self,
        peer: &PeerIdentity,
        request: &mut ApiRequest,
        audit_context: &mut AuditContext,
    ) -> Result<User, ApiError> {
        let (info, headers) = (&request.info, &mut request.headers);
        let user = self.authenticator.authenticate(peer, info, headers).await;
        if let Some((audit, metadata)) = self.audit.as_ref().zip(audit_context.metadata.as_ref()) {
            let unknown = User::default();
            let resource = self.router.history.audited_as(info, user.as_ref().ok()).await;
            audit_context.record =
                audit.begin(metadata, info, resource.as_ref(), user.as_ref().unwrap_or(&unknown));
        }
        let user = user?;
        let is_whole = audit_context.record.as_ref().map(Record::wants_request);
        request.warnings.audit(match is_whole {
            None => AuditLevel::None,
            Some(false) => AuditLevel::Metadata,
            Some(true) => AuditLevel::Object,
        });
        if headers.contains_key(impersonation::USER) {
            request.warnings.caller().impersonator = Some(user.name.clone());
        }
        let own = audit_context.record.as_ref().map(|_| user.clone());
        let user = impersonation::impersonate(&self.authorizer, user, headers, Some(info)).await?;
        if let Some(record) = audit_context.record.as_mut().filter(|_| own.as_ref() != Some(&user))
        {
            record.impersonated(&user);
        }
        Ok(user)
    }
}

/// The parameter `timeout`. Zero is none.
fn requested_timeout(info: &RequestInfo) -> Result<Option<Duration>, ApiError> {
    let Some(text) = info.query.get("timeout").filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let nanos = kijabi_duration::parse_nanos(text).map_err(|why| {
        ApiError::bad_request(format!("invalid timeout specified in the request URL - {why}"))
    })?;
    Ok(u64::try_from(nanos).ok().filter(|nanos| *nanos > 0).map(Duration::from_nanos))
}

/// A request's audit state. Dropping it logs a request that the client abandoned.
struct AuditContext {
    metadata: Option<RequestMetadata>,
    record: Option<Record>,
    notes: Warnings,
}

impl Drop for AuditContext {
    fn drop(&mut self) {
        if let Some(record) = self.record.take() {
            record.abandoned(&self.notes);
        }
    }
}

fn panicked(panic: &Panic, info: &RequestInfo, audit_context: &mut AuditContext) -> Response {
    tracing::error!(verb = info.verb, path = %info.path, panic = panic.message(), "a handler panicked");
    if let Some(record) = audit_context.record.take() {
        record.panicked(panic.message());
    }
    exchange::text(
        StatusCode::INTERNAL_SERVER_ERROR,
        "This request caused apiserver to panic. Look in the logs for details.\n",
    )
}
