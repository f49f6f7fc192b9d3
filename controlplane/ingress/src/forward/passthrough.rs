//! `ssl-passthrough`: routes a TLS connection by SNI without terminating it.

use std::io;

use http::HeaderMap;
use rustls::server::{Accepted, Acceptor};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{Forwarder, Origin};
use crate::access;
use crate::body::BoxError;
use crate::failure::Failure;
use crate::limits::{CONNECT_TIMEOUT, HANDSHAKE_TIMEOUT, HELLO_BYTES_MAX, IDLE_TIME};

impl Forwarder {
    pub(crate) fn passes_any_host(&self) -> bool {
        self.routes.read().passes_any_host()
    }

    /// Relays the connection, or returns its ClientHello if TLS is to be terminated here.
    pub(crate) async fn pass_through(
        &self,
        client: &mut TcpStream,
        from: &Origin,
    ) -> Result<Option<Accepted>, BoxError> {
        let (hello, bytes) = tokio::time::timeout(HANDSHAKE_TIMEOUT, read_hello(client)).await??;
        let host = hello.client_hello().server_name().unwrap_or_default().to_ascii_lowercase();
        let routes = self.routes.read().clone();
        let Some(found) = routes.passthrough(&host) else { return Ok(Some(hello)) };
        // No path or password can be seen, so each rule of the host must admit the address.
        for site in &found.guards {
            if site.is_refused() || site.settings.external_auth.is_some() {
                return Err(Failure::Refused(site.key.clone()).into());
            }
            access::check(&site.settings, site.users.as_ref(), from.client, &HeaderMap::new())
                .await?;
        }
        let target = found.rule.target.clone().ok_or(Failure::NotAService)?;
        let timeout = found.rule.site.settings.connect_timeout.unwrap_or(CONNECT_TIMEOUT);
        drop(routes);
        let endpoints = self.backends.find(&target)?;
        let mut backend = self.upstream.connect(&target.service, &endpoints, timeout).await?;
        SockRef::from(&*client).set_tcp_keepalive(&TcpKeepalive::new().with_time(IDLE_TIME))?;
        backend.write_all(&bytes).await?;
        tokio::io::copy_bidirectional(client, &mut backend).await?;
        Ok(None)
    }
}

/// The ClientHello, which may come in many pieces, and all bytes that were read.
async fn read_hello(client: &mut TcpStream) -> io::Result<(Accepted, Vec<u8>)> {
    let (mut acceptor, mut bytes, mut piece) = (Acceptor::default(), Vec::new(), [0; 2048]);
    while bytes.len() < HELLO_BYTES_MAX {
        let length = client.read(&mut piece).await?;
        let mut unread = &piece[..length];
        bytes.extend_from_slice(unread);
        loop {
            if acceptor.read_tls(&mut unread)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if unread.is_empty() {
                break;
            }
        }
        if let Some(hello) = acceptor.accept().map_err(|(error, _)| io::Error::other(error))? {
            return Ok((hello, bytes));
        }
    }
    Err(io::Error::other("the ClientHello is too long"))
}
