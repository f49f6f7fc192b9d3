//! client-go's metrics of API requests, `rest_client_*`, for the component that makes them.

use std::sync::OnceLock;

use http::uri::Authority;
use http::{Method, Request, StatusCode};
use kijabi_common::clock::{self, Instant};
use kijabi_common::metrics::Component;
use prometheus::{HistogramVec, IntCounterVec};

const BOUNDS: &[f64] = &[0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0];

static METRICS: [OnceLock<(IntCounterVec, HistogramVec)>; 5] = [const { OnceLock::new() }; 5];

/// A request whose response has not begun.
pub(super) struct Call {
    component: Component,
    method: Method,
    host: Option<Authority>,
    began: Instant,
}

impl Call {
    pub(super) fn begin<B>(mut component: Component, request: &Request<B>) -> Self {
        // The agent has one client, and watches these for its service proxy.
        let is_of_proxy =
            |path: &str| path.ends_with("/services") || path.ends_with("/endpointslices");
        if component == Component::Kubelet && is_of_proxy(request.uri().path()) {
            component = Component::Proxy;
        }
        let (method, host) = (request.method().clone(), request.uri().authority().cloned());
        Self { component, method, host, began: clock::now() }
    }

    /// Without a status, there was no response.
    pub(super) fn end(self, status: Option<StatusCode>) {
        let (requests, durations) = METRICS[self.component as usize].get_or_init(|| {
            let requests = self.component.counter(
                "rest_client_requests_total",
                "API requests by status code.",
                &["code", "method", "host"],
            );
            let durations = self.component.histogram(
                "rest_client_request_duration_seconds",
                "Time until the response to an API request began.",
                &["verb", "host"],
                BOUNDS,
            );
            (requests, durations)
        });
        let (method, host) =
            (self.method.as_str(), self.host.as_ref().map_or("", Authority::as_str));
        let code = status.as_ref().map_or("<error>", StatusCode::as_str);
        requests.with_label_values(&[code, method, host]).inc();
        durations.with_label_values(&[method, host]).observe(self.began.elapsed().as_secs_f64());
    }
}
