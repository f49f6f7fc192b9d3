//! Parses `auth-url` and related annotations.

use std::net::Ipv6Addr;

use http::uri::{Authority, PathAndQuery};
use http::{HeaderName, Method};

use crate::limits::EDITS_MAX;
use crate::snippet::{Edit, Operation, Snippet, header_name};
use crate::template::{Aliases, Invalid, Template};

/// Annotations that apply only together with `auth-url`.
pub(crate) const COMPANIONS: [&str; 7] = [
    "auth-always-set-cookie",
    "auth-method",
    "auth-request-redirect",
    "auth-response-headers",
    "auth-signin",
    "auth-signin-redirect-param",
    "auth-snippet",
];
const METHODS: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];

#[derive(Debug)]
pub(crate) struct ExternalAuth {
    pub(crate) is_tls: bool,
    /// In lower case. `None` for the host of the client's request.
    pub(crate) host: Option<String>,
    pub(crate) port: Option<u16>,
    pub(crate) path: Template,
    pub(crate) method: Method,
    /// Headers sent to the authentication service.
    pub(crate) headers: Vec<Edit<Template>>,
    /// Headers copied from its response to the backend request.
    pub(crate) passed: Vec<Edit<Template>>,
    pub(crate) sign_in: Option<Template>,
}

impl ExternalAuth {
    /// `get` returns one of the [`COMPANIONS`].
    pub(crate) fn parse<'a>(
        url: &str,
        get: impl Fn(&str) -> Option<&'a str>,
    ) -> Result<Self, Invalid> {
        let template = |text: &str| Template::parse(text, &Aliases::new());
        let Some((scheme @ ("http" | "https"), rest)) = url.split_once("://") else {
            return Err(Invalid::Form("not an http or https URL"));
        };
        let end = rest.find(['/', '?']).into_iter().chain(rest.find("$request_uri")).min();
        let (authority, path) = rest.split_at(end.unwrap_or(rest.len()));
        let path = if path.starts_with(['/', '$']) { path.to_owned() } else { format!("/{path}") };
        format!("/{path}")
            .parse::<PathAndQuery>()
            .map_err(|_| Invalid::Form("the URL's path is malformed"))?;
        let (host, port) = server(authority)
            .ok_or(Invalid::Form("the URL's host must be a name, an address or $host"))?;
        let method = Some(get("auth-method").unwrap_or("GET")).filter(|it| METHODS.contains(it));
        let method = method.and_then(|it| it.parse().ok());
        let method = method.ok_or(Invalid::Form("auth-method is not a supported method"))?;

        let mut told = vec![
            ("x-original-url", "$scheme://$http_host$request_uri"),
            ("x-original-method", "$request_method"),
            ("x-sent-from", "nginx-ingress-controller"),
            ("x-real-ip", "$remote_addr"),
            ("x-forwarded-for", "$remote_addr"),
            ("x-auth-request-redirect", get("auth-request-redirect").unwrap_or("$request_uri")),
        ];
        if get("auth-method").is_some() {
            told.extend([("x-original-uri", "$request_uri"), ("x-scheme", "$scheme")]);
        }
        let mut headers = Vec::new();
        for (name, value) in told {
            let name = HeaderName::from_static(name);
            headers.push(Edit { operation: Operation::Set, name, value: template(value)? });
        }
        let snippet = Snippet::parse(get("auth-snippet").unwrap_or_default())?;
        if !snippet.response.is_empty() {
            return Err(Invalid::Form("auth-snippet may only have proxy_set_header"));
        }
        headers.extend(snippet.request);

        let parameter = get("auth-signin-redirect-param").unwrap_or("rd");
        // The variables of `auth-snippet` exist, but nginx never sets them in a subrequest.
        let sign_in = get("auth-signin")
            .map(|it| Template::parse(&with_return_url(it, parameter), &snippet.aliases));
        let passed = passed(get("auth-response-headers").unwrap_or_default())?;
        let (is_tls, path, sign_in) = (scheme == "https", template(&path)?, sign_in.transpose()?);
        Ok(Self { is_tls, host, port, path, method, headers, passed, sign_in })
    }
}

/// No other variable is allowed here: a client must not choose its authentication service.
fn server(text: &str) -> Option<(Option<String>, Option<u16>)> {
    if matches!(text, "$host" | "$http_host" | "$best_http_host") {
        return Some((None, None));
    }
    let authority: Authority = text.parse().ok()?;
    let (host, port) = (authority.host(), authority.port_u16());
    let is_plain = match host.strip_prefix('[') {
        Some(address) => address.strip_suffix(']')?.parse::<Ipv6Addr>().is_ok(),
        None => host.bytes().all(|it| it.is_ascii_alphanumeric() || b"-._".contains(&it)),
    };
    let is_all = port.map_or(text == host, |port| text == format!("{host}:{port}"));
    (is_plain && is_all && !host.is_empty()).then(|| (Some(host.to_ascii_lowercase()), port))
}

fn passed(list: &str) -> Result<Vec<Edit<Template>>, Invalid> {
    if list.split(',').count() > EDITS_MAX {
        return Err(Invalid::Form("auth-response-headers has too many names"));
    }
    let edit = |name: HeaderName| Edit {
        operation: Operation::Set,
        value: Template::of_answer(name.clone()),
        name,
    };
    list.split(',').filter(|it| !it.trim().is_empty()).map(|it| header_name(it).map(edit)).collect()
}

/// Adds the request's URL as this parameter, unless it has a value.
fn with_return_url(url: &str, parameter: &str) -> String {
    let query = url.split_once('?').unwrap_or_default().1;
    let mut pairs = query.split('&').filter_map(|it| it.split_once('='));
    if pairs.any(|(name, value)| name == parameter && !value.is_empty()) {
        return url.to_owned();
    }
    let joint = if query.is_empty() { '?' } else { '&' };
    format!("{url}{joint}{parameter}=$scheme://$http_host$escaped_request_uri")
}
