//! Machine-level metrics for memory, the store member and certificates. The bundled alerts use these, so
//! that one token suffices and the store's metrics port can stay closed.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use kijabi_common::clock;
use kijabi_common::metrics::Component::{ApiServer, Kubelet};
use kijabi_server::Member;
use prometheus::{IntCounter, IntGaugeVec};

use super::expiry;

const STORE_INTERVAL: Duration = Duration::from_secs(5);
const CERTIFICATES_INTERVAL: Duration = Duration::from_secs(60);
const NONE: &[&str] = &[];

static STORE: LazyLock<[IntGaugeVec; 5]> = LazyLock::new(|| {
    [
        ("kijabi_store_has_leader", "1 while this machine's store member knows a leader."),
        ("kijabi_store_voters", "Voting members of the store."),
        ("kijabi_store_size_bytes", "Size of the store, as the quota counts it."),
        ("kijabi_store_quota_bytes", "Size at which the store refuses writes."),
        ("kijabi_store_rocksdb_memory_bytes", "Memory that the store's RocksDB holds."),
    ]
    .map(|(name, help)| ApiServer.gauge(name, help, NONE))
});

/// Named as on the store's own port, so that the same alerts work for a standalone store.
static TROUBLES: LazyLock<[IntGaugeVec; 3]> = LazyLock::new(|| {
    [
        ("kijabi_store_damaged", "1 while this machine's store member is damaged or in repair."),
        ("kijabi_store_disk_stalled", "1 while the store's disk is stalled."),
        ("invariant_violations_total", "Violations of the store's invariants."),
    ]
    .map(|(name, help)| ApiServer.gauge(name, help, NONE))
});

static LIVE_BYTES: LazyLock<[IntGaugeVec; 2]> = LazyLock::new(|| {
    let help = "Memory that the process has allocated and not freed, without RocksDB's.";
    [ApiServer, Kubelet].map(|it| it.gauge("kijabi_allocator_live_bytes", help, NONE))
});

struct Certificates {
    ends: IntGaugeVec,
    /// By the file in the directory `node`.
    left: [(&'static str, IntGaugeVec); 2],
    client_failures: IntCounter,
    server_failures: IntCounter,
}

static CERTIFICATES: LazyLock<Certificates> = LazyLock::new(|| {
    let left = |name| Kubelet.gauge(name, "Seconds until the certificate expires.", NONE);
    let failures =
        |name| Kubelet.counter(name, "Renewals that failed.", NONE).with_label_values(NONE);
    Certificates {
        ends: Kubelet.gauge(
            "kijabi_certificate_expiration_timestamp_seconds",
            "When a certificate of this machine expires, by its path in the data directory.",
            &["file"],
        ),
        left: [
            ("node/client.pem", left("kubelet_certificate_manager_client_ttl_seconds")),
            ("node/serving.crt", left("kubelet_certificate_manager_server_ttl_seconds")),
        ],
        client_failures: failures("kubelet_certificate_manager_client_expiration_renew_errors"),
        server_failures: failures("kubelet_server_expiration_renew_errors"),
    }
});

/// Keeps the allocator's metric up to date until dropped.
pub async fn follow_allocator() {
    let mut ticks = clock::every(STORE_INTERVAL);
    loop {
        ticks.tick().await;
        for gauge in LIVE_BYTES.iter() {
            gauge.with_label_values(NONE).set(kijabi_allocator::live_bytes() as i64);
        }
    }
}

/// Keeps the store's metrics up to date until dropped.
pub async fn follow_store(member: &Member) -> Infallible {
    let mut ticks = clock::every(STORE_INTERVAL);
    loop {
        ticks.tick().await;
        let troubles = member.troubles();
        let values =
            [troubles.is_damaged.into(), troubles.is_stalled.into(), troubles.invariant_violations];
        for (gauge, value) in TROUBLES.iter().zip(values) {
            gauge.with_label_values(NONE).set(value as i64);
        }
        let Some(now) = member.vitals() else {
            // It is being repaired.
            STORE[0].with_label_values(NONE).set(0);
            continue;
        };
        let memory = member.rocksdb_memory_bytes();
        let values = [now.has_leader.into(), now.voters, now.size_bytes, now.quota_bytes, memory];
        for (gauge, value) in STORE.iter().zip(values) {
            gauge.with_label_values(NONE).set(value as i64);
        }
    }
}

/// Keeps the metrics of the certificates in this data directory up to date until dropped.
pub async fn follow_certificates(data: PathBuf) {
    let mut ticks = clock::every(CERTIFICATES_INTERVAL);
    loop {
        ticks.tick().await;
        let (found, now) = (expiry::all(&data), (clock::wall_ms() / 1_000) as i64);
        CERTIFICATES.ends.reset();
        for certificate in found {
            let file = certificate.path.strip_prefix(&data).unwrap_or(&certificate.path);
            let (file, end) = (file.to_string_lossy(), certificate.not_after as i64);
            CERTIFICATES.ends.with_label_values(&[&file]).set(end);
            for (_, left) in CERTIFICATES.left.iter().filter(|(name, _)| *name == file) {
                left.with_label_values(NONE).set(end - now);
            }
        }
    }
}

/// Counts a failed renewal of the node's client certificate.
pub(crate) fn client_renewal_failed() {
    CERTIFICATES.client_failures.inc();
}

/// Counts a failed renewal of the node's serving certificate.
pub(crate) fn server_renewal_failed() {
    CERTIFICATES.server_failures.inc();
}
