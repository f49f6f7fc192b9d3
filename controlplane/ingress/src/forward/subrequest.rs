//! The request to the authentication service of `auth-url`: a Service, a host of this ingress, or a
//! server outside, which is subject to the same limits as an ExternalName.

use std::sync::Arc;

use http::request::Parts;
use http::{HeaderValue, Method, Request, Uri, header};
use http_body_util::BodyExt as _;

use super::{Answer, Forwarder, Origin, RequestInfo, count_hop};
use crate::backends::Endpoints;
use crate::external_auth::ExternalAuth;
use crate::failure::{Failure, NameError};
use crate::headers::{self, Host};
use crate::limits::{AUTH_BODY_WAIT_MAX, CONNECT_TIMEOUT, RESPONSE_TIMEOUT};
use crate::path::Path;
use crate::site::Site;
use crate::target::Protocol;
use crate::template::Values;
use crate::upstream::Call;
use crate::{access, body, snippet};

impl Forwarder {
    /// Returns the service's response head. Redirects are not followed.
    pub(super) async fn call_auth_service(
        &self,
        asked: &RequestInfo<'_>,
        site: &Site,
        auth: &ExternalAuth,
        values: &Values<'_>,
    ) -> Result<http::response::Parts, Failure> {
        let parts = subrequest(auth, values).ok_or(Failure::LONG_HEADER)?;
        let idle_timeout =
            site.settings.read_timeout.unwrap_or(RESPONSE_TIMEOUT).min(RESPONSE_TIMEOUT);
        let answer = tokio::time::timeout(idle_timeout, self.reach(asked, site, auth, parts)).await;
        let silent =
            |_| Failure::AuthService(format!("no answer within {} s", idle_timeout.as_secs()));
        let answer = answer.map_err(silent)?.map_err(|failure| match failure {
            Failure::AuthService(_) | Failure::Forbidden | Failure::Unauthorized(_) => failure,
            Failure::ExternalName(_, why) => Failure::AuthService(format!("its name {why}")),
            other => Failure::AuthService(other.to_string()),
        })?;
        let (head, mut body) = answer.into_parts();
        // The connection is kept only if the body is read.
        let reading = async { while let Some(Ok(_)) = body.frame().await {} };
        let _ = tokio::time::timeout(AUTH_BODY_WAIT_MAX, reading).await;
        Ok(head)
    }

    async fn reach(
        &self,
        asked: &RequestInfo<'_>,
        site: &Site,
        auth: &ExternalAuth,
        mut parts: Parts,
    ) -> Answer {
        let from = Origin {
            is_tls: auth.is_tls,
            is_https: auth.is_tls,
            forwarded_host: None,
            ..asked.from.clone()
        };
        // The client has chosen this name, so it is never resolved.
        let Some(host) = &auth.host else {
            return self.ask_own(&asked.host.name, &from, parts).await;
        };
        let usual = if auth.is_tls { 443 } else { 80 };
        let port = auth.port.unwrap_or(usual);
        let routes = self.routes.read().clone();
        let owner = routes.namespace_of(host).filter(|_| port == usual);
        let (service, endpoints) = match self.backends.named(host, port, &site.key.namespace)? {
            Some(target) => (target.service.clone(), self.backends.find(&target)?),
            None if owner == Some(site.key.namespace.as_str()) => {
                return self.ask_own(host, &from, parts).await;
            }
            None => (site.key.clone(), Arc::new(Endpoints::external(format!("{host}:{port}")))),
        };
        count_hop(&mut parts.headers)?;
        let (body, progress) = body::upload(body::full(""), None);
        let call = Call {
            client: from.client,
            is_idempotent: true,
            request: &|body| Request::from_parts(parts.clone(), body),
            service: &service,
            endpoints: &endpoints,
            protocol: Protocol { is_tls: auth.is_tls, is_http2: false },
            connect_timeout: CONNECT_TIMEOUT,
            send_timeout: RESPONSE_TIMEOUT,
            read_timeout: RESPONSE_TIMEOUT,
            progress: &progress,
        };
        match self.upstream.ask(&call, body).await {
            // Any namespace can claim any host, so another one's counts only if the DNS agrees.
            Err(Failure::ExternalName(_, NameError::Inside))
                if owner.is_some() && service == site.key =>
            {
                self.ask_own(host, &from, parts.clone()).await
            }
            answer => answer,
        }
    }

    /// Serves the request by this ingress's own rules.
    async fn ask_own(&self, host: &str, from: &Origin, parts: Parts) -> Answer {
        let (routes, uri) = (self.routes.read().clone(), parts.uri.clone());
        let path = Path::parse(uri.path()).map_err(Failure::BadRequest)?;
        // A default backend or a rule for other hosts may allow everything.
        let found = routes.find(host, &path).filter(|it| routes.is_nearest(host, it.rule));
        let found = found.ok_or(Failure::NoRule)?;
        for site in &found.guards {
            if site.is_refused() {
                return Err(Failure::Refused(site.key.clone()));
            }
            if site.settings.external_auth.is_some() {
                return Err(Failure::AuthService("its own path has an auth-url".to_owned()));
            }
            access::check(&site.settings, site.users.as_ref(), from.client, &parts.headers).await?;
        }
        let host = Host { given: host.to_owned(), name: host.to_owned(), port: None };
        let asked = RequestInfo { host, path, uri: &uri, from };
        let edits = asked.expand(found.rule, &parts, &found.rule.site.settings.snippet.request)?;
        Box::pin(self.deliver(&asked, found.rule, parts, body::full(""), &edits)).await
    }
}

/// The client's headers, without those in which services expect to be told about the request.
fn subrequest(auth: &ExternalAuth, values: &Values<'_>) -> Option<Parts> {
    let (mut parts, ()) = Request::new(()).into_parts();
    parts.method = auth.method.clone();
    parts.uri = Uri::try_from(auth.path.expand(values)?.as_bytes()).ok()?;
    for (name, value) in values.headers {
        let text = name.as_str();
        let is_dropped = headers::PROXY_HEADERS.contains(&text)
            || ["x-forwarded-", "x-original-"].iter().any(|it| text.starts_with(it))
            || matches!(text, "content-length" | "expect" | "te")
            || text.contains('_');
        if !is_dropped {
            parts.headers.append(name, value.clone());
        }
    }
    headers::strip(&mut parts.headers);
    let host = HeaderValue::from_str(auth.host.as_deref().unwrap_or(values.host)).ok()?;
    parts.headers.insert(header::HOST, host);
    if [Method::POST, Method::PUT, Method::PATCH].contains(&parts.method) {
        headers::frame(&mut parts.headers, Some(0));
    }
    snippet::apply(&snippet::expand(&auth.headers, values)?, &mut parts.headers, None);
    Some(parts)
}
