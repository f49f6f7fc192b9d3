//! The figures that are taken from a run, and their units.

use crate::load::report::Report;
use crate::suite::results::{Metric, Sample};

/// The result of a measurement.
#[derive(Clone, Debug, serde::Serialize)]
pub(super) enum Value {
    Report(Box<Report>),
    Seconds(f64),
}

impl Value {
    pub(super) fn shown(&self) -> String {
        match self {
            Self::Report(report) => {
                let memory = format!("{:.0} MB", report.usage.rss_bytes as f64 / 1e6);
                let events = match report.extra.as_ref().map(|extra| (extra.bytes_each, extra)) {
                    None => String::new(),
                    // An idle load has no operations to report.
                    Some((Some(bytes), _)) => {
                        return format!("{memory}, {:.1} KB each", bytes / 1e3);
                    }
                    Some((None, extra)) => format!(", {:.0} events/s", extra.per_second),
                };
                format!(
                    "{:.0}/s, p99 {:.2} ms, max {:.1} ms, {:.1} µs CPU ({:.1} here, others {:.1} cores), {memory}{events}",
                    report.per_second,
                    millis(report.latency.p99),
                    millis(report.latency.max),
                    report.server_cpu_us,
                    report.client_cpu_us,
                    report.others_cores,
                )
            }
            Self::Seconds(seconds) => format!("{seconds:.3} s"),
        }
    }
}

fn millis(micros: u64) -> f64 {
    micros as f64 / 1_000.0
}

/// How a figure is taken from a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Figure {
    PerSecond,
    Events,
    EventsP99,
    /// The time until a lagging watcher caught up.
    CaughtUp,
    P50,
    P99,
    Max,
    /// The maximum latency as a multiple of the median.
    MaxOverP50,
    CpuMicros,
    Rss,
    /// RSS without file-backed pages.
    RssOwn,
    /// Memory of each watch.
    Each,
    Seconds,
}

impl Figure {
    pub(super) fn unit(self) -> &'static str {
        match self {
            Self::PerSecond => "/s",
            Self::Events => "events/s",
            Self::EventsP99 => "ms p99 of events",
            Self::CaughtUp => "s to catch up",
            Self::P50 => "ms p50",
            Self::P99 => "ms p99",
            Self::Max => "ms max",
            Self::MaxOverP50 => "max ÷ p50",
            Self::CpuMicros => "µs CPU",
            Self::Rss => "MB",
            Self::RssOwn => "MB not mapped",
            Self::Each => "KB each",
            Self::Seconds => "s",
        }
    }

    pub(super) fn name(self, load: &str) -> String {
        format!("{load}: {}", self.unit())
    }

    pub(super) fn sample(self, load: &str, value: &Value) -> Option<Sample> {
        let is_bound = matches!(value, Value::Report(it) if it.is_generator_bound());
        let (name, value) = (self.name(load), self.of(value)?);
        Some(match self {
            Self::PerSecond | Self::Events => {
                Sample::rate(name, value, is_bound).of(load, Metric::Rate)
            }
            Self::CpuMicros => Sample::cost(name, value).of(load, Metric::Cpu),
            _ => Sample::cost(name, value),
        })
    }

    pub(super) fn of(self, value: &Value) -> Option<f64> {
        let report = match (self, value) {
            (Self::Seconds, Value::Seconds(seconds)) => return Some(*seconds),
            (_, Value::Seconds(_)) | (Self::Seconds, _) => return None,
            (_, Value::Report(report)) => report,
        };
        // Without a finished operation there is no latency.
        let latency = Some(report.latency).filter(|it| it.max > 0);
        let events = report.extra.as_ref().map(|it| it.latency).filter(|it| it.max > 0);
        Some(match self {
            Self::PerSecond => report.per_second,
            Self::Events => report.extra.as_ref()?.per_second,
            Self::EventsP99 => millis(events?.p99),
            Self::CaughtUp => millis(events?.max) / 1_000.0,
            Self::P50 => millis(latency?.p50),
            Self::P99 => millis(latency?.p99),
            Self::Max => millis(latency?.max),
            Self::MaxOverP50 => latency?.max as f64 / latency?.p50.max(1) as f64,
            Self::CpuMicros => report.server_cpu_us,
            Self::Rss => report.usage.rss_bytes as f64 / 1e6,
            Self::RssOwn => report.usage.rss_own_bytes as f64 / 1e6,
            Self::Each => report.extra.as_ref()?.bytes_each? / 1e3,
            Self::Seconds => return None,
        })
    }
}
