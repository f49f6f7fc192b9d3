//! Dials the API server, directly or through a kubeconfig's `proxy-url`.

use anyhow::{Context as _, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderValue, Uri};
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::rt::TokioIo;
use kijabi_client::transport::tls;
use percent_encoding::percent_decode_str;
use tokio::net::TcpStream;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, ServiceExt as _};

/// With TLS only if it leads to an HTTPS proxy.
type Stream = MaybeHttpsStream<TokioIo<TcpStream>>;
pub(super) type Dialer = BoxCloneSyncService<Uri, Stream, BoxError>;

const SOCKS_PORT: u16 = 1080;

/// No error quotes the proxy's URL, which may have a password.
pub(super) fn dialer(config: &kube::Config) -> anyhow::Result<Dialer> {
    let tcp = kijabi_net::http::tcp(config.connect_timeout);
    let Some(proxy) = &config.proxy_url else {
        return Ok(Dialer::new(tcp.map_response(Stream::Http).map_err(BoxError::from)));
    };
    match proxy.scheme_str() {
        Some("http" | "https") => {
            // kubectl, too, verifies a proxy by the cluster's CAs.
            let to_proxy = HttpsConnector::from((tcp, tls::settings(config, None)?));
            let mut tunnel = Tunnel::new(proxy.clone(), to_proxy);
            if let Some((user, password)) = login(proxy) {
                let encoded = STANDARD.encode(format!("{user}:{password}"));
                tunnel = tunnel.with_auth(HeaderValue::try_from(format!("Basic {encoded}"))?);
            }
            Ok(Dialer::new(tunnel.map_err(BoxError::from)))
        }
        Some("socks5") => {
            let host = proxy.host().context("proxy-url has no host")?;
            let address = format!("socks5://{host}:{}", proxy.port_u16().unwrap_or(SOCKS_PORT));
            let mut socks = SocksV5::new(address.parse()?, tcp);
            if let Some((user, password)) = login(proxy) {
                socks = socks.with_auth(user, password);
            }
            Ok(Dialer::new(socks.map_response(Stream::Http).map_err(BoxError::from)))
        }
        _ => bail!("proxy-url must begin with http://, https:// or socks5://"),
    }
}

fn login(proxy: &Uri) -> Option<(String, String)> {
    let (login, _) = proxy.authority()?.as_str().rsplit_once('@')?;
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    Some((decoded(user), decoded(password)))
}
