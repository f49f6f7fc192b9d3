//! How long watch streams take to queue their responses, under the names of etcd 3.7.

use kijabi_common::clock::Instant;
use prometheus::{Histogram, HistogramOpts, Registry, exponential_buckets};

#[derive(Debug)]
pub(crate) struct SendLoop {
    events: Histogram,
    per_event: Histogram,
    pub(crate) control: Histogram,
    pub(crate) progress: Histogram,
}

impl Default for SendLoop {
    fn default() -> Self {
        let histogram = |name: &str, subject: &str| {
            let name = format!("etcd_debugging_server_watch_send_loop_{name}_seconds");
            let options =
                HistogramOpts::new(name, format!("Time of a watch stream for {subject}."));
            exponential_buckets(0.001, 2.0, 14)
                .and_then(|buckets| Histogram::with_opts(options.buckets(buckets)))
                .expect("names and buckets are valid")
        };
        Self {
            events: histogram("watch_stream_duration", "a batch of events"),
            per_event: histogram("watch_stream_duration_per_event", "an event of a batch"),
            control: histogram("control_stream_duration", "a request"),
            progress: histogram("progress_duration", "periodic progress"),
        }
    }
}

impl SendLoop {
    pub(crate) fn delivered(&self, events: usize, started: Instant) {
        if events > 0 {
            let took = started.elapsed().as_secs_f64();
            self.events.observe(took);
            self.per_event.observe(took / events as f64);
        }
    }

    /// Idempotent.
    pub(super) fn register(&self, registry: &Registry) {
        for histogram in [&self.events, &self.per_event, &self.control, &self.progress] {
            let _ = registry.register(Box::new(histogram.clone()));
        }
    }
}
