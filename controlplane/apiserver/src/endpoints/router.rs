//! Routes an authorized request to a resource handler or a non-resource endpoint.
//!
//! An unknown group gets a plain text 404, and an unknown version or resource of a known group a
//! Status. Clients tell these apart.

use std::sync::Arc;

use http::{HeaderMap, Method, StatusCode};
use serde_json::json;

use crate::backend::metrics::Metrics;
use crate::backend::registry::Registry;
use crate::base::exchange::{self, ApiRequest, ResourceHandler, Response, is_websocket};
use crate::base::failures::Source;
use crate::base::request::RequestInfo;
use crate::base::status::ApiError;
use crate::base::version::version_at;
use crate::endpoints::aggregation::Aggregation;
use crate::endpoints::connect::{Connections, websocket};
use crate::endpoints::discovery::{Apis, Discovery};
use crate::endpoints::health::Health;
use crate::endpoints::issuer::Issuer;
use crate::endpoints::logs::Logs;
use crate::endpoints::openapi::OpenApi;
use crate::endpoints::zpages::Pages;
use crate::history::HistoryRoutes;

/// The routes.
pub(crate) struct Router {
    /// The served resources.
    pub(crate) kinds: Arc<Registry>,
    /// Proxies to extension API servers.
    pub(crate) aggregation: Aggregation,
    /// Serves resources.
    pub(crate) resources: Arc<dyn ResourceHandler>,
    /// Fetches logs.
    pub(crate) logs: Logs,
    /// Serves exec, attach, port forwarding and proxies.
    pub(crate) connections: Connections,
    /// Serves `/api` and `/apis`.
    pub(crate) discovery: Discovery,
    /// Serves `/openapi`.
    pub(crate) openapi: OpenApi,
    /// Serves OIDC discovery.
    pub(crate) issuer: Issuer,
    /// Serves `/history`.
    pub(crate) history: HistoryRoutes,
    /// Serves the health checks.
    pub(crate) health: Health,
    /// `/flagz` and `/statusz`.
    pub(crate) pages: Pages,
    /// Serves `/metrics`.
    pub(crate) metrics: Arc<Metrics>,
}

impl Router {
    /// Answers an admitted request. Rare routes are boxed, or every request would copy their state.
    pub(crate) async fn route(&self, request: ApiRequest) -> Response {
        if request.info.at.is_some() && !self.has_past(&request.info) {
            let why = "this is the cluster's past: stored objects can be read, and nothing else";
            return exchange::error(
                &ApiError::method_not_allowed().saying(why, "MethodNotAllowed"),
            );
        }
        if HistoryRoutes::answers(&request.info) {
            let answer = Box::pin(self.history.answer(request)).await;
            return answer.unwrap_or_else(|error| exchange::error(&error));
        }
        if !self.aggregation.is_loaded()
            && self.depends_on_extensions(&request.info)
            && !Box::pin(self.aggregation.wait_loaded()).await
        {
            return exchange::error(&ApiError::starting());
        }
        // The body is not `Sync`, so the request cannot be borrowed across an await.
        if self.aggregation.has(&request.info) {
            return Box::pin(self.aggregation.answer(request)).await;
        }
        let ApiRequest { info, method, headers, .. } = &request;
        if !info.is_resource {
            let (info, method, headers) = (info.clone(), method.clone(), headers.clone());
            drop(request);
            return Box::pin(self.document(&info, &method, &headers)).await;
        }
        if !self.serves(info) {
            let message = format!(
                "the server has no {} in {}/{}",
                info.resource, info.api_group, info.api_version
            );
            self.history.failures.own.of_request(Source::Unserved, &request.user, info, &message);
            return self.unknown(info);
        }
        if (&*info.api_group, &*info.resource, &*info.subresource) == ("", "pods", "log") {
            return Box::pin(self.logs.answer(request)).await;
        }
        if Connections::answers(info) {
            return Box::pin(self.connections.answer(request)).await;
        }
        if info.verb == "watch" && is_websocket(headers) {
            return self.watch_over_websocket(request).await;
        }
        self.resources.handle(request).await
    }

    /// Whether the answer would be wrong before definitions and APIServices have been read. Clients
    /// take a 404, or a gap in discovery, for a deletion.
    fn depends_on_extensions(&self, info: &RequestInfo) -> bool {
        (info.path.starts_with("/apis") || info.path.starts_with("/openapi/")) && !self.serves(info)
    }

    /// Whether a request is allowed under `/history/at/`. Discovery and reviews use the current
    /// state.
    fn has_past(&self, info: &RequestInfo) -> bool {
        let is_own_group =
            matches!(&*info.api_group, "authorization.k8s.io" | "authentication.k8s.io");
        let is_of_object =
            matches!(&*info.subresource, "" | "status") && !self.aggregation.has(info);
        is_own_group || info.is_read_only() && (!info.is_resource || is_of_object)
    }

    async fn watch_over_websocket(&self, mut request: ApiRequest) -> Response {
        let (headers, client) = (request.headers.clone(), request.upgrade.take());
        let watch = self.resources.handle(request).await;
        let Some(client) = client.filter(|_| watch.status().is_success()) else { return watch };
        websocket::send_watch(&headers, client, watch, self.kinds.shutdown())
            .unwrap_or_else(|error| exchange::error(&error))
    }

    /// Whether the resource and subresource of a request are served.
    pub(crate) fn serves(&self, info: &RequestInfo) -> bool {
        let all = self.kinds.catalogue();
        all.lookup(&info.api_group, &info.api_version, &info.resource).is_some_and(|kind| {
            info.subresource.is_empty() || kind.subresource(&info.subresource).is_some()
        })
    }

    async fn document(&self, info: &RequestInfo, method: &Method, headers: &HeaderMap) -> Response {
        let (path, query) = (info.path.as_str(), &info.query);
        if let Some(response) = self.health.answer(path, query).await {
            return response;
        }
        let apis = Apis { kinds: self.kinds.catalogue(), remote: self.aggregation.described() };
        let failed = |error| Some(exchange::error(&error));
        let found = match path {
            "/" => Some(exchange::json(StatusCode::OK, &Self::index(&apis))),
            "/version" => {
                let _ = self.kinds.wait_for_level().await;
                Some(exchange::json(StatusCode::OK, &version_at(self.kinds.client().level())))
            }
            "/flagz" => Some(self.pages.flagz(headers)),
            "/statusz" => Some(self.pages.statusz(headers, self.kinds.client().level())),
            "/metrics" => Some(exchange::with_type(
                StatusCode::OK,
                "text/plain; version=0.0.4; charset=utf-8",
                self.metrics.render(),
            )),
            "/metrics/slis" => Some(exchange::with_type(
                StatusCode::OK,
                "text/plain; version=0.0.4; charset=utf-8",
                self.health.slis(),
            )),
            _ if path.starts_with("/api") => {
                self.discovery.answer(&apis, path, headers).await.unwrap_or_else(failed)
            }
            _ if path.starts_with("/openapi/") => {
                self.openapi.answer(&apis, path, query, headers).await.unwrap_or_else(failed)
            }
            _ => self.issuer.answer(path),
        };
        let Some(response) = found else { return self.unknown(info) };
        if !matches!(*method, Method::GET | Method::HEAD) {
            return exchange::error(&ApiError::method_not_allowed());
        }
        response
    }

    fn index(apis: &Apis) -> serde_json::Value {
        let mut paths = Discovery::paths(apis);
        let others = ["/healthz", "/livez", "/metrics", "/openapi/v2", "/openapi/v3", "/readyz"];
        paths.extend(others.map(str::to_owned));
        let others =
            ["/.well-known/openid-configuration", "/metrics/slis", "/openid/v1/jwks", "/version"];
        paths.extend(others.map(str::to_owned));
        paths.extend(["/flagz", "/statusz"].map(str::to_owned));
        paths.sort_unstable();
        json!({ "paths": paths })
    }

    /// 404 for a path that leads nowhere.
    fn unknown(&self, info: &RequestInfo) -> Response {
        let mut parts = info.path.trim_start_matches('/').split('/');
        let known_group = match (parts.next(), parts.next()) {
            (Some("api"), Some(_)) => true,
            (Some("apis"), Some(group)) => self.kinds.catalogue().in_group(group).next().is_some(),
            _ => false,
        };
        if known_group {
            return exchange::error(&ApiError::unknown_resource());
        }
        exchange::text(StatusCode::NOT_FOUND, "404 page not found\n")
    }
}
