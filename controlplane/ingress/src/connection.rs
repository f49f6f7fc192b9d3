//! Shares the connection limit among clients, and counts open connections.
//!
//! A proxy in front of the cluster can use half of them, and no client can use up the rest.

use std::net::IpAddr;
use std::sync::Arc;

use http::HeaderValue;
use kijabi_net::shares::{Shares, Slot, host};

use crate::metrics::{CONNECTIONS, CONNECTIONS_REFUSED};

/// One connection's share of the limit, released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    _slot: Slot<IpAddr>,
}

impl Permit {
    pub(crate) fn take(permits: &Arc<Shares<IpAddr>>, client: IpAddr) -> Option<Arc<Self>> {
        let Some(slot) = permits.take(host(client)) else {
            CONNECTIONS_REFUSED.inc();
            return None;
        };
        CONNECTIONS.inc();
        Some(Arc::new(Self { _slot: slot }))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        CONNECTIONS.dec();
    }
}

/// The client of a request: the connection's peer, or whom a trusted proxy names.
#[derive(Clone, Debug)]
pub(crate) struct Origin {
    pub(crate) client: IpAddr,
    /// The port and the scheme that the client has used, here or at the proxy.
    pub(crate) port: u16,
    pub(crate) is_https: bool,
    /// Whether the connection to this machine has TLS.
    pub(crate) is_tls: bool,
    pub(crate) is_proxied: bool,
    /// A trusted proxy's `X-Forwarded-Host`.
    pub(crate) forwarded_host: Option<HeaderValue>,
    pub(crate) permit: Arc<Permit>,
}

impl Origin {
    pub(crate) fn new(client: IpAddr, port: u16, is_tls: bool, permit: Arc<Permit>) -> Self {
        let (is_https, is_proxied, forwarded_host) = (is_tls, false, None);
        Self { client, port, is_https, is_tls, is_proxied, forwarded_host, permit }
    }

    pub(crate) fn scheme(&self) -> &'static str {
        if self.is_https { "https" } else { "http" }
    }
}
