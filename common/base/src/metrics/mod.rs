//! The Prometheus metrics of a process whose roles are separate programs in Kubernetes.
//!
//! Dashboards tell those programs apart by the port that was scraped, and several use the same metric
//! names. So each [`Component`] has a registry of its own. Prometheus' default registry holds what is
//! Kijabi's own, and the API server serves it.

pub mod process;

use std::sync::LazyLock;

use prometheus::core::Collector;
use prometheus::proto::MetricFamily;
use prometheus::{
    GaugeVec, HistogramOpts, HistogramVec, IntCounterVec, IntGaugeVec, Opts, Registry, TextEncoder,
};

use self::process::ProcessMetrics;

/// A program of Kubernetes that has a metrics port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Component {
    /// The API server, which also serves the default registry.
    ApiServer,
    /// The scheduler.
    Scheduler,
    /// The controller manager.
    Controllers,
    /// The node agent without its network.
    Kubelet,
    /// The node's service proxy and DNS server.
    Proxy,
}

static REGISTRIES: LazyLock<[Registry; 4]> = LazyLock::new(Default::default);

static PROCESS: LazyLock<(Registry, ProcessMetrics)> = LazyLock::new(|| {
    let registry = Registry::new();
    let metrics = ProcessMetrics::new(&registry);
    (registry, metrics)
});

impl Component {
    fn registry(self) -> &'static Registry {
        match self {
            Self::ApiServer => prometheus::default_registry(),
            Self::Scheduler => &REGISTRIES[0],
            Self::Controllers => &REGISTRIES[1],
            Self::Kubelet => &REGISTRIES[2],
            Self::Proxy => &REGISTRIES[3],
        }
    }

    /// Registers a counter. Like the following, it panics if the name is malformed or taken.
    pub fn counter(self, name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
        register(self.registry(), IntCounterVec::new(Opts::new(name, help), labels))
    }

    /// Registers an integer gauge.
    pub fn gauge(self, name: &str, help: &str, labels: &[&str]) -> IntGaugeVec {
        register(self.registry(), IntGaugeVec::new(Opts::new(name, help), labels))
    }

    /// Registers a floating-point gauge.
    pub fn real_gauge(self, name: &str, help: &str, labels: &[&str]) -> GaugeVec {
        register(self.registry(), GaugeVec::new(Opts::new(name, help), labels))
    }

    /// Registers a histogram with these upper bounds.
    pub fn histogram(
        self,
        name: &str,
        help: &str,
        labels: &[&str],
        bounds: &[f64],
    ) -> HistogramVec {
        let options = HistogramOpts::new(name, help).buckets(bounds.to_vec());
        register(self.registry(), HistogramVec::new(options, labels))
    }

    /// Its metrics and those of the whole process.
    pub fn gather(self) -> Vec<MetricFamily> {
        let (registry, process) = &*PROCESS;
        process.refresh();
        let mut families = self.registry().gather();
        families.extend(registry.gather());
        families
    }
}

/// `count` upper bounds from `first` on, each `factor` times the one before.
pub fn exponential(first: f64, factor: f64, count: usize) -> Vec<f64> {
    std::iter::successors(Some(first), |bound| Some(bound * factor)).take(count).collect()
}

/// Prometheus' text format.
pub fn text(families: &[MetricFamily]) -> String {
    TextEncoder::new().encode_to_string(families).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot encode metrics");
        String::new()
    })
}

/// Adds a collector to a registry. Panics if its name is malformed or taken.
pub fn register<C: Collector + Clone + 'static>(
    registry: &Registry,
    collector: prometheus::Result<C>,
) -> C {
    let collector = collector.expect("the name is a valid one");
    registry.register(Box::new(collector.clone())).expect("each name is registered once");
    collector
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_component_has_its_own_metrics_registry() {
        for (component, count) in [(Component::Scheduler, 1), (Component::Kubelet, 2)] {
            component
                .counter("calls_total", "Calls.", &["code"])
                .with_label_values(&["200"])
                .inc_by(count);
        }
        let shown = |component: Component| text(&component.gather());
        assert!(shown(Component::Scheduler).contains("calls_total{code=\"200\"} 1\n"));
        assert!(shown(Component::Kubelet).contains("calls_total{code=\"200\"} 2\n"));
        assert!(!shown(Component::Proxy).contains("calls_total"));
        assert!(shown(Component::Proxy).contains("process_resident_memory_bytes "));
    }
}
