//! One connection to an API server, which is dialed on demand.
//!
//! hyper dials for each request that finds no connection, since the server may speak only HTTP/1.1.
//! After a server's restart that would be a TLS handshake for each watch of each node.

use std::time::Duration;

use futures::FutureExt as _;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::client::legacy::connect::{CaptureConnection, capture_connection};
use hyper_util::client::legacy::{Client, Error};
use kijabi_common::clock::{self, Instant};
use kube::client::Body;
use parking_lot::Mutex;

use super::Connector;

/// How long a dial may hold up other requests, which then dial for themselves.
const DIAL_WAIT_MAX: Duration = Duration::from_secs(3);

pub(super) struct Connection {
    client: Client<Connector, Body>,
    last_dial: Mutex<Option<Dial>>,
}

/// A request's wait for a connection. Usually there is one, and it is over at once.
#[derive(Clone)]
struct Dial {
    connected: CaptureConnection,
    deadline: Instant,
}

impl Dial {
    /// Resolves when its request has a connection, has failed or was dropped.
    async fn ended(&mut self) {
        self.connected.wait_for_connection_metadata().await;
    }

    fn is_over(&mut self) -> bool {
        self.ended().now_or_never().is_some() || clock::now() >= self.deadline
    }
}

impl Connection {
    pub(super) fn new(client: Client<Connector, Body>) -> Self {
        Self { client, last_dial: Mutex::default() }
    }

    pub(super) async fn request(
        &self,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, Error> {
        if let Some(mut dial) = self.dial_before(&mut request) {
            let _ = tokio::time::timeout_at(dial.deadline, dial.ended()).await;
        }
        self.client.request(request).await
    }

    /// The dial in progress. If there is none, that of `request` takes its place.
    fn dial_before(&self, request: &mut Request<Body>) -> Option<Dial> {
        let mut last = self.last_dial.lock();
        if !last.as_mut().is_none_or(Dial::is_over) {
            return last.clone();
        }
        let deadline = clock::now() + DIAL_WAIT_MAX;
        *last = Some(Dial { connected: capture_connection(request), deadline });
        None
    }
}
