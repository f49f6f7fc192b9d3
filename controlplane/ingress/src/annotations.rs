//! Parses an Ingress's annotations, with ingress-nginx's semantics for its prefix.
//!
//! An annotation that restricts access is either enforced or causes the whole Ingress to be refused.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use http::{HeaderValue, StatusCode};
use ipnet::IpNet;
pub(crate) use kijabi_model::well_known::ingress::SHARE_WITH;

use crate::cors::{CREDENTIALS, Cors};
use crate::external_auth::{COMPANIONS, ExternalAuth};
use crate::foreign::{self, Meaning};
use crate::limits::{CONNECT_SECONDS_MAX, RANGES_MAX, RESPONSE_TIMEOUT};
use crate::rewrite::Rewrite;
use crate::snippet::Snippet;
use crate::target::Protocol;
use crate::template::Invalid;

pub(crate) const NGINX: &str = "nginx.ingress.kubernetes.io/";

/// The annotations of one Ingress, parsed.
#[derive(Debug, Default)]
pub(crate) struct Settings {
    /// Empty if every source is allowed.
    pub(crate) allowed: Vec<IpNet>,
    pub(crate) denied: Vec<IpNet>,
    pub(crate) has_basic_auth: bool,
    pub(crate) auth_secret: Option<String>,
    pub(crate) is_auth_map: bool,
    pub(crate) realm: String,
    pub(crate) external_auth: Option<ExternalAuth>,
    /// True even if the URL is invalid.
    pub(crate) has_auth_url: bool,
    pub(crate) always_sets_cookie: bool,
    pub(crate) snippet: Snippet,
    pub(crate) cors: Option<Cors>,
    pub(crate) is_passthrough: bool,
    /// `satisfy: any`: either an allowed source or a password suffices.
    pub(crate) satisfies_any: bool,
    pub(crate) ssl_redirect: bool,
    pub(crate) force_ssl_redirect: bool,
    pub(crate) preserves_slash: bool,
    pub(crate) redirects_with_port: bool,
    pub(crate) app_root: Option<String>,
    pub(crate) permanent: Redirect,
    pub(crate) temporal: Redirect,
    pub(crate) uses_regex: bool,
    pub(crate) rewrite: Option<Rewrite>,
    pub(crate) forwarded_prefix: Option<HeaderValue>,
    pub(crate) upstream_host: Option<HeaderValue>,
    pub(crate) protocol: Option<Protocol>,
    /// Use TLS to the backend if the client used it.
    pub(crate) follows_scheme: bool,
    pub(crate) connect_timeout: Option<Duration>,
    pub(crate) send_timeout: Option<Duration>,
    pub(crate) read_timeout: Option<Duration>,
    pub(crate) body_bytes_max: Option<u64>,
    /// If not given, bodies are buffered as far as there is room.
    pub(crate) buffers_requests: Option<bool>,
    pub(crate) is_canary: bool,
    /// Why the Ingress is not served.
    pub(crate) refusals: Vec<String>,
    /// One of the refused rules covers all paths of the Ingress's hosts.
    pub(crate) refuses_hosts: bool,
    pub(crate) ignored: Vec<String>,
}

#[derive(Debug, Default)]
pub(crate) struct Redirect {
    /// May contain `$request_uri`.
    pub(crate) url: Option<String>,
    pub(crate) code: Option<StatusCode>,
}

/// Whether an annotation is known, or what is wrong with its value.
type Parsed = Result<bool, Invalid>;

impl Settings {
    pub(crate) fn parse(annotations: &BTreeMap<String, String>) -> Self {
        let mut settings = Self::default();
        let get = |name: &str| {
            annotations
                .get(&format!("{NGINX}{name}"))
                .map(|it| it.trim())
                .filter(|it| !it.is_empty())
        };
        match get("auth-url").map(|url| ExternalAuth::parse(url, get)).transpose() {
            Ok(auth) => settings.external_auth = auth,
            Err(error) => settings.refusals.push(format!("{NGINX}auth-url: {error}")),
        }
        settings.has_auth_url = get("auth-url").is_some();
        if get("enable-cors").map(boolean) == Some(Ok(true)) {
            match Cors::parse(get, boolean(get(CREDENTIALS).unwrap_or("true")).ok()) {
                Ok(cors) => settings.cors = Some(cors),
                Err(error) => settings.ignored.push(format!("{NGINX}enable-cors ({error})")),
            }
        }
        for (key, value) in annotations {
            settings.take(key, value.trim());
        }
        if settings.has_basic_auth != settings.auth_secret.is_some() && settings.refusals.is_empty()
        {
            settings.refusals.push("auth-type and auth-secret need each other".to_owned());
        }
        settings
    }

    /// Whether clients must send credentials, for basic or external authentication.
    pub(crate) fn authenticates(&self) -> bool {
        self.has_basic_auth || self.external_auth.is_some()
    }

    /// `proxy-send-timeout`, or its default.
    pub(crate) fn effective_send_timeout(&self) -> Duration {
        self.send_timeout.or(self.read_timeout).unwrap_or(RESPONSE_TIMEOUT)
    }

    fn take(&mut self, key: &str, value: &str) {
        if let Some(name) = key.strip_prefix(NGINX) {
            match self.take_essential(name, value) {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => return self.refusals.push(format!("{key}: {error}")),
            }
            match self.take_tuning(name, value) {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => return self.ignored.push(format!("{key} ({error})")),
            }
        }
        match foreign::meaning(key, value) {
            Meaning::Unrelated => {}
            Meaning::Ignored => self.ignored.push(key.to_owned()),
            Meaning::HttpsOnly => self.force_ssl_redirect = true,
            rule @ (Meaning::PathRule | Meaning::HostRule) => {
                self.refuses_hosts |= rule == Meaning::HostRule;
                self.refusals.push(format!("{key} may restrict access and is not supported"));
            }
        }
    }

    /// Annotations without which the wrong client or path would reach the backend.
    fn take_essential(&mut self, name: &str, value: &str) -> Parsed {
        match name {
            "allowlist-source-range" => self.allowed = ranges(value)?,
            // The newer name wins, and sorts first.
            "whitelist-source-range" if self.allowed.is_empty() => self.allowed = ranges(value)?,
            "whitelist-source-range" => self.ignored.push(format!("{NGINX}{name} (overridden)")),
            "denylist-source-range" => self.denied = ranges(value)?,
            "auth-type" if value == "basic" => self.has_basic_auth = true,
            "auth-type" => return Err(Invalid::Form("only basic is supported")),
            "auth-secret" => self.auth_secret = Some(value.to_owned()),
            "auth-secret-type" => self.is_auth_map = is_second(value, ["auth-file", "auth-map"])?,
            "auth-realm" => value.clone_into(&mut self.realm),
            "auth-always-set-cookie" if self.has_auth_url => {
                self.always_sets_cookie = boolean(value)?;
            }
            _ if self.has_auth_url && (name == "auth-url" || COMPANIONS.contains(&name)) => {}
            "configuration-snippet" => self.snippet = Snippet::parse(value)?,
            // Any other closes the host. nginx's locations inherit no `proxy_set_header` from here.
            "server-snippet" => match Snippet::parse(value) {
                Ok(mut snippet) if snippet.request.is_empty() => {
                    snippet.response.append(&mut self.snippet.response);
                    self.snippet.response = snippet.response;
                }
                _ => return Ok(false),
            },
            "ssl-passthrough" if boolean(value) == Ok(true) => self.is_passthrough = true,
            "satisfy" => self.satisfies_any = is_second(value, ["all", "any"])?,
            "ssl-redirect" => self.ssl_redirect = boolean(value)?,
            "force-ssl-redirect" => self.force_ssl_redirect |= boolean(value)?,
            "permanent-redirect" => self.permanent.url = Some(url(value)?),
            "temporal-redirect" => self.temporal.url = Some(url(value)?),
            "use-regex" => self.uses_regex = boolean(value)?,
            "rewrite-target" if value.is_empty() => {}
            "rewrite-target" => self.rewrite = Some(Rewrite::parse(value)?),
            "canary" => self.is_canary = boolean(value)?,
            "backend-protocol" => {
                let (is_tls, is_http2) = match value.to_ascii_uppercase().as_str() {
                    "HTTP" | "AUTO_HTTP" => (false, false),
                    "HTTPS" => (true, false),
                    "GRPC" => (false, true),
                    "GRPCS" => (true, true),
                    _ => {
                        return Err(Invalid::Form("must be HTTP, HTTPS, AUTO_HTTP, GRPC or GRPCS"));
                    }
                };
                self.follows_scheme = value.eq_ignore_ascii_case("AUTO_HTTP");
                self.protocol = Some(Protocol { is_tls, is_http2 });
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Annotations whose invalid value leaves the default in force.
    fn take_tuning(&mut self, name: &str, value: &str) -> Parsed {
        match name {
            "preserve-trailing-slash" => self.preserves_slash = boolean(value)?,
            "use-port-in-redirects" => self.redirects_with_port = boolean(value)?,
            "permanent-redirect-code" => self.permanent.code = Some(redirect_code(value)?),
            "temporal-redirect-code" => self.temporal.code = Some(redirect_code(value)?),
            "app-root" if !value.starts_with('/') => {
                return Err(Invalid::Form("not an absolute path"));
            }
            "app-root" => self.app_root = Some(header(value).map(|_| value.to_owned())?),
            "x-forwarded-prefix" => self.forwarded_prefix = Some(header(value)?),
            "upstream-vhost" => self.upstream_host = Some(header(value)?),
            "proxy-connect-timeout" => {
                let longest = Duration::from_secs(CONNECT_SECONDS_MAX);
                self.connect_timeout = Some(seconds(value)?.min(longest));
            }
            "proxy-send-timeout" => self.send_timeout = Some(seconds(value)?),
            "proxy-read-timeout" => self.read_timeout = Some(seconds(value)?),
            "proxy-body-size" => self.body_bytes_max = Some(size(value)?).filter(|it| *it > 0),
            "proxy-request-buffering" => {
                self.buffers_requests = Some(is_second(value, ["off", "on"])?);
            }
            _ if self.has_auth_url
                && (name.starts_with("auth-cache-") || name.starts_with("auth-keepalive")) =>
            {
                return Err(Invalid::Form(
                    "each request is judged, over connections that are kept",
                ));
            }
            "enable-cors" => return boolean(value).map(|_| true),
            _ if self.cors.is_some() && Cors::is_companion(name) => {}
            // Responses are always streamed.
            "proxy-buffering" if value == "off" => {}
            _ => return Ok(false),
        }
        Ok(true)
    }
}

/// Whether a value of [`SHARE_WITH`] includes a namespace.
pub(crate) fn is_shared_with(list: &str, namespace: &str) -> bool {
    list.split(',').map(str::trim).any(|one| one == "*" || one == namespace)
}

pub(crate) fn ranges(list: &str) -> Result<Vec<IpNet>, Invalid> {
    if list.split(',').count() > RANGES_MAX {
        return Err(Invalid::TooManyRanges);
    }
    let range = |text: &str| {
        let range = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
        let range = range.map_err(|_| Invalid::Range(text.to_owned()))?;
        // Clients' addresses are compared in their IPv4 form.
        let address = range.addr().to_canonical();
        let bits = range.prefix_len().checked_sub(96).filter(|_| address != range.addr());
        Ok(bits.and_then(|bits| IpNet::new(address, bits).ok()).unwrap_or(range))
    };
    list.split(',').map(str::trim).map(range).collect()
}

pub(crate) fn is_second(value: &str, [first, second]: [&'static str; 2]) -> Result<bool, Invalid> {
    let is_known = value == first || value == second;
    is_known.then_some(value == second).ok_or(Invalid::Choice(first, second))
}

/// As Go's `strconv.ParseBool`.
fn boolean(value: &str) -> Result<bool, Invalid> {
    match value {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok(false),
        _ => Err(Invalid::Form("must be true or false")),
    }
}

fn seconds(value: &str) -> Result<Duration, Invalid> {
    let seconds = value.parse::<u32>().ok().filter(|it| *it > 0);
    let seconds =
        seconds.ok_or(Invalid::Form("not a positive number of seconds without a unit"))?;
    Ok(Duration::from_secs(seconds.into()))
}

fn size(value: &str) -> Result<u64, Invalid> {
    let lower = value.to_ascii_lowercase();
    let units = [('k', 1 << 10), ('m', 1 << 20), ('g', 1 << 30), ('b', 1)];
    let with_unit =
        units.iter().find_map(|(unit, bytes)| Some((lower.strip_suffix(*unit)?, *bytes)));
    let (number, unit) = with_unit.unwrap_or((lower.as_str(), 1_u64));
    let bytes = number.parse::<u64>().ok().and_then(|it| it.checked_mul(unit));
    bytes.ok_or(Invalid::Form("not a size such as 512k, 8m or 1g"))
}

fn header(value: &str) -> Result<HeaderValue, Invalid> {
    if value.contains('$') {
        return Err(Invalid::Form("nginx variables are not supported"));
    }
    let header = HeaderValue::from_bytes(value.as_bytes()).ok().filter(|_| !value.is_empty());
    header.ok_or(Invalid::Form("not a valid header value"))
}

fn url(value: &str) -> Result<String, Invalid> {
    header(&value.replace("$request_uri", "/"))?;
    let is_url = value.starts_with("http://") || value.starts_with("https://");
    is_url.then(|| value.to_owned()).ok_or(Invalid::Form("not an http or https URL"))
}

fn redirect_code(value: &str) -> Result<StatusCode, Invalid> {
    let code = value.parse::<StatusCode>().ok().filter(|it| (300..=308).contains(&it.as_u16()));
    code.ok_or(Invalid::Form("not between 300 and 308"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(name: &str, value: &str) -> Settings {
        Settings::parse(&[(format!("{NGINX}{name}"), value.to_owned())].into())
    }

    #[test]
    fn a_broken_access_rule_refuses_and_a_broken_setting_warns() {
        for (name, value, refused, ignored) in [
            ("whitelist-source-range", "10.0.0.0/8, 192.0.2.1,\n2001:db8::/32", 0, 0),
            ("whitelist-source-range", "", 1, 0),
            ("whitelist-source-ranges", "10.0.0.0/8", 1, 0),
            ("denylist-source-range", "10.0.0.0/8,10.0.0.0/33", 1, 0),
            ("auth-type", "digest", 1, 0),
            ("auth-type", "basic", 1, 0),
            ("auth-secret", "users", 1, 0),
            ("auth-url", "ftp://auth.example/", 1, 0),
            ("force-ssl-redirect", "yes", 1, 0),
            ("backend-protocol", "FCGI", 1, 0),
            ("rewrite-target", "/$host", 1, 0),
            ("permanent-redirect", "https://a.example$request_uri", 0, 0),
            ("proxy-read-timeout", "60s", 0, 1),
            ("proxy-body-size", "99999999999999g", 0, 1),
            ("proxy-buffering", "off", 0, 0),
            ("limit-rps", "5", 0, 1),
        ] {
            let settings = parse(name, value);
            let counts = (settings.refusals.len(), settings.ignored.len());
            assert_eq!(counts, (refused, ignored), "{name}: {value}");
        }
    }

    #[test]
    fn values_have_nginx_units() {
        for (text, bytes) in [("0", None), ("100", Some(100)), ("8M", Some(8 << 20))] {
            assert_eq!(parse("proxy-body-size", text).body_bytes_max, bytes);
        }
        let mapped = parse("denylist-source-range", "::ffff:192.0.2.0/120").denied;
        assert_eq!(mapped, ["192.0.2.0/24".parse::<IpNet>().unwrap()]);
    }

    #[test]
    fn a_header_may_have_text_beyond_ascii() {
        assert_eq!(header("/가게").ok().unwrap(), "/가게");
        assert!(crate::template::Template::parse("가게 $host", &Default::default()).is_ok());
    }
}
