//! The `etcd_network_*` peer metrics. Peers are labelled by their hexadecimal id, as etcd's
//! dashboards expect.

use std::time::Duration;

use kijabi_common::clock::{self, Instant};
use kijabi_machine::Machine;
use prometheus::{
    HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry,
};

use super::register;
use crate::base::ids::MemberId;

#[derive(Debug)]
pub(crate) struct PeerMetrics {
    local: String,
    known: IntGaugeVec,
    active: IntGaugeVec,
    disconnected: IntCounterVec,
    promoted: IntCounter,
    promotions_failed: IntCounterVec,
    heartbeat_failures: IntCounter,
    sent_bytes: IntCounterVec,
    received_bytes: IntCounterVec,
    failures: IntCounterVec,
    received_failures: IntCounterVec,
    round_trip_seconds: HistogramVec,
    snapshots_sent: IntCounterVec,
    snapshots_failed: IntCounterVec,
    snapshot_sends_in_flight: IntGaugeVec,
    snapshot_send_seconds: HistogramVec,
    snapshots_received: IntCounterVec,
    snapshot_receive_failures: IntCounterVec,
    snapshot_receives_in_flight: IntGaugeVec,
    snapshot_receive_seconds: HistogramVec,
}

/// Bytes sent to and received from one peer.
#[derive(Clone, Debug)]
pub(crate) struct Traffic {
    pub(crate) sent: IntCounter,
    pub(crate) received: IntCounter,
}

/// Tracks an incoming snapshot, which counts as failed unless it is marked as installed.
#[derive(Debug)]
pub(crate) struct ReceiveGuard<'a> {
    metrics: &'a PeerMetrics,
    from: String,
    started: Instant,
    installed: bool,
    _in_flight: InFlight,
}

/// Increments a gauge until dropped.
#[derive(Debug)]
pub(crate) struct InFlight(IntGauge);

fn hexadecimal(id: MemberId) -> String {
    format!("{id:x}")
}

// === impl PeerMetrics ===

impl PeerMetrics {
    pub(super) fn new(registry: &Registry, member_id: MemberId) -> Self {
        let counters = |name: &str, help: &str, label: &str| {
            register(registry, IntCounterVec::new(Opts::new(name, help), &[label]))
        };
        let to = |name: &str, help: &str| counters(name, help, "To");
        let from = |name: &str, help: &str| counters(name, help, "From");
        let in_flight = |name: &str, help: &str, label: &str| {
            register(registry, IntGaugeVec::new(Opts::new(name, help), &[label]))
        };
        let seconds = |name: &str, help: &str, first: f64, label: &str| {
            let buckets = prometheus::exponential_buckets(first, 2.0, 15).expect("they grow");
            let options = HistogramOpts::new(name, help).buckets(buckets);
            register(registry, HistogramVec::new(options, &[label]))
        };
        let heartbeats = IntCounter::new(
            "etcd_server_heartbeat_send_failures_total",
            "Heartbeats that were not answered in time.",
        );
        let labels = ["Local", "Remote"];
        let gauges = |name: &str, help: &str| {
            register(registry, IntGaugeVec::new(Opts::new(name, help), &labels))
        };
        let disconnected = Opts::new(
            "etcd_network_disconnected_peers_total",
            "How often the last connection to a member was lost.",
        );
        Self {
            local: hexadecimal(member_id),
            known: gauges(
                "etcd_network_known_peers",
                "Members, and 0 for those that were removed.",
            ),
            active: gauges(
                "etcd_network_active_peers",
                "Whether there are connections to a member.",
            ),
            disconnected: register(registry, IntCounterVec::new(disconnected, &labels)),
            promoted: register(
                registry,
                IntCounter::new(
                    "etcd_server_learner_promote_successes",
                    "Learners that this member made voters as the leader.",
                ),
            ),
            promotions_failed: counters(
                "etcd_server_learner_promote_failures",
                "Learners that this member refused to make voters.",
                "Reason",
            ),
            heartbeat_failures: register(registry, heartbeats),
            sent_bytes: to("etcd_network_peer_sent_bytes_total", "Bytes sent to a member."),
            received_bytes: from(
                "etcd_network_peer_received_bytes_total",
                "Bytes received from a member.",
            ),
            failures: to(
                "etcd_network_peer_sent_failures_total",
                "Requests to a member that failed.",
            ),
            received_failures: from(
                "etcd_network_peer_received_failures_total",
                "Messages of a member that no member should send.",
            ),
            round_trip_seconds: seconds(
                "etcd_network_peer_round_trip_time_seconds",
                "How long a member takes to answer a heartbeat.",
                0.0001,
                "To",
            ),
            snapshots_sent: to(
                "etcd_network_snapshot_send_success",
                "Snapshots a member has taken.",
            ),
            snapshots_failed: to(
                "etcd_network_snapshot_send_failures",
                "Snapshots a member has not taken.",
            ),
            snapshot_sends_in_flight: in_flight(
                "etcd_network_snapshot_send_inflights_total",
                "Snapshots that are being sent to a member.",
                "To",
            ),
            snapshot_send_seconds: seconds(
                "etcd_network_snapshot_send_total_duration_seconds",
                "How long it took until a member had a snapshot installed.",
                0.1,
                "To",
            ),
            snapshots_received: from(
                "etcd_network_snapshot_receive_success",
                "Snapshots of a member that were installed.",
            ),
            snapshot_receive_failures: from(
                "etcd_network_snapshot_receive_failures",
                "Snapshots of a member that were not.",
            ),
            snapshot_receives_in_flight: in_flight(
                "etcd_network_snapshot_receive_inflights_total",
                "Snapshots that come in from a member.",
                "From",
            ),
            snapshot_receive_seconds: seconds(
                "etcd_network_snapshot_receive_total_duration_seconds",
                "How long it took until a member's snapshot was installed.",
                0.1,
                "From",
            ),
        }
    }

    /// The byte counters for a peer.
    pub(crate) fn traffic(&self, peer: MemberId) -> Traffic {
        let peer = hexadecimal(peer);
        Traffic {
            sent: self.sent_bytes.with_label_values(&[&peer]),
            received: self.received_bytes.with_label_values(&[&peer]),
        }
    }

    /// Records that a peer's first connection opened, or its last one closed.
    pub(crate) fn set_active(&self, to: MemberId, active: bool) {
        let to = hexadecimal(to);
        self.active.with_label_values(&[&self.local, &to]).set(i64::from(active));
        if !active {
            self.disconnected.with_label_values(&[&self.local, &to]).inc();
        }
    }

    /// Sets current members to 1 and removed ones to 0.
    pub(super) fn update_known_peers(&self, machine: &Machine) {
        let set = |id: MemberId, known: i64| {
            self.known.with_label_values(&[&self.local, &hexadecimal(id)]).set(known);
        };
        machine.members_removed().into_iter().for_each(|id| set(MemberId(id), 0));
        machine.members().iter().for_each(|member| set(MemberId(member.id), 1));
    }

    /// Counts a successful or rejected `MemberPromote`.
    pub(crate) fn promoted(&self, result: Result<(), &'static str>) {
        match result {
            Ok(()) => self.promoted.inc(),
            Err(reason) => self.promotions_failed.with_label_values(&[reason]).inc(),
        }
    }

    /// Counts a malformed message from a peer.
    pub(crate) fn malformed(&self, from: MemberId) {
        self.received_failures.with_label_values(&[&hexadecimal(from)]).inc();
    }

    /// Counts a failed request to a peer.
    pub(crate) fn failed(&self, to: MemberId) {
        self.failures.with_label_values(&[&hexadecimal(to)]).inc();
    }

    /// Counts a failed heartbeat.
    pub(crate) fn heartbeat_failed(&self) {
        self.heartbeat_failures.inc();
    }

    /// Records a heartbeat's round-trip time.
    pub(crate) fn round_trip(&self, to: MemberId, took: Duration) {
        let seconds = took.as_secs_f64();
        self.round_trip_seconds.with_label_values(&[&hexadecimal(to)]).observe(seconds);
    }

    /// Counts an outgoing snapshot as in flight until the guard is dropped.
    pub(crate) fn sending_snapshot(&self, to: MemberId) -> InFlight {
        InFlight::begin(self.snapshot_sends_in_flight.with_label_values(&[&hexadecimal(to)]))
    }

    /// Starts tracking an incoming snapshot.
    pub(crate) fn receiving_snapshot(&self, from: MemberId) -> ReceiveGuard<'_> {
        let from = hexadecimal(from);
        let in_flight = self.snapshot_receives_in_flight.with_label_values(&[&from]);
        ReceiveGuard {
            metrics: self,
            from,
            started: clock::now(),
            installed: false,
            _in_flight: InFlight::begin(in_flight),
        }
    }

    /// Records the result of sending a snapshot.
    pub(crate) fn snapshot_sent(&self, to: MemberId, took: Duration, is_success: bool) {
        let to = hexadecimal(to);
        if is_success {
            self.snapshots_sent.with_label_values(&[&to]).inc();
            self.snapshot_send_seconds.with_label_values(&[&to]).observe(took.as_secs_f64());
        } else {
            self.snapshots_failed.with_label_values(&[&to]).inc();
        }
    }
}

// === impl InFlight ===

impl InFlight {
    fn begin(gauge: IntGauge) -> Self {
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.dec();
    }
}

// === impl ReceiveGuard ===

impl ReceiveGuard<'_> {
    /// Marks the snapshot as installed.
    pub(crate) fn installed(mut self) {
        self.installed = true;
    }
}

impl Drop for ReceiveGuard<'_> {
    fn drop(&mut self) {
        let PeerMetrics { snapshots_received, snapshot_receive_failures, .. } = self.metrics;
        if self.installed {
            let took = self.started.elapsed().as_secs_f64();
            snapshots_received.with_label_values(&[&self.from]).inc();
            self.metrics.snapshot_receive_seconds.with_label_values(&[&self.from]).observe(took);
        } else {
            snapshot_receive_failures.with_label_values(&[&self.from]).inc();
        }
    }
}
