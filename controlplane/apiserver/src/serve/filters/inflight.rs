//! Counts in-flight requests for the metrics, without running watches and streams.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::backend::metrics::Metrics;
use crate::base::request::RequestInfo;

/// The numbers of read-only and mutating requests in flight.
#[derive(Debug, Default)]
pub(crate) struct InFlight {
    read_only: AtomicUsize,
    mutating: AtomicUsize,
}

/// A request that is counted until this is dropped.
#[derive(Debug)]
pub(super) struct Counted<'a> {
    kind: &'static str,
    count: &'a AtomicUsize,
    metrics: Arc<Metrics>,
}

impl InFlight {
    /// Counts a request.
    pub(super) fn enter(&self, info: &RequestInfo, metrics: &Arc<Metrics>) -> Counted<'_> {
        let (kind, count) = self.of(info);
        metrics.set_in_flight(kind, count.fetch_add(1, Ordering::Relaxed) + 1);
        Counted { kind, count, metrics: metrics.clone() }
    }

    /// Counts a request that flow control rejected.
    pub(super) fn count_dropped(&self, info: &RequestInfo, metrics: &Metrics) {
        metrics.dropped(self.of(info).0);
    }

    fn of(&self, info: &RequestInfo) -> (&'static str, &AtomicUsize) {
        if info.is_read_only() {
            ("readOnly", &self.read_only)
        } else {
            ("mutating", &self.mutating)
        }
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        let left = self.count.fetch_sub(1, Ordering::Relaxed) - 1;
        self.metrics.set_in_flight(self.kind, left);
    }
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;

    #[test]
    fn reads_and_writes_are_counted_apart() {
        let metrics = Arc::new(Metrics::new("v1").unwrap());
        let counts = InFlight::default();
        let info = |method| RequestInfo::parse(&method, "/api/v1/pods", None).unwrap();
        let read = counts.enter(&info(Method::GET), &metrics);
        let _write = counts.enter(&info(Method::POST), &metrics);
        let shown = || String::from_utf8(metrics.render()).unwrap();
        let busy = "apiserver_current_inflight_requests{request_kind=\"readOnly\"} 1";
        assert!(shown().contains(busy), "{}", shown());
        drop(read);
        assert!(!shown().contains(busy), "{}", shown());
    }
}
