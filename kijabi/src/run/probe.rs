//! Probes API servers at `/readyz` over persistent connections, and tells slow ones from dead ones.
//!
//! A busy server may be silent for long, but its kernel still accepts connections; a partitioned or
//! powered-off one does not. All timeouts are in addition to the measured round trips.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::{Either, select};
use kube::Client;
use parking_lot::Mutex;

use super::round_trips::{ROUND_TRIP_MAX, RoundTrips};

/// A slower server is not ready. It must fail twice before clients leave it, because a busy machine
/// is sometimes slow.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// After this long without a response, check whether the machine accepts connections.
pub(crate) const PROMPT_RESPONSE: Duration = Duration::from_millis(150);
/// How long a machine may take to accept a connection. Its kernel does that, however busy it is.
const ACCEPT_TIMEOUT: Duration = Duration::from_millis(250);

/// A probe's result, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Health {
    /// It accepts no connections.
    Gone,
    /// It accepts connections, but is not ready or too slow.
    Alive,
    Ready,
}

/// A client of `/readyz` of many servers.
pub(crate) struct Probe {
    ca_der: Vec<Vec<u8>>,
    clients: Mutex<BTreeMap<SocketAddr, Client>>,
    pub(super) round_trips: RoundTrips,
}

impl Probe {
    /// Servers are verified against this CA.
    pub(crate) fn new(ca_pem: &str) -> anyhow::Result<Self> {
        Ok(Self {
            ca_der: kijabi_lifecycle::machine::pem::certificates(ca_pem)?,
            clients: Mutex::default(),
            round_trips: RoundTrips::new(),
        })
    }

    /// Probes a server, waiting at least [`PROMPT_RESPONSE`] for it to report ready.
    pub(crate) async fn check(&self, server: SocketAddr, wait: Duration) -> Health {
        let (mut answer, trip) = (pin!(self.ask(server)), self.round_trips.to(server));
        if let Ok(health) = tokio::time::timeout(PROMPT_RESPONSE + trip, &mut answer).await {
            return health;
        }
        match select(answer, pin!(self.accepts(server))).await {
            Either::Left((health, _)) => health,
            Either::Right((false, _)) => Health::Gone,
            Either::Right((true, answer)) => {
                // A new connection takes three round trips.
                let rest = wait.saturating_sub(PROMPT_RESPONSE) + trip * 2;
                tokio::time::timeout(rest, answer).await.unwrap_or(Health::Alive)
            }
        }
    }

    async fn ask(&self, server: SocketAddr) -> Health {
        let client = match self.client(server) {
            Ok(client) => client,
            Err(error) => {
                tracing::warn!(%server, "cannot probe the API server: {error:#}");
                return Health::Gone;
            }
        };
        // `etcd-readiness` duplicates the store check. A KMS outage affects all servers, and must
        // not take the floating address from them.
        let request =
            http::Request::get("/readyz?exclude=etcd&exclude=kms-providers").body(Vec::new());
        let request = request.expect("a path is a URI");
        let began = kijabi_common::clock::now();
        match client.request_text(request).await {
            Ok(_) => {
                self.round_trips.note_answer(server, began.elapsed());
                Health::Ready
            }
            Err(kube::Error::Api(_)) => Health::Alive,
            // Perhaps only the pooled connection was closed.
            Err(_) if self.accepts(server).await => Health::Alive,
            Err(_) => Health::Gone,
        }
    }

    fn client(&self, server: SocketAddr) -> anyhow::Result<Client> {
        let mut clients = self.clients.lock();
        if let Some(client) = clients.get(&server) {
            return Ok(client.clone());
        }
        let url = format!("https://{server}").parse().context("an address is part of a URL")?;
        let mut config = kube::Config::new(url);
        config.root_cert = Some(self.ca_der.clone());
        config.connect_timeout = Some(ROUND_TRIP_MAX);
        // The next probe is the retry.
        config.default_retry = false;
        let client = kijabi_lifecycle::machine::api::plain_client(&config)?;
        clients.insert(server, client.clone());
        Ok(client)
    }

    async fn accepts(&self, server: SocketAddr) -> bool {
        self.round_trips.connect(server, ACCEPT_TIMEOUT).await.is_some()
    }
}
