//! Authenticates console requests and sets the browser security headers.
//!
//! The token is in the path, not in a cookie: browsers send cookies to every port of a host.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderValue, Method, Response, StatusCode, header};
use http_body_util::Full;
use subtle::ConstantTimeEq as _;

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";
const HEADERS: [(&str, &str); 6] = [
    ("content-security-policy", POLICY),
    ("cache-control", "no-store"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
];

pub(super) struct Guard {
    pub(super) token: String,
}

impl Guard {
    pub(super) fn new() -> Self {
        let mut bytes = [0; 24];
        kijabi_common::rng::fill(&mut bytes);
        Self { token: URL_SAFE_NO_PAD.encode(bytes) }
    }

    /// Returns the path after the token, or rejects the request.
    pub(super) fn admit<'a>(
        &self,
        request: &'a Parts,
    ) -> Result<&'a str, (StatusCode, &'static str)> {
        let value = |name: &str| request.headers.get(name).map(|it| it.to_str().unwrap_or("?"));
        let refuse = |why| Err((StatusCode::FORBIDDEN, why));
        // Guards against DNS rebinding. Any port is accepted, for `ssh -L`.
        let host = value("host").unwrap_or_default();
        let is_local = |it: Authority| ["127.0.0.1", "localhost", "[::1]"].contains(&it.host());
        if !host.parse().is_ok_and(is_local) {
            return refuse("the console answers only as 127.0.0.1 or localhost");
        }
        let is_foreign = value("origin").is_some_and(|it| it.strip_prefix("http://") != Some(host))
            || (value("sec-fetch-site").is_some_and(|site| site != "same-origin")
                && value("sec-fetch-dest") != Some("document"));
        if is_foreign {
            return refuse("the console does not answer other sites");
        }
        let path = request.uri.path().trim_start_matches('/');
        let (token, rest) = path.split_once('/').unwrap_or_default();
        if !bool::from(token.as_bytes().ct_eq(self.token.as_bytes())) {
            return refuse("use the address that `kijabi console` has printed");
        }
        if request.method != Method::GET && request.method != Method::HEAD {
            return Err((StatusCode::METHOD_NOT_ALLOWED, "the console is read-only"));
        }
        Ok(rest)
    }
}

pub(super) fn respond(status: StatusCode, media_type: &str, body: Bytes) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    for (name, value) in HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
    if let Ok(value) = format!("{media_type}; charset=utf-8").parse() {
        headers.insert(header::CONTENT_TYPE, value);
    }
    response
}
