//! etcd's HTTP access controller (host whitelist and CORS), and Go's path cleaning.
//!
//! The host check prevents DNS rebinding attacks, so it must see every request except gRPC over
//! HTTP/2, which a browser cannot send.

use http::header::{self, HeaderName};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Uri, Version};
use http_body_util::Full;
use percent_encoding::percent_decode_str;
use tonic::body::Body;

use crate::telemetry::logging::lines;

/// The allowed origins and hosts.
#[derive(Clone, Debug)]
pub(crate) struct AccessController {
    origins: Vec<String>,
    hosts: Vec<String>,
}

/// An admitted request.
#[derive(Debug)]
pub(super) struct Admitted {
    /// Its path, decoded.
    pub(super) path: String,
    /// The CORS headers for its response.
    pub(super) headers: Vec<(HeaderName, HeaderValue)>,
}

// === impl AccessController ===

impl AccessController {
    /// With the origins of `--cors` and the hosts of `--host-whitelist`.
    pub(crate) fn new(origins: &[String], hosts: &[String]) -> Self {
        Self { origins: origins.to_vec(), hosts: hosts.to_vec() }
    }

    /// Admits a request, or returns the response to send instead. `secure` connections skip the
    /// host check, since TLS has verified the name.
    #[allow(clippy::result_large_err, reason = "the refusal is the answer")]
    pub(super) fn admit(
        &self,
        head: &http::request::Parts,
        secure: bool,
    ) -> Result<Admitted, Response<Body>> {
        let host = host(head).map_err(bad_request)?;
        // Differs from etcd: a request with both headers is rejected.
        if head.headers.contains_key(header::TRANSFER_ENCODING)
            && head.headers.contains_key(header::CONTENT_LENGTH)
        {
            return Err(bad_request("both Transfer-Encoding and Content-Length"));
        }
        if !secure && !allows(&self.hosts, host_name(&host)) {
            lines::rejected_host(&host);
            let text = Full::from(misdirected_message(host_name(&host)));
            return Err(text_response(StatusCode::MISDIRECTED_REQUEST, Body::new(text)));
        }
        let headers = self.cors(&head.headers);
        if head.method == Method::OPTIONS {
            let mut response = Response::new(Body::empty());
            response.headers_mut().extend(headers);
            return Err(response);
        }
        let decoded = percent_decode_str(head.uri.path()).decode_utf8();
        let Ok(path) = decoded else { return Err(bad_request("malformed path")) };
        let path = match path.strip_prefix("/v3beta/") {
            Some(rest) => format!("/v3/{rest}"),
            None => path.into_owned(),
        };
        let clean = clean(&path);
        if clean != path {
            return Err(redirect(StatusCode::MOVED_PERMANENTLY, &head.uri, &clean, headers));
        }
        Ok(Admitted { path, headers })
    }

    fn cors(&self, request_headers: &HeaderMap) -> Vec<(HeaderName, HeaderValue)> {
        let origin = if allows(&self.origins, "*") {
            HeaderValue::from_static("*")
        } else {
            match request_headers.get(header::ORIGIN) {
                Some(origin) if origin.to_str().is_ok_and(|o| allows(&self.origins, o)) => {
                    origin.clone()
                }
                _ => return Vec::new(),
            }
        };
        let fixed = HeaderValue::from_static;
        vec![
            (header::ACCESS_CONTROL_ALLOW_METHODS, fixed("POST, GET, OPTIONS, PUT, DELETE")),
            (header::ACCESS_CONTROL_ALLOW_ORIGIN, origin),
            (header::ACCESS_CONTROL_ALLOW_HEADERS, fixed("accept, content-type, authorization")),
        ]
    }
}

/// An empty list allows everything, like `*`.
fn allows(list: &[String], name: &str) -> bool {
    list.is_empty() || list.iter().any(|allowed| allowed == "*" || allowed == name)
}

/// The request's host.
fn host(head: &http::request::Parts) -> Result<String, &'static str> {
    let mut values = head.headers.get_all(header::HOST).iter();
    let first = values.next();
    if values.next().is_some() {
        return Err("too many Host headers");
    }
    if let Some(authority) = head.uri.authority() {
        return Ok(authority.as_str().to_owned());
    }
    match first {
        None if head.version == Version::HTTP_11 => Err("missing required Host header"),
        None => Ok(String::new()),
        Some(host) => {
            let valid =
                |byte: &u8| byte.is_ascii_alphanumeric() || b"!$%&'()*+,-.:;=@[]_~".contains(byte);
            let text = host.to_str().ok().filter(|host| host.as_bytes().iter().all(valid));
            text.map(str::to_owned).ok_or("malformed Host header")
        }
    }
}

/// Without the port, and without the brackets of an IPv6 address.
fn host_name(host: &str) -> &str {
    let Some((name, port)) = host.rsplit_once(':') else { return host };
    if let Some(inner) = name.strip_prefix('[').and_then(|name| name.strip_suffix(']')) {
        return inner;
    }
    if name.contains(':') || port.contains(']') { host } else { name }
}

/// Cleans a path like Go's router: no empty or dot segments.
fn clean(path: &str) -> String {
    let mut segments: Vec<&str> = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => _ = segments.pop(),
            segment => segments.push(segment),
        }
    }
    let mut clean = format!("/{}", segments.join("/"));
    if path.ends_with('/') && clean != "/" {
        clean.push('/');
    }
    clean
}

pub(super) fn redirect(
    status: StatusCode,
    uri: &Uri,
    to: &str,
    headers: Vec<(HeaderName, HeaderValue)>,
) -> Response<Body> {
    let safe = percent_encoding::utf8_percent_encode(to, PATH).to_string();
    let location = match uri.query() {
        Some(query) => format!("{safe}?{query}"),
        None => safe,
    };
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response.headers_mut().extend(headers);
    if let Ok(location) = HeaderValue::from_bytes(location.as_bytes()) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    response
}

/// The characters to percent-encode in a path.
const PATH: &percent_encoding::AsciiSet = &percent_encoding::NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~')
    .remove(b':')
    .remove(b'@')
    .remove(b'=')
    .remove(b'+')
    .remove(b'$')
    .remove(b'&');

/// Go's response to a malformed request, which closes the connection.
fn bad_request(reason: &str) -> Response<Body> {
    let mut response = text_response(
        StatusCode::BAD_REQUEST,
        Body::new(Full::from(format!("400 Bad Request: {reason}"))),
    );
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}

fn text_response(status: StatusCode, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    let text = HeaderValue::from_static("text/plain; charset=utf-8");
    headers.insert(header::CONTENT_TYPE, text);
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// etcd's message.
fn misdirected_message(host: &str) -> String {
    format!(
        "
etcd received your request, but the Host header was unrecognized.

To fix this, choose one of the following options:
- Enable TLS, then any HTTPS request will be allowed.
- Add the hostname you want to use to the whitelist in settings.
  - e.g. etcd --host-whitelist {host:?}

This requirement has been added to help prevent \"DNS Rebinding\" attacks (CVE-2018-5702).

"
    )
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    fn admit(
        controller: &AccessController,
        request: http::request::Builder,
    ) -> Result<Admitted, StatusCode> {
        let (head, ()) = request.body(()).unwrap().into_parts();
        controller.admit(&head, false).map_err(|response| response.status())
    }

    fn post(path: &str) -> http::request::Builder {
        Request::post(path).header("host", "example.test:2379")
    }

    fn allow_all() -> AccessController {
        AccessController::new(&["*".into()], &["*".into()])
    }

    #[test]
    fn hosts_outside_the_whitelist_are_rejected() {
        let controller = AccessController::new(&[], &["example.test".into(), "::1".into()]);
        assert!(admit(&controller, post("/v3/kv/range")).is_ok());
        assert!(admit(&controller, Request::get("/health").header("host", "[::1]:2379")).is_ok());
        for host in ["evil.test", "example.test.evil.test", "127.0.0.1:2379", ""] {
            let rejected = admit(&controller, Request::get("/health").header("host", host));
            assert_eq!(rejected.unwrap_err(), StatusCode::MISDIRECTED_REQUEST, "{host}");
        }
    }

    #[test]
    fn a_request_has_one_host_and_one_length() {
        for invalid in [
            Request::get("/health"),
            Request::get("/health").header("host", "a").header("host", "b"),
            Request::get("/health").header("host", "a b"),
            post("/v3/kv/put").header("content-length", "3").header("transfer-encoding", "chunked"),
            post("/v3/%ff"),
        ] {
            assert_eq!(admit(&allow_all(), invalid).unwrap_err(), StatusCode::BAD_REQUEST);
        }
    }

    #[test]
    fn unclean_paths_are_redirected() {
        for (unclean, cleaned) in [
            ("//v3/kv/range", "/v3/kv/range"),
            ("/v3/../v3/./kv/range?a=b", "/v3/kv/range?a=b"),
            ("/v3beta//kv/range", "/v3/kv/range"),
            ("/v3/%2e%2e/health", "/health"),
        ] {
            let (head, ()) = post(unclean).body(()).unwrap().into_parts();
            let moved = allow_all().admit(&head, false).unwrap_err();
            assert_eq!(moved.status(), StatusCode::MOVED_PERMANENTLY, "{unclean}");
            assert_eq!(moved.headers()["location"], cleaned, "{unclean}");
        }
        assert_eq!(admit(&allow_all(), post("/v3beta/kv/range")).unwrap().path, "/v3/kv/range");
        assert_eq!(admit(&allow_all(), post("/v3/kv/r%61nge")).unwrap().path, "/v3/kv/range");
    }

    #[test]
    fn only_allowed_origins_get_cors_headers() {
        let controller = AccessController::new(&["http://here.test".into()], &[]);
        let headers = |origin: &str| {
            let admitted =
                admit(&controller, post("/v3/kv/range").header("origin", origin)).unwrap();
            admitted.headers.into_iter().map(|(name, _)| name).collect::<Vec<_>>()
        };
        assert!(headers("http://here.test").contains(&header::ACCESS_CONTROL_ALLOW_ORIGIN));
        assert!(headers("http://there.test").is_empty());
        assert_eq!(admit(&allow_all(), post("/").method("OPTIONS")).unwrap_err(), StatusCode::OK);
    }
}
