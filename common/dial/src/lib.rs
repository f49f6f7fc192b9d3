//! Connections to servers outside the cluster: through the environment's proxy by Go's rules, or else
//! to whichever address of the name answers (RFC 8305).

use std::net::IpAddr;
use std::task::{Context, Poll};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::BoxFuture;
use http::Uri;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::rt::TokioIo;
use ipnet::IpNet;
use percent_encoding::percent_decode_str;
use tokio::net::TcpStream;
use tower::{BoxError, Service};

/// Opens TCP connections for URLs within this time. Those for HTTPS follow `HTTPS_PROXY` and `NO_PROXY`.
#[derive(Clone, Copy, Debug)]
pub struct Dialer(pub Duration);

impl Dialer {
    /// No error quotes the proxy's URL, which may have a password.
    pub async fn connect(self, target: Uri) -> Result<TcpStream, BoxError> {
        let (mut tcp, proxy) = (kijabi_net::http::tcp(Some(self.0)), variable("HTTPS_PROXY"));
        if proxy.is_empty()
            || target.scheme_str() != Some("https")
            || is_exempt(&target, &variable("NO_PROXY"))
        {
            return Ok(tcp.call(target).await?.into_inner());
        }
        let url = if proxy.contains("://") { proxy } else { format!("http://{proxy}") };
        let url = url.parse::<Uri>().ok().filter(|it| it.scheme_str() == Some("http"));
        let url = url.ok_or("HTTPS_PROXY is not an http:// URL")?;
        let mut tunnel = Tunnel::new(url.clone(), tcp);
        if let Some((login, _)) = url.authority().and_then(|it| it.as_str().rsplit_once('@')) {
            let login = STANDARD.encode(percent_decode_str(login).collect::<Vec<_>>());
            tunnel = tunnel.with_auth(format!("Basic {login}").try_into()?);
        }
        let opened = tokio::time::timeout(self.0, tunnel.call(target)).await;
        let opened = opened.map_err(|_| "proxyconnect: i/o timeout")?;
        Ok(opened.map_err(|error| format!("proxyconnect: {error}"))?.into_inner())
    }
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<TcpStream>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, target: Uri) -> Self::Future {
        let connecting = self.connect(target);
        Box::pin(async { connecting.await.map(TokioIo::new) })
    }
}

fn variable(name: &str) -> String {
    let both = [name.to_owned(), name.to_lowercase()].map(std::env::var);
    both.into_iter().flatten().find(|value| !value.is_empty()).unwrap_or_default()
}

/// Whether a server is on this machine, or in the list of `NO_PROXY`. hyper-util's `Matcher` has
/// curl's rules, which differ from Go's for loopback, ports, `*.name` and `.name`.
fn is_exempt(target: &Uri, list: &str) -> bool {
    let host = target.host().unwrap_or_default().trim_matches(['[', ']']).to_lowercase();
    let (address, port) =
        (host.parse::<IpAddr>().ok(), format!(":{}", target.port_u16().unwrap_or(443)));
    let names_it = |entry: &str| {
        let bare = entry.strip_suffix(&port).unwrap_or(entry).trim_matches(['[', ']']);
        let domain = bare.trim_start_matches("*.").trim_start_matches('.');
        match address {
            _ if entry == "*" => true,
            Some(it) => {
                bare.parse() == Ok(it)
                    || entry.parse::<IpNet>().is_ok_and(|range| range.contains(&it))
            }
            // With a leading dot, only subdomains.
            None => host == bare || (!domain.is_empty() && host.ends_with(&format!(".{domain}"))),
        }
    };
    host == "localhost"
        || address.is_some_and(|it| it.is_loopback())
        || list.to_lowercase().split(',').map(str::trim).any(names_it)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_has_domains_ranges_and_ports() {
        let list = "A.example, .b.example,c.example:8443,192.0.2.0/25,2001:db8::1,*.d.example,";
        let exempt = |host: &str| is_exempt(&format!("https://{host}/").parse().unwrap(), list);
        for host in "a.example x.a.example x.b.example c.example:8443 192.0.2.9 [2001:db8::1] [::1]"
            .split(' ')
        {
            assert!(exempt(host), "{host}");
        }
        assert!(exempt("x.d.example"));
        for host in ["xa.example", "b.example", "c.example", "d.example", "192.0.2.200", "example."]
        {
            assert!(!exempt(host), "{host}");
        }
    }
}
