//! Samples repeated log lines, as zap does.
//!
//! Lines are counted by call site, so a client cannot evade the sampling by varying their content.

use std::collections::BTreeMap;

use kijabi_common::clock;
use parking_lot::Mutex;
use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// Each second, a call site logs its first `INITIAL` lines, then one in `THEREAFTER`.
const INITIAL: u64 = 100;
const THEREAFTER: u64 = 100;

/// The layer that drops the excess lines.
#[derive(Debug, Default)]
pub(super) struct Sampler {
    counts: Mutex<BTreeMap<CallSite, Count>>,
}

/// File and line, of which there is a bounded number.
type CallSite = (&'static str, u32);
/// The current second, and the number of lines in it.
type Count = (u64, u64);

impl Sampler {
    fn allows(&self, call_site: CallSite, second: u64) -> bool {
        let mut counts = self.counts.lock();
        let (window, count) = counts.entry(call_site).or_default();
        if *window != second {
            (*window, *count) = (second, 0);
        }
        *count += 1;
        *count <= INITIAL || (*count - INITIAL).is_multiple_of(THEREAFTER)
    }
}

impl<S: Subscriber> Layer<S> for Sampler {
    fn event_enabled(&self, event: &Event<'_>, _context: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        let call_site = (metadata.file().unwrap_or_default(), metadata.line().unwrap_or_default());
        self.allows(call_site, clock::wall_ms() / 1000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_call_site_is_sampled_separately() {
        let sampler = Sampler::default();
        let passed =
            |call_site, second| (0..1_000).filter(|_| sampler.allows(call_site, second)).count();
        assert_eq!(passed(("a", 1), 1), 109);
        assert_eq!(passed(("a", 2), 1), 109);
        assert_eq!(passed(("a", 1), 2), 109);
    }
}
