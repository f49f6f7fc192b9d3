//! The metrics of the service proxy and the DNS server, under the names of kube-proxy and CoreDNS.

use std::sync::LazyLock;
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use kijabi_common::clock;
use kijabi_common::ip::Family;
use kijabi_common::metrics::Component::Proxy;
use kijabi_common::metrics::exponential;
use prometheus::{GaugeVec, Histogram, HistogramVec, IntCounterVec};

const FAMILY: &[&str] = &["ip_family"];

struct ProxyMetrics {
    syncs: HistogramVec,
    failures: IntCounterVec,
    last_sync: GaugeVec,
    programming: HistogramVec,
}

static PROXY: LazyLock<ProxyMetrics> = LazyLock::new(|| {
    let seconds = (1..60).chain((60..120).step_by(5)).chain((120..=300).step_by(30));
    let bounds: Vec<f64> = [0.25, 0.5].into_iter().chain(seconds.map(f64::from)).collect();
    let syncs = Proxy.histogram(
        "kubeproxy_sync_proxy_rules_duration_seconds",
        "Time to write changed rules.",
        FAMILY,
        &exponential(0.001, 2.0, 15),
    );
    let failures = Proxy.counter(
        "kubeproxy_sync_proxy_rules_nftables_sync_failures_total",
        "Transactions that the kernel refused.",
        FAMILY,
    );
    let last_sync = Proxy.real_gauge(
        "kubeproxy_sync_proxy_rules_last_timestamp_seconds",
        "When the rules were last written.",
        FAMILY,
    );
    let programming = Proxy.histogram(
        "kubeproxy_network_programming_duration_seconds",
        "Time from the change of a pod or Service until its rules are in force.",
        FAMILY,
        &bounds,
    );
    ProxyMetrics { syncs, failures, last_sync, programming }
});

struct DnsMetrics {
    requests: IntCounterVec,
    responses: IntCounterVec,
    durations: Histogram,
}

static DNS: LazyLock<DnsMetrics> = LazyLock::new(|| {
    let durations = Proxy.histogram(
        "coredns_dns_request_duration_seconds",
        "Time to answer a query.",
        &[],
        &exponential(0.00025, 2.0, 16),
    );
    DnsMetrics {
        requests: Proxy.counter("coredns_dns_requests_total", "Queries.", &["proto", "type"]),
        responses: Proxy.counter("coredns_dns_responses_total", "Responses.", &["rcode"]),
        durations: durations.with_label_values::<&str>(&[]),
    }
});

pub(crate) fn synced(family: Family, took: Duration, is_written: bool) {
    let labels = &[family.name()];
    PROXY.syncs.with_label_values(labels).observe(took.as_secs_f64());
    PROXY.failures.with_label_values(labels).inc_by((!is_written).into());
    // All series exist from the first transaction on.
    PROXY.programming.with_label_values(labels);
    let last_sync = PROXY.last_sync.with_label_values(labels);
    if is_written {
        last_sync.set(clock::wall_ms() as f64 / 1_000.0);
    }
}

/// The rules for a change at this time, in milliseconds since 1970, are in force.
pub(crate) fn programmed(family: Family, changed_ms: i64) {
    let seconds = (clock::wall_ms() as i64 - changed_ms).max(0) as f64 / 1_000.0;
    PROXY.programming.with_label_values(&[family.name()]).observe(seconds);
}

/// `protocol` is `udp` or `tcp`.
pub(crate) fn answered(protocol: &str, kind: RecordType, code: ResponseCode, took: Duration) {
    use RecordType::{A, AAAA, ANY, CNAME, HTTPS, MX, NS, PTR, SOA, SRV, TXT};
    // Clients choose the type, so only some become label values.
    let kind = match kind {
        A | AAAA | ANY | CNAME | HTTPS | MX | NS | PTR | SOA | SRV | TXT => kind.into(),
        _ => "other",
    };
    let code = match code {
        ResponseCode::NoError => "NOERROR",
        ResponseCode::NXDomain => "NXDOMAIN",
        ResponseCode::ServFail => "SERVFAIL",
        ResponseCode::Refused => "REFUSED",
        _ => "other",
    };
    DNS.requests.with_label_values(&[protocol, kind]).inc();
    DNS.responses.with_label_values(&[code]).inc();
    DNS.durations.observe(took.as_secs_f64());
}
