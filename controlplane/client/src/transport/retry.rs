//! Retries requests that are answered with `Retry-After`, as client-go does.
//!
//! A write is retried only after 429 or 503. After any other server error it may have been stored.

use std::time::Duration;

use http::header::RETRY_AFTER;
use http::{Request, Response};
use kube::client::Body;

/// client-go's limit.
const RETRIES_MAX: u32 = 10;
/// An answer that asks for a longer wait goes to the caller.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The policy for tower's retry layer.
#[derive(Clone, Debug, Default)]
pub struct RetryAfter {
    retries: u32,
    has_patient_reads: bool,
}

impl RetryAfter {
    /// Also retries a read after 429, 503 or 504 without the header: for a command that has no loop
    /// of its own and should outlast a leader election in the store.
    pub fn with_patient_reads() -> Self {
        Self { retries: 0, has_patient_reads: true }
    }
}

impl<B, E> tower::retry::Policy<Request<Body>, Response<B>, E> for RetryAfter {
    type Future = tokio::time::Sleep;

    fn retry(
        &mut self,
        request: &mut Request<Body>,
        result: &mut Result<Response<B>, E>,
    ) -> Option<Self::Future> {
        let response = result.as_ref().ok()?;
        let is_safe = matches!(response.status().as_u16(), 429 | 503)
            || response.status().is_server_error() && request.method().is_safe();
        let is_passing = matches!(response.status().as_u16(), 429 | 503 | 504);
        let seconds = match response.headers().get(RETRY_AFTER) {
            None if self.has_patient_reads && is_passing && request.method().is_safe() => 1,
            header => header?.to_str().ok()?.parse().ok()?,
        };
        let wait = Duration::from_secs(seconds);
        self.retries += 1;
        (is_safe && self.retries <= RETRIES_MAX && wait <= WAIT_MAX)
            .then(|| tokio::time::sleep(wait))
    }

    fn clone_request(&mut self, request: &Request<Body>) -> Option<Request<Body>> {
        let mut copy = Request::new(request.body().try_clone()?);
        copy.method_mut().clone_from(request.method());
        copy.uri_mut().clone_from(request.uri());
        copy.headers_mut().clone_from(request.headers());
        copy.extensions_mut().clone_from(request.extensions());
        Some(copy)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tower::ServiceExt as _;

    use super::*;

    #[tokio::test]
    async fn only_reads_are_retried_on_a_gateway_timeout() {
        use tower::retry::Policy as _;
        for (method, code, is_repeated) in
            [("GET", 504, true), ("GET", 500, false), ("POST", 503, false), ("POST", 504, false)]
        {
            let mut request = Request::builder().method(method).body(Body::empty()).unwrap();
            let mut answer = Response::builder().status(code).body(());
            let wait = RetryAfter::with_patient_reads().retry(&mut request, &mut answer);
            assert_eq!(wait.is_some(), is_repeated, "{method} {code}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_is_repeated_only_if_the_server_asks_and_it_had_no_effect() {
        for (method, code, retry_after, expected) in [
            ("POST", 504, None, 1),
            ("POST", 504, Some("1"), 1),
            ("POST", 429, None, 1),
            ("POST", 429, Some("1"), 11),
            ("POST", 503, Some("1"), 11),
            ("GET", 503, None, 1),
            ("GET", 504, Some("1"), 11),
            ("GET", 409, Some("1"), 1),
            ("GET", 503, Some("soon"), 1),
            ("GET", 503, Some("18446744073709551615"), 1),
        ] {
            let (sent, began) = (Cell::new(0), kijabi_common::clock::now());
            let server = tower::service_fn(|request: Request<Body>| {
                assert_eq!((request.method().as_str(), request.uri().path()), (method, "/api"));
                sent.set(sent.get() + 1);
                let mut response = Response::builder().status(code);
                if let Some(seconds) = retry_after {
                    response = response.header(RETRY_AFTER, seconds);
                }
                std::future::ready(response.body(()))
            });
            let request = Request::builder().method(method).uri("/api").body(Body::empty());
            let client = tower::retry::Retry::new(RetryAfter::default(), server);
            assert_eq!(client.oneshot(request.unwrap()).await.unwrap().status(), code);
            let seen = (sent.get(), began.elapsed().as_secs());
            assert_eq!(seen, (expected, expected - 1), "{method} {code} {retry_after:?}");
        }
    }
}
