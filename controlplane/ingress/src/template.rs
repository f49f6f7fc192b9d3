//! Templates with nginx's variables. Values are inserted verbatim and never expanded again.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;

use http::{HeaderMap, HeaderName, HeaderValue, Method, header};
use kijabi_client::Key;
use kijabi_common::clock;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::limits::{
    RANGES_MAX, REWRITE_BYTES_MAX, REWRITE_CAPTURES_MAX, TEMPLATE_BYTES_MAX, TEMPLATE_PARTS_MAX,
};

pub(crate) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Variables that stand for headers of the authentication service's answer.
pub(crate) type Aliases = BTreeMap<String, HeaderName>;

/// What is wrong with an annotation's value.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Invalid {
    #[error("the variable ${0} is not supported")]
    Variable(String),
    #[error("`{0}` is not supported: a snippet may only set headers")]
    Directive(String),
    #[error("{0:?} is not a header that can be set")]
    Header(String),
    #[error("more than {RANGES_MAX} ranges")]
    TooManyRanges,
    #[error("{0:?} is neither an address nor a CIDR")]
    Range(String),
    #[error("must be {0} or {1}")]
    Choice(&'static str, &'static str),
    #[error("more than {REWRITE_BYTES_MAX} bytes or {REWRITE_CAPTURES_MAX} captures")]
    RewriteTooLarge,
    #[error("{0}")]
    Form(&'static str),
}

#[derive(Debug, Default)]
pub(crate) struct Template(Vec<Part>);

#[derive(Debug)]
enum Part {
    Text(String),
    Scheme,
    Host,
    Authority,
    Port,
    Uri,
    EscapedUri,
    Method,
    Client,
    Time,
    Namespace,
    Ingress,
    Service,
    ServicePort,
    Cookie(String),
    Header(HeaderName),
    Answer(HeaderName),
}

/// The request that variables are about.
pub(crate) struct Values<'a> {
    pub(crate) ingress: &'a Key,
    pub(crate) service: &'a str,
    pub(crate) service_port: Option<&'a (dyn Display + Sync)>,
    pub(crate) scheme: &'a str,
    pub(crate) host: &'a str,
    pub(crate) authority: &'a str,
    pub(crate) port: u16,
    pub(crate) uri: &'a str,
    pub(crate) method: &'a Method,
    pub(crate) client: IpAddr,
    pub(crate) headers: &'a HeaderMap,
    /// The headers of the authentication service's answer.
    pub(crate) answer: &'a HeaderMap,
}

impl Template {
    pub(crate) fn parse(text: &str, aliases: &Aliases) -> Result<Self, Invalid> {
        if text.len() > TEMPLATE_BYTES_MAX || text.split('$').count() > TEMPLATE_PARTS_MAX {
            return Err(Invalid::Form("a value is too long or has too many variables"));
        }
        HeaderValue::from_bytes(text.as_bytes())
            .map_err(|_| Invalid::Form("a value has a control character"))?;
        let mut pieces = text.split('$');
        let mut parts = vec![Part::Text(pieces.next().unwrap_or_default().to_owned())];
        for piece in pieces {
            let end = piece.find(|it: char| !it.is_ascii_alphanumeric() && it != '_');
            let braced = piece.strip_prefix('{').and_then(|it| it.split_once('}'));
            let (name, rest) = braced.unwrap_or_else(|| piece.split_at(end.unwrap_or(piece.len())));
            let part = aliases.get(name).cloned().map(Part::Answer).or_else(|| variable(name));
            parts.push(part.ok_or_else(|| Invalid::Variable(name.to_owned()))?);
            parts.push(Part::Text(rest.to_owned()));
        }
        Ok(Self(parts))
    }

    pub(crate) fn of_answer(name: HeaderName) -> Self {
        Self(vec![Part::Answer(name)])
    }

    /// `None` if it gets too long.
    pub(crate) fn expand(&self, values: &Values<'_>) -> Option<HeaderValue> {
        let joined = |headers: &HeaderMap, name: &HeaderName| {
            let all: Vec<_> = headers.get_all(name).iter().map(HeaderValue::as_bytes).collect();
            all.join(&b", "[..])
        };
        let mut text = Vec::new();
        for part in &self.0 {
            match part {
                Part::Text(it) => text.extend(it.bytes()),
                Part::Scheme => text.extend(values.scheme.bytes()),
                Part::Host => text.extend(values.host.bytes()),
                Part::Authority => text.extend(values.authority.bytes()),
                Part::Port => text.extend(values.port.to_string().bytes()),
                Part::Uri => text.extend(values.uri.bytes()),
                Part::EscapedUri => {
                    text.extend(utf8_percent_encode(values.uri, RESERVED).flat_map(str::bytes));
                }
                Part::Method => text.extend(values.method.as_str().bytes()),
                Part::Client => text.extend(values.client.to_string().bytes()),
                Part::Time => {
                    let now = clock::wall_ms();
                    text.extend(format!("{}.{:03}", now / 1_000, now % 1_000).bytes());
                }
                Part::Namespace => text.extend(values.ingress.namespace.bytes()),
                Part::Ingress => text.extend(values.ingress.name.bytes()),
                Part::Service => text.extend(values.service.bytes()),
                Part::ServicePort => {
                    text.extend(
                        values.service_port.iter().flat_map(|it| it.to_string().into_bytes()),
                    );
                }
                Part::Cookie(name) => text.extend(cookie(values.headers, name).unwrap_or_default()),
                Part::Header(name) => text.extend(joined(values.headers, name)),
                Part::Answer(name) => text.extend(joined(values.answer, name)),
            }
            if text.len() > TEMPLATE_BYTES_MAX {
                return None;
            }
        }
        text.try_into().ok()
    }
}

fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a [u8]> {
    headers.get(header::COOKIE)?.as_bytes().split(|it| *it == b';').find_map(|pair| {
        let mut halves = pair.splitn(2, |it| *it == b'=').map(<[u8]>::trim_ascii);
        halves.next().filter(|it| it.eq_ignore_ascii_case(name.as_bytes())).and(halves.next())
    })
}

fn variable(name: &str) -> Option<Part> {
    if let Some(cookie) = name.strip_prefix("cookie_") {
        return Some(Part::Cookie(cookie.to_owned()));
    }
    Some(match name {
        "scheme" | "pass_access_scheme" => Part::Scheme,
        "host" | "server_name" => Part::Host,
        "http_host" | "best_http_host" => Part::Authority,
        "server_port" | "pass_port" => Part::Port,
        "request_uri" => Part::Uri,
        "escaped_request_uri" => Part::EscapedUri,
        "request_method" => Part::Method,
        // What precedes the client in X-Forwarded-For is not trusted.
        "remote_addr" | "proxy_add_x_forwarded_for" => Part::Client,
        "msec" => Part::Time,
        "namespace" => Part::Namespace,
        "ingress_name" => Part::Ingress,
        "service_name" => Part::Service,
        "service_port" => Part::ServicePort,
        "req_id" | "request_id" => Part::Header(REQUEST_ID),
        _ => Part::Header(name.strip_prefix("http_")?.replace('_', "-").parse().ok()?),
    })
}
