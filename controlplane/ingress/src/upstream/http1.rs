//! Connections to HTTP/1.1 backends.
//!
//! hyper-util's pooled client prepares a new connection for each request, in case none is idle.

use std::sync::Arc;

use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::client::conn::http1::{Builder, SendRequest};
use kijabi_common::tasks;

use super::idle::{Idle, Keep, State};
use super::{Call, Connector, UpstreamError};
use crate::body::{Body, BoxError};
use crate::limits::{HEADERS_MAX, IDLE_MAX};

#[derive(Debug)]
pub(super) struct Pool {
    connector: Connector,
    idle: Arc<Idle<SendRequest<Body>>>,
}

impl Pool {
    pub(super) fn new(connector: Connector) -> Self {
        Self { connector, idle: Idle::new(IDLE_MAX) }
    }

    /// With `is_fresh`, on a new connection.
    pub(super) async fn send(
        &self,
        address: &Arc<str>,
        mut request: Request<Body>,
        call: &Call<'_>,
        is_fresh: bool,
    ) -> Result<Response<Body>, UpstreamError> {
        loop {
            let kept = if is_fresh { None } else { self.idle.take(address) };
            let is_reused = kept.is_some();
            let mut sender = match kept {
                Some(sender) => sender,
                None => Box::pin(self.connect(address, call)).await?,
            };
            let mut error = match call.with_idle_timeout(sender.try_send_request(request)).await? {
                Ok(response) => {
                    let pooled = Pooled(Some((address.clone(), sender)), self.idle.clone());
                    let hold = move |error| {
                        // The closure owns it, and is dropped with the body.
                        let _ = &pooled;
                        BoxError::from(error)
                    };
                    return Ok(response.map(|body| body.map_err(hold).boxed()));
                }
                Err(error) => error,
            };
            // The request comes back if the backend had closed the idle connection.
            let unsent = error.take_message().filter(|_| is_reused);
            request = unsent.ok_or_else(|| UpstreamError::Exchange(error.into_error().into()))?;
        }
    }

    async fn connect(
        &self,
        address: &str,
        call: &Call<'_>,
    ) -> Result<SendRequest<Body>, UpstreamError> {
        let connecting = self.connector.connect(address);
        // A timeout that could end while connecting must not count yet: nothing was sent.
        let stream = if call.read_timeout.min(call.send_timeout) <= call.connect_timeout {
            call.connecting(connecting).await?
        } else {
            call.with_idle_timeout(connecting).await?
        };
        let mut builder = Builder::new();
        builder
            .max_headers(HEADERS_MAX)
            .title_case_headers(true)
            .allow_spaces_after_header_name_in_responses(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .ignore_invalid_headers_in_responses(true);
        let opened = builder.handshake(stream.map_err(UpstreamError::Connect)?).await;
        let (sender, running) = opened.map_err(|error| UpstreamError::Connect(error.into()))?;
        // It ends with its sender, or when a request is given up.
        tasks::detach("ingress-backend", running.with_upgrades());
        Ok(sender)
    }
}

impl Keep for SendRequest<Body> {
    fn state(&self) -> State {
        match (self.is_ready(), self.is_closed()) {
            (_, true) => State::Closed,
            (true, _) => State::Ready,
            _ => State::Busy,
        }
    }
}

/// Returns a connection to its pool. hyper closes one whose response was not read to the end.
struct Pooled(Option<(Arc<str>, SendRequest<Body>)>, Arc<Idle<SendRequest<Body>>>);

impl Drop for Pooled {
    fn drop(&mut self) {
        if let Some((address, sender)) = self.0.take() {
            self.1.put(address, sender);
        }
    }
}
