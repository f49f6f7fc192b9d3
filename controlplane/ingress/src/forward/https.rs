//! Decides which plain HTTP requests are redirected to HTTPS.

use super::{Forwarder, RequestInfo};
use crate::routes::Found;
use crate::site::{Rule, Site};

/// Certificate authorities fetch this over plain HTTP.
const ACME: &str = "/.well-known/acme-challenge";

/// Whether the request is an ACME challenge that a rule of `site` serves without authentication.
pub(super) fn is_challenge_of(site: &Site, asked: &RequestInfo<'_>, rule: &Rule) -> bool {
    site.key == rule.site.key
        && rule.pattern.text.starts_with(ACME)
        && asked.path.sent.strip_prefix(ACME).is_some_and(|it| it.starts_with('/'))
}

impl Forwarder {
    /// Where the request is redirected to, if it must use HTTPS and does not.
    pub(super) fn https_location(
        &self,
        asked: &RequestInfo<'_>,
        found: &Found<'_>,
    ) -> Option<String> {
        if asked.from.is_https || !self.needs_https(asked, found) {
            return None;
        }
        let settings = &found.rule.site.settings;
        let host = &asked.host;
        let uri = asked.request_uri();
        let uri = uri.strip_suffix('/').filter(|_| !settings.preserves_slash).unwrap_or(uri);
        // A client that names the HTTP port reaches this machine without a port mapping.
        let is_direct = !asked.from.is_proxied
            && host.port == Some(asked.from.port)
            && !matches!(self.https_port, 0 | 443);
        Some(if settings.redirects_with_port || is_direct {
            format!("https://{}:{}{uri}", host.name, self.https_port)
        } else {
            format!("https://{}{uri}", host.name)
        })
    }

    fn needs_https(&self, asked: &RequestInfo<'_>, found: &Found<'_>) -> bool {
        let rule = found.rule;
        let settings = &rule.site.settings;
        let expects_tls = || self.certificates.expects_tls(&asked.host.name, &self.routes.read());
        let is_configured = !rule.pattern.text.starts_with(ACME)
            && (settings.force_ssl_redirect || (settings.ssl_redirect && expects_tls()));
        // The guards, because another spelling of a path meets another Ingress's password.
        is_configured
            || found.guards.iter().any(|site| {
                site.settings.authenticates()
                    && !is_challenge_of(site, asked, rule)
                    && (site.has_tls || expects_tls())
            })
    }
}
