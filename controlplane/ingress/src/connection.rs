//! Shares the connection limit among clients, and counts open connections.
//!
//! A proxy in front of the cluster can use half of them, and no client can use up the rest.

use std::net::IpAddr;
use std::sync::Arc;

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

/// The client connection of a request.
#[derive(Clone, Debug)]
pub(crate) struct Origin {
    pub(crate) client: IpAddr,
    pub(crate) port: u16,
    pub(crate) is_tls: bool,
    pub(crate) permit: Arc<Permit>,
}

impl Origin {
    pub(crate) fn scheme(&self) -> &'static str {
        if self.is_tls { "https" } else { "http" }
    }
}
