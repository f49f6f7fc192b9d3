//! The `etcd_debugging_lease_*` metrics. Every member counts grants and revocations as it applies
//! them; only the leader counts renewals.

use kijabi_machine::{Applied, Outcome};
use prometheus::{Histogram, IntCounter, Registry};

use super::{counter, exponential, histogram};

#[derive(Debug)]
pub(crate) struct LeaseMetrics {
    granted: IntCounter,
    revoked: IntCounter,
    renewed: IntCounter,
    expired: IntCounter,
    ttls: Histogram,
}

// === impl LeaseMetrics ===

impl LeaseMetrics {
    pub(super) fn new(registry: &Registry) -> Self {
        let count = |name: &str, help: &str| {
            counter(registry, &format!("etcd_debugging_{name}_total"), help)
        };
        Self {
            granted: count("lease_granted", "Leases granted."),
            revoked: count("lease_revoked", "Leases revoked."),
            renewed: count("lease_renewed", "Renewals by the leader."),
            expired: count("server_lease_expired", "Leases that ran out."),
            ttls: histogram(
                registry,
                "etcd_debugging_lease_ttl_total",
                "TTLs of the leases granted.",
                exponential(1.0, 2.0, 24),
            ),
        }
    }

    /// Counts the grants and revocations of an applied entry.
    pub(crate) fn applied(&self, applied: &Applied) {
        for outcome in applied.outcomes.iter().flatten() {
            match outcome {
                Outcome::LeaseGrant(lease) => {
                    self.granted.inc();
                    self.ttls.observe(lease.ttl as f64);
                }
                Outcome::LeaseRevoke(_) => self.revoked.inc(),
                Outcome::LeaseRevokeMany(leases) => self.revoked.inc_by(*leases as u64),
                _ => {}
            }
        }
    }

    /// Counts a renewal.
    pub(crate) fn renewed(&self, leases: usize) {
        self.renewed.inc_by(leases as u64);
    }

    /// Counts expired leases that this member has revoked.
    pub(crate) fn expired(&self, leases: usize) {
        self.expired.inc_by(leases as u64);
    }
}
