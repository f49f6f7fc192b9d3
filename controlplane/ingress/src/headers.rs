//! Reads, strips and adds proxy headers. The forwarding headers of a request are replaced.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::uri::Authority;

use crate::connection::Origin;
use crate::failure::Failure;

/// Headers that backends expect from a proxy. `proxy` becomes `HTTP_PROXY` under CGI.
pub(crate) const PROXY_HEADERS: [&str; 14] = [
    "forwarded",
    "proxy",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-port",
    "x-forwarded-prefix",
    "x-forwarded-proto",
    "x-forwarded-scheme",
    "x-forwarded-server",
    "x-forwarded-ssl",
    "x-original-forwarded-for",
    "x-original-forwarded-host",
    "x-real-ip",
    "x-scheme",
];

/// The host that a client asks for.
#[derive(Debug, Default)]
pub(crate) struct Host {
    /// As the client wrote it.
    pub(crate) given: String,
    /// In lower case, without port and trailing dot.
    pub(crate) name: String,
    pub(crate) port: Option<u16>,
}

impl Host {
    /// Refuses what a backend might read as another host than the one whose rules are applied.
    pub(crate) fn of(request: &Parts) -> Result<Self, Failure> {
        let bad = || Failure::BadRequest("the host is malformed");
        let mut headers = request.headers.get_all(header::HOST).iter();
        let authority = match (request.uri.authority(), headers.next(), headers.next()) {
            (_, _, Some(_)) => return Err(bad()),
            (Some(authority), ..) => authority.clone(),
            (None, Some(header), _) if !header.is_empty() => {
                Authority::try_from(header.as_bytes()).map_err(|_| bad())?
            }
            (None, ..) => return Ok(Self::default()),
        };
        let (given, host, port) = (authority.as_str(), authority.host(), authority.port_u16());
        let rest = given.strip_prefix(host).filter(|_| !given.contains('@')).ok_or_else(bad)?;
        let name = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
        let is_plain = name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-._[]:".contains(&it));
        if !is_plain || name.split('.').any(str::is_empty) || (port.is_none() && rest.len() > 1) {
            return Err(bad());
        }
        Ok(Self { given: given.to_owned(), name, port })
    }
}

/// Removes hop-by-hop headers, including those named in `Connection`.
pub(crate) fn strip(headers: &mut HeaderMap) {
    // The coding has overridden this length (RFC 9112, section 6.3).
    if headers.contains_key(header::TRANSFER_ENCODING) {
        headers.remove(header::CONTENT_LENGTH);
    }
    // A pass over the few that are there is cheaper than looking up each that might be.
    let mut names: Vec<_> = headers.keys().filter(|it| is_hop_by_hop(it)).cloned().collect();
    if names.is_empty() {
        return;
    }
    let lists = headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let named = lists.filter(|it| *it != "keep-alive").flat_map(|value| value.split(','));
    names.extend(named.filter_map(|name| name.trim().parse::<HeaderName>().ok()));
    for name in names {
        headers.remove(name);
    }
}

fn is_hop_by_hop(name: &HeaderName) -> bool {
    matches!(
        name.as_str(),
        "connection"
            | "keep-alive"
            | "proxy-authenticate"
            | "proxy-authorization"
            | "transfer-encoding"
            | "upgrade"
    )
}

/// hyper decodes only chunks. The backend would take a body in another coding for plain.
pub(crate) fn check_coding(headers: &HeaderMap) -> Result<(), Failure> {
    let mut codings = headers.get_all(header::TRANSFER_ENCODING).iter();
    let is_known = codings.all(|it| it.as_bytes().eq_ignore_ascii_case(b"chunked"));
    is_known.then_some(()).ok_or(Failure::TransferCoding)
}

/// Sets the framing headers of an HTTP/1.1 request. Without them hyper drops the body of a GET.
pub(crate) fn frame(headers: &mut HeaderMap, length: Option<u64>) {
    match length {
        Some(length) => headers.insert(header::CONTENT_LENGTH, length.into()),
        None => headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked")),
    };
}

/// HTTP/2 clients refuse a repeated length. hyper has checked that all are the same.
pub(crate) fn keep_one_length(headers: &mut HeaderMap) {
    if let Some(second) = headers.get_all(header::CONTENT_LENGTH).iter().nth(1).cloned() {
        headers.insert(header::CONTENT_LENGTH, second);
    }
}

/// HTTP/2 may split what is one header in HTTP/1.1 (RFC 9113, section 8.2.3).
pub(crate) fn join_cookies(headers: &mut HeaderMap) {
    let all: Vec<&[u8]> =
        headers.get_all(header::COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if all.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&all.join(&b"; "[..]))
    {
        headers.insert(header::COOKIE, joined);
    }
}

pub(crate) fn upgrade(headers: &mut HeaderMap, protocol: Option<HeaderValue>) {
    if let Some(protocol) = protocol {
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(header::UPGRADE, protocol);
    }
}

/// 32 random hexadecimal digits, as nginx's `$request_id`.
pub(crate) fn request_id() -> HeaderValue {
    let mut bytes = [0_u8; 16];
    kijabi_common::rng::fill(&mut bytes);
    format!("{:032x}", u128::from_ne_bytes(bytes)).try_into().expect("they are digits")
}

/// The client's headers, plus the forwarding headers that other ingress controllers set.
pub(crate) fn with_forwarded(asked: &HeaderMap, host: &str, from: &Origin) -> HeaderMap {
    // CGI-style servers do not distinguish `_` from `-`.
    let is_forged = |name: &str| {
        PROXY_HEADERS.contains(&name)
            || (name.contains('_') && PROXY_HEADERS.contains(&name.replace('_', "-").as_str()))
    };
    let (client, protocol) = (from.client.to_string(), from.scheme());
    let quoted = if from.client.is_ipv4() { ["", ""] } else { ["\"[", "]\""] };
    let forwarded =
        ["for=", quoted[0], &client, quoted[1], ";host=\"", host, "\";proto=", protocol];
    let text = |text: &str| HeaderValue::from_bytes(text.as_bytes()).ok();
    let protocol = || Some(HeaderValue::from_static(protocol));
    let forwarded_host = from.forwarded_host.clone().or_else(|| text(host));
    let added = [
        (header::HOST, text(host)),
        (header::FORWARDED, forwarded.concat().try_into().ok()),
        (const { HeaderName::from_static("x-forwarded-for") }, text(&client)),
        (const { HeaderName::from_static("x-real-ip") }, text(&client)),
        (const { HeaderName::from_static("x-forwarded-host") }, forwarded_host),
        (const { HeaderName::from_static("x-forwarded-port") }, Some(from.port.into())),
        (const { HeaderName::from_static("x-forwarded-proto") }, protocol()),
        (const { HeaderName::from_static("x-forwarded-scheme") }, protocol()),
        (const { HeaderName::from_static("x-scheme") }, protocol()),
    ];
    let mut headers = HeaderMap::with_capacity(asked.len() + added.len());
    headers.extend(added.into_iter().filter_map(|(name, value)| Some((name, value?))));
    for (name, value) in asked {
        if name != header::HOST && !is_forged(name.as_str()) {
            headers.append(name, value.clone());
        } else if name == "x-forwarded-for" {
            headers.append("x-original-forwarded-for", value.clone());
        } else if name == "x-forwarded-host" {
            headers.append("x-original-forwarded-host", value.clone());
        }
    }
    headers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_has_one_name_or_is_refused() {
        let name = |hosts: &[&str]| {
            let request =
                hosts.iter().fold(http::Request::get("/"), |it, host| it.header("host", *host));
            Host::of(&request.body(()).unwrap().into_parts().0).ok().map(|host| host.name)
        };
        for (host, wanted) in
            [("A.example.:8080", "a.example"), ("a:", "a"), ("[::1]:80", "[::1]"), ("", "")]
        {
            assert_eq!(name(&[host]).as_deref(), Some(wanted));
        }
        for hosts in [&["a", "b"][..], &["a:x"], &["a@b"], &["a@a"], &["a.."], &["a,b"], &["a/b"]] {
            assert_eq!(name(hosts), None, "{hosts:?}");
        }
    }
}
