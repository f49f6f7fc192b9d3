//! The result of a single load, as a table and as JSON.
//!
//! CPU time per operation is the figure that a noisy machine affects least.

use std::fmt::Write as _;

use serde::ser::{Serialize, SerializeMap as _, Serializer};

use super::args::Bench;
use super::driver::Outcome;
pub use super::latency::Percentiles;
pub use super::maintenance::Chore;
pub use super::usage::Usage;

/// The thread utilisation above which the load generator counts as the bottleneck.
pub const GENERATOR_BUSY: f64 = 0.9;

/// A secondary measurement, such as the events that watchers received.
#[derive(Clone, Debug, serde::Serialize)]
pub struct Extra {
    /// What is counted.
    pub name: String,
    /// How many.
    pub count: u64,
    /// How many a second.
    pub per_second: f64,
    /// How long each took, in microseconds.
    pub latency: Percentiles,
    /// Bytes of server memory that each of them takes.
    pub bytes_each: Option<f64>,
}

/// The result of one run. A figure that could not be read is NaN, and the table and JSON omit it.
#[derive(Clone, Debug)]
pub struct Report {
    /// The load's name.
    pub workload: String,
    /// The endpoints under load.
    pub endpoints: Vec<String>,
    /// Connections.
    pub conns: usize,
    /// Clients.
    pub clients: usize,
    /// Seconds measured.
    pub seconds: f64,
    /// Operations that succeeded.
    pub operations: u64,
    /// Operations that failed.
    pub errors: u64,
    /// The first failure.
    pub first_error: Option<String>,
    /// Operations a second.
    pub per_second: f64,
    /// Latency in microseconds.
    pub latency: Percentiles,
    /// Microseconds of server CPU per operation.
    pub(crate) server_cpu_us: f64,
    /// Microseconds of the load generator's CPU per operation.
    pub(crate) client_cpu_us: f64,
    /// Syncs per operation.
    pub(crate) fsyncs_per_operation: f64,
    /// Bytes the server wrote to disk per operation.
    pub(crate) written_per_operation: f64,
    /// The load generator's thread utilisation; near 1 it is the bottleneck.
    pub(crate) client_busy: f64,
    /// Cores that other processes used during the run.
    pub(crate) others_cores: f64,
    /// Counters of the servers.
    pub usage: Usage,
    /// Maintenance operations during the run.
    pub maintenance: Vec<Chore>,
    /// The secondary measurement, if any.
    pub extra: Option<Extra>,
}

impl Report {
    pub(super) fn new(bench: &Bench, outcome: Outcome, extra: Option<Extra>) -> Self {
        let (common, used, usage) = (&bench.common, outcome.used, outcome.used.usage);
        let seconds = outcome.elapsed.as_secs_f64();
        let has_failed = outcome.operations == 0 && outcome.errors > 0;
        let each = |total: f64| {
            if has_failed { f64::NAN } else { total / outcome.operations.max(1) as f64 }
        };
        let if_read = |is_read: bool, total: f64| if is_read { each(total) } else { f64::NAN };
        Self {
            workload: bench.workload.name().into(),
            endpoints: common.endpoints.clone(),
            conns: common.conns,
            clients: common.clients,
            seconds,
            operations: outcome.operations,
            errors: outcome.errors,
            first_error: outcome.first_error,
            per_second: outcome.operations as f64 / seconds,
            latency: outcome.latency,
            server_cpu_us: if_read(used.has_processes, usage.server_cpu_s * 1e6),
            client_cpu_us: each(usage.client_cpu_s * 1e6),
            fsyncs_per_operation: if_read(used.has_syncs, usage.fsyncs as f64),
            written_per_operation: if_read(used.has_writes, usage.written_bytes as f64),
            client_busy: usage.client_cpu_s / seconds / common.threads() as f64,
            others_cores: usage.others_cpu_s / seconds,
            usage,
            maintenance: outcome.maintenance,
            extra,
        }
    }

    /// Whether this program, and not the server, set the rate.
    pub(crate) fn is_generator_bound(&self) -> bool {
        self.client_busy >= GENERATOR_BUSY
    }

    /// A human-readable table.
    pub fn table(&self) -> String {
        let mut text = String::new();
        let mut row = |name: &str, value: String| {
            let _ = writeln!(text, "{name:<24} {value}");
        };
        row(
            "load",
            format!("{}, {} clients, {} connections", self.workload, self.clients, self.conns),
        );
        row(
            "operations",
            format!("{} in {:.1} s, {:.0}/s", self.operations, self.seconds, self.per_second),
        );
        if self.latency.max > 0 {
            row("latency", percentiles(&self.latency));
        }
        if let Some(extra) = &self.extra {
            row(&extra.name, format!("{}, {:.0}/s", extra.count, extra.per_second));
            if let Some(bytes) = extra.bytes_each {
                row("  server memory", format!("{:.1} KB each", bytes / 1e3));
            }
            if extra.latency.max > 0 {
                row("  their latency", percentiles(&extra.latency));
            }
        }
        if self.server_cpu_us.is_finite() {
            row("server CPU", format!("{:.1} µs an operation", self.server_cpu_us));
            row(
                "server memory",
                format!(
                    "{:.1} MB, at most {:.1} MB",
                    self.usage.rss_bytes as f64 / 1e6,
                    self.usage.rss_peak_bytes as f64 / 1e6
                ),
            );
        }
        if self.written_per_operation.is_finite() {
            row("server writes", format!("{:.0} bytes an operation", self.written_per_operation));
        }
        if self.fsyncs_per_operation.is_finite() {
            row("fsyncs (by /metrics)", format!("{:.4} an operation", self.fsyncs_per_operation));
        }
        for chore in &self.maintenance {
            row(&chore.name, format!("{:.2} s, {} bytes", chore.seconds, chore.bytes));
        }
        if self.client_cpu_us.is_finite() {
            let (each, percent) = (self.client_cpu_us, self.client_busy * 100.0);
            row(
                "this program's CPU",
                format!("{each:.1} µs an operation, {percent:.0} % of its threads"),
            );
        }
        if self.is_generator_bound() {
            row("warning", "the load generator was the limit; try more --threads".into());
        }
        row("others' CPU", format!("{:.2} cores", self.others_cores));
        if self.errors > 0 {
            let first = self.first_error.as_deref().unwrap_or_default();
            row("errors", format!("{}, the first: {first}", self.errors));
        }
        text
    }
}

impl Serialize for Report {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("workload", &self.workload)?;
        map.serialize_entry("endpoints", &self.endpoints)?;
        map.serialize_entry("conns", &self.conns)?;
        map.serialize_entry("clients", &self.clients)?;
        map.serialize_entry("seconds", &self.seconds)?;
        map.serialize_entry("operations", &self.operations)?;
        map.serialize_entry("errors", &self.errors)?;
        map.serialize_entry("first_error", &self.first_error)?;
        map.serialize_entry("per_second", &self.per_second)?;
        if self.operations > 0 || self.errors == 0 {
            map.serialize_entry("latency", &self.latency)?;
        }
        let mut usage = serde_json::json!(self.usage);
        let processes = ["server_cpu_s", "rss_bytes", "rss_peak_bytes", "rss_own_bytes"];
        for (name, figure, counters) in [
            ("server_cpu_us", self.server_cpu_us, &processes[..]),
            ("client_cpu_us", self.client_cpu_us, &[]),
            ("fsyncs_per_operation", self.fsyncs_per_operation, &["fsyncs"]),
            ("written_per_operation", self.written_per_operation, &["written_bytes"]),
        ] {
            if figure.is_finite() {
                map.serialize_entry(name, &figure)?;
            } else if let Some(usage) = usage.as_object_mut() {
                usage.retain(|counter, _| !counters.contains(&counter.as_str()));
            }
        }
        map.serialize_entry("client_busy", &self.client_busy)?;
        map.serialize_entry("others_cores", &self.others_cores)?;
        map.serialize_entry("usage", &usage)?;
        map.serialize_entry("maintenance", &self.maintenance)?;
        map.serialize_entry("extra", &self.extra)?;
        map.end()
    }
}

fn percentiles(of: &Percentiles) -> String {
    let ms = |micros: u64| micros as f64 / 1_000.0;
    format!(
        "p50 {:.2} ms, p90 {:.2}, p99 {:.2}, p99.9 {:.2}, max {:.2}",
        ms(of.p50),
        ms(of.p90),
        ms(of.p99),
        ms(of.p999),
        ms(of.max)
    )
}
