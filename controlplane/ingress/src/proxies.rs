//! Learns the real client from a trusted proxy, by the PROXY protocol or by `X-Forwarded-*` headers.
//!
//! Each has its own list of peers. A proxy that relays TCP passes on whatever headers its client
//! sends, so they count only if that client is on the list for headers.

use std::io;
use std::net::{IpAddr, SocketAddr};

use http::uri::Authority;
use http::{HeaderMap, HeaderValue};
use ipnet::IpNet;
use proxy_header::{Error, ParseConfig, ProxiedAddress, ProxyHeader};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

use crate::connection::Origin;
use crate::failure::Failure;
use crate::limits::PROXIES_MAX;

pub(crate) fn is_listed(proxies: &[IpNet], address: IpAddr) -> bool {
    proxies.iter().any(|range| range.contains(&address))
}

/// Consumes a PROXY protocol header of either version, and no byte after it. A proxy's own health
/// check has no addresses. The protocol limits the header to 64 KiB.
pub(crate) async fn read_header(stream: &mut TcpStream) -> io::Result<Option<ProxiedAddress>> {
    let config = ParseConfig { include_tlvs: false, allow_v1: true, allow_v2: true };
    let (mut bytes, mut piece) = (Vec::new(), [0; 512]);
    loop {
        let (consumed, length) = (bytes.len(), stream.peek(&mut piece).await?);
        if length == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        bytes.extend_from_slice(&piece[..length]);
        match ProxyHeader::parse(&bytes, config) {
            Ok((header, end)) => {
                stream.read_exact(&mut piece[..end.saturating_sub(consumed)]).await?;
                return Ok(header.proxied_address().cloned());
            }
            Err(Error::BufferTooShort) => stream.read_exact(&mut piece[..length]).await?,
            Err(error) => return Err(io::Error::new(io::ErrorKind::InvalidData, error)),
        };
    }
}

/// Replaces what the connection shows by what the request's headers say, if its peer is `trusted`.
///
/// A proxy may append to what its client has sent, so each header is read from its end.
pub(crate) fn apply_headers(
    from: &mut Origin,
    headers: &HeaderMap,
    trusted: &[IpNet],
) -> Result<(), Failure> {
    if !is_listed(trusted, from.client) {
        return Ok(());
    }
    from.is_proxied = true;
    for entry in from_last(headers, "x-forwarded-for").take(PROXIES_MAX) {
        from.client = address(entry).ok_or(Failure::BadRequest("X-Forwarded-For is malformed"))?;
        if !is_listed(trusted, from.client) {
            break;
        }
    }
    if let Some(scheme) = from_last(headers, "x-forwarded-proto").next() {
        (from.is_https, from.port) = match scheme.to_ascii_lowercase().as_slice() {
            b"https" | b"wss" => (true, 443),
            b"http" | b"ws" => (false, 80),
            _ => return Err(Failure::BadRequest("X-Forwarded-Proto is malformed")),
        };
    }
    // Many proxies pass these two on unchecked, so they only inform the backend.
    let last = |name| str::from_utf8(from_last(headers, name).next()?).ok();
    from.port = last("x-forwarded-port").and_then(|it| it.parse().ok()).unwrap_or(from.port);
    let host = last("x-forwarded-host").filter(|it| it.parse::<Authority>().is_ok());
    from.forwarded_host = host.and_then(|it| HeaderValue::from_str(it).ok());
    Ok(())
}

/// The entries of a comma-separated header, which may have several lines.
fn from_last<'a>(headers: &'a HeaderMap, name: &'static str) -> impl Iterator<Item = &'a [u8]> {
    let lines = headers.get_all(name).into_iter().rev();
    let entries = lines.flat_map(|line| line.as_bytes().rsplit(|it| *it == b','));
    entries.map(<[u8]>::trim_ascii).filter(|it| !it.is_empty())
}

/// Some proxies add the client's port.
fn address(entry: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(entry).ok()?;
    let address = text.parse().or_else(|_| text.parse().map(|it: SocketAddr| it.ip()));
    address.ok().map(|it| it.to_canonical())
}
