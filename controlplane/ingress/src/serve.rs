//! Accepts connections of clients and proxies, terminates TLS and enforces the connection limits.

use std::convert::Infallible;
use std::io;
use std::net::Ipv6Addr;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, StatusCode, Version};
use hyper::body::{Body as _, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use kijabi_common::tasks::{self, Shutdown};
use kijabi_net::conversation::Heard;
use kijabi_net::head;
use kijabi_net::shares::Shares;
use kijabi_net::tls;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{StartHandshake, TlsAcceptor};

use crate::certificates::Certificates;
use crate::connection::{Origin, Permit};
use crate::forward::Forwarder;
use crate::limits::{
    CONNECTIONS_MAX, DRAIN_TIMEOUT, HANDSHAKE_TIMEOUT, HEADER_BYTES_MAX, HEADER_TIMEOUT,
    HEADERS_MAX, STREAMS_MAX,
};
use crate::proxies;
use crate::request_line::{BodyWasRead, Lenient};

const NO_PROXY_HEADER: &[u8] = b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\n\r\n\
    connections from this address must begin with a PROXY protocol header\n";

/// The state shared by all connections.
#[derive(Clone)]
pub(crate) struct Server {
    forwarder: Arc<Forwarder>,
    tls: TlsAcceptor,
    permits: Arc<Shares<std::net::IpAddr>>,
    shutdown: Shutdown,
}

impl Server {
    pub(crate) fn new(
        forwarder: Arc<Forwarder>,
        certificates: Arc<Certificates>,
        shutdown: Shutdown,
    ) -> Self {
        let config = tls::server(certificates, None, &["h2", "http/1.1", "http/1.0"]);
        Self {
            forwarder,
            tls: Arc::new(config).into(),
            permits: Shares::new(CONNECTIONS_MAX),
            shutdown,
        }
    }

    /// Listens on all IPv4 and IPv6 addresses.
    pub(crate) async fn listen(port: u16) -> io::Result<TcpListener> {
        match kijabi_net::listen::tcp((Ipv6Addr::UNSPECIFIED, port).into()).await {
            // Without IPv6.
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
                TcpListener::bind(("0.0.0.0", port)).await
            }
            listener => listener,
        }
    }

    /// Accepts connections until shutdown.
    pub(crate) async fn serve(self, listener: TcpListener, is_tls: bool) {
        let port = listener.local_addr().map_or(0, |address| address.port());
        loop {
            let accepted = tokio::select! {
                () = self.shutdown.wait() => return,
                accepted = listener.accept() => accepted,
            };
            let Ok((stream, client)) = accepted else {
                // Out of descriptors: others have to close theirs first.
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            let client = client.ip().to_canonical();
            let Some(permit) = Permit::take(&self.permits, client) else { continue };
            let (server, from) = (self.clone(), Origin::new(client, port, is_tls, permit));
            // The connection ends by itself after the shutdown, once its requests are answered.
            tasks::spawn_isolated("ingress-connection", Shutdown::new(), async move {
                server.connection(stream, from).await;
            });
        }
    }

    async fn connection(&self, mut stream: TcpStream, mut from: Origin) {
        let _ = stream.set_nodelay(true);
        if proxies::is_listed(&self.forwarder.class().proxy_protocol_from, from.client) {
            let reading = Box::pin(self.behind_proxy(&mut stream, from));
            let Ok(Some(client)) = tokio::time::timeout(HANDSHAKE_TIMEOUT, reading).await else {
                return;
            };
            from = client;
        }
        if !from.is_tls {
            return self.serve_http(stream, from).await;
        }
        let handshake = if self.forwarder.passes_any_host() {
            let passed = tokio::select! {
                () = self.shutdown.wait() => return,
                passed = Box::pin(self.forwarder.pass_through(&mut stream, &from)) => passed,
            };
            if let Err(error) = &passed {
                tracing::debug!(%error, client = %from.client, "a TLS connection has failed");
            }
            let Ok(Some(hello)) = passed else { return };
            StartHandshake::from_parts(hello, stream).into_stream(self.tls.config().clone())
        } else {
            self.tls.accept(stream)
        };
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
            Ok(Ok(stream)) => self.serve_http(stream, from).await,
            Ok(Err(error)) => tracing::debug!(%error, client = %from.client, "no TLS connection"),
            Err(_) => {}
        }
    }

    /// The client that the PROXY protocol header names. `None` ends the connection.
    async fn behind_proxy(&self, stream: &mut TcpStream, proxy: Origin) -> Option<Origin> {
        let named = match proxies::read_header(stream).await {
            Ok(Some(named)) => named,
            Ok(None) => return Some(proxy),
            Err(error) => {
                tracing::debug!(%error, proxy = %proxy.client, "no PROXY protocol header");
                if error.kind() == io::ErrorKind::InvalidData && !proxy.is_tls {
                    stream.write_all(NO_PROXY_HEADER).await.ok()?;
                    stream.shutdown().await.ok()?;
                    // Closing with unread bytes would reset the connection, and lose the answer.
                    tokio::io::copy(stream, &mut tokio::io::sink()).await.ok()?;
                }
                return None;
            }
        };
        let (client, port) = (named.source.ip().to_canonical(), named.destination.port());
        // The connection now counts for the client, which thus cannot use up the proxy's share.
        let permit = Permit::take(&self.permits, client)?;
        // As in ingress-nginx, a proxy that was reached at port 443 has terminated TLS.
        let is_https = proxy.is_tls || port == 443;
        Some(Origin { client, port, is_https, is_proxied: true, permit, ..proxy })
    }

    async fn serve_http<S>(&self, stream: S, from: Origin)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let mut builder = Builder::new(TokioExecutor::new());
        builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
        builder.http2().timer(TokioTimer::new()).max_concurrent_streams(STREAMS_MAX);
        builder.http1().max_headers(HEADERS_MAX).preserve_header_case(true);
        builder.http2().max_header_list_size(HEADER_BYTES_MAX);
        builder.http2().keep_alive_interval(HEADER_TIMEOUT);
        let (forwarder, heard) = (self.forwarder.clone(), Heard::new());
        let (stream, head_is_next) = Lenient::new(stream);
        let service = service_fn(|request: Request<Incoming>| {
            heard.mark();
            head_is_next.set(false);
            let (forwarder, from, next) = (forwarder.clone(), from.clone(), head_is_next.clone());
            let (version, is_empty) = (request.version(), request.body().is_end_stream());
            async move {
                let method = request.method().clone();
                let response = forwarder.answer(request, from).await;
                let is_read = is_empty || response.extensions().get::<BodyWasRead>().is_some();
                let stays = response.status() != StatusCode::SWITCHING_PROTOCOLS;
                next.set(version < Version::HTTP_2 && is_read && stays);
                Ok::<_, Infallible>(head::response_to(&method, response))
            }
        });
        let serving = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
        let mut serving = std::pin::pin!(serving);
        tokio::select! {
            _ = serving.as_mut() => return,
            () = heard.silent_for(HEADER_TIMEOUT) => return,
            () = self.shutdown.wait() => serving.as_mut().graceful_shutdown(),
        }
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, serving).await;
    }
}

/// Where a client can connect to a listener on this machine.
#[cfg(test)]
pub(crate) fn local(listener: &TcpListener) -> std::net::SocketAddr {
    std::net::SocketAddr::from(([127, 0, 0, 1], listener.local_addr().expect("it is bound").port()))
}
