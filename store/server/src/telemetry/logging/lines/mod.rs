//! etcd's log messages, on which users' alerts, scripts and tests depend.
//!
//! Do not reword them or change their fields or levels. Messages that etcd does not have are logged
//! where they occur.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kijabi_duration::format as time;
use kijabi_proto::command::MemberAttributes;
use serde_json::json;

use super::format::{DYNAMIC_FIELDS, FATAL};
use crate::base::ids::{MemberId, Term};
use crate::config::{AutoCompaction, Config, ETCD_VERSION};

/// Logs a message with etcd's field names. Values may be lists.
macro_rules! line {
    ($level:ident, $text:expr) => {
        tracing::$level!("{}", $text)
    };
    ($level:ident, $text:expr, $($name:literal: $value:expr),+ $(,)?) => {{
        let fields = json!({ $($name: $value),+ }).to_string();
        tracing::$level!(target: DYNAMIC_FIELDS, fields, "{}", $text);
    }};
}

// Declared after the macro, which it uses.
mod data;

pub(crate) use data::*;

fn id(id: impl std::fmt::LowerHex) -> String {
    format!("{id:x}")
}

// === start and stop ===

/// A member is starting with this configuration.
pub(crate) fn starting(config: &Config, is_initialized: bool, local: Option<IpAddr>) {
    let member_dir = config.data_dir.join("member");
    let wal_dir = config.wal_dir.as_ref().map(|dir| dir.display().to_string());
    let gates: Vec<String> =
        config.feature_gates.list().map(|(name, on)| format!("{name}={on}")).collect();
    let (mode, retention) = match config.auto_compaction {
        AutoCompaction::Off => ("periodic", Duration::ZERO),
        AutoCompaction::Periodic(period) => ("periodic", period),
        // etcd prints the revision count as a duration.
        AutoCompaction::Revision(revisions) => {
            ("revision", Duration::from_nanos(revisions.unsigned_abs()))
        }
    };
    line!(info, "starting an etcd server",
        "etcd-version": ETCD_VERSION,
        "max-cpu-available": std::thread::available_parallelism().map_or(1, usize::from),
        "member-initialized": is_initialized,
        "name": config.name,
        "data-dir": config.data_dir.display().to_string(),
        "wal-dir": wal_dir.clone().unwrap_or_default(),
        "wal-dir-dedicated": wal_dir.unwrap_or_default(),
        "member-dir": member_dir.display().to_string(),
        "force-new-cluster": config.force_new_cluster,
        "heartbeat-interval": time(config.heartbeat_interval),
        "election-timeout": time(config.election_timeout),
        "snapshot-count": config.snapshot_entries,
        "snapshot-catchup-entries": config.snapshot_catch_up_entries,
        "initial-advertise-peer-urls": config.initial_advertise_peer_urls,
        "listen-peer-urls": config.listen_peer_urls,
        "advertise-client-urls": config.advertise_client_urls,
        "listen-client-urls": config.listen_client_urls,
        "listen-metrics-urls": config.listen_metrics_urls,
        "local-address": local.map(|address| address.to_string()).unwrap_or_default(),
        "cors": config.cors,
        "host-whitelist": config.host_whitelist,
        "initial-cluster": config.initial_cluster,
        "initial-cluster-state": if config.initial_cluster_existing { "existing" } else { "new" },
        "initial-cluster-token": config.initial_cluster_token,
        "quota-backend-bytes": config.quota_bytes,
        "max-request-bytes": config.max_request_bytes,
        "max-concurrent-streams": config.max_concurrent_streams,
        "pre-vote": config.pre_vote,
        "feature-gates": gates.join(","),
        "corrupt-check-time-interval": time(config.corrupt_check_interval),
        "compact-check-time-interval": time(config.compact_hash_check_interval),
        "auto-compaction-mode": mode,
        "auto-compaction-retention": time(retention),
        "auto-compaction-interval": time(retention),
        "max-learners": config.max_learners,
    );
}

/// The source address chosen for `SetMemberLocalAddr`.
pub(crate) fn local_address(address: Option<IpAddr>, urls: &[String]) {
    match address {
        Some(address) => {
            line!(info, "setting member local address", "LocalAddr": address.to_string());
        }
        None => line!(
            warn,
            "unable to set a member local address due to lack of suitable local addresses",
            "advertise-peer-urls": urls
        ),
    }
}

/// A listener has started.
pub(crate) fn serving(kind: ListenerKind, address: &str, is_secure: bool) {
    match kind {
        ListenerKind::Peers => line!(info, "serving peer traffic", "address": address),
        ListenerKind::Metrics => line!(info, "serving metrics", "address": address),
        ListenerKind::Clients(traffic) if is_secure => {
            line!(info, "serving client traffic securely", "traffic": traffic, "address": address);
        }
        ListenerKind::Clients(traffic) => line!(
            info,
            "serving client traffic insecurely; this is strongly discouraged!",
            "traffic": traffic,
            "address": address
        ),
    }
}

/// What a listener serves.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ListenerKind {
    Peers,
    Metrics,
    /// With these protocols.
    Clients(&'static str),
}

/// The member has published its attributes through Raft.
pub(crate) fn published(attributes: &MemberAttributes, cluster_id: u64, timeout: Duration) {
    let urls = attributes.client_urls.join(" ");
    line!(info, "published local member to cluster through raft",
        "local-member-id": id(attributes.id),
        "local-member-attributes": format!("{{Name:{} ClientURLs:[{urls}]}}", attributes.name),
        "cluster-id": id(cluster_id),
        "publish-timeout": time(timeout),
    );
}

/// The member is ready for clients.
pub(crate) fn ready() {
    line!(info, "ready to serve client requests");
}

/// All listeners have started.
pub(crate) fn now_serving(config: &Config, member_id: MemberId) {
    line!(info, "now serving peer/client/metrics",
        "local-member-id": id(member_id),
        "initial-advertise-peer-urls": config.initial_advertise_peer_urls,
        "listen-peer-urls": config.listen_peer_urls,
        "advertise-client-urls": config.advertise_client_urls,
        "listen-client-urls": config.listen_client_urls,
        "listen-metrics-urls": config.listen_metrics_urls,
    );
}

/// The process received a termination signal.
pub fn signal(name: &str) {
    line!(info, "received signal; shutting down", "signal": name);
}

/// The process ends because the member cannot run.
pub fn fatal(error: &str) {
    tracing::error!(target: FATAL, error, "the member cannot run");
}

/// A member begins to stop, or has stopped.
pub(crate) fn closing(config: &Config, is_done: bool) {
    let text = if is_done { "closed etcd server" } else { "closing etcd server" };
    line!(info, text,
        "name": config.name,
        "data-dir": config.data_dir.display().to_string(),
        "advertise-peer-urls": config.initial_advertise_peer_urls,
        "advertise-client-urls": config.advertise_client_urls,
    );
}

// === the cluster ===

/// The leader has changed.
pub(crate) fn leader_changed(
    member_id: MemberId,
    (before, after): (Option<MemberId>, Option<MemberId>),
    term: Term,
) {
    if after == Some(member_id) {
        line!(info, format!("{member_id:x} became leader at term {term}"));
    }
    let message = match (before, after) {
        (None, None) => return,
        (None, Some(after)) => format!("elected leader {after:x}"),
        (Some(before), None) => format!("lost leader {before:x}"),
        (Some(before), Some(after)) => format!("changed leader from {before:x} to {after:x}"),
    };
    line!(info, format!("raft.node: {member_id:x} {message} at term {term}"));
}

/// The members have changed.
pub(crate) fn members_changed(
    (cluster_id, member_id): (u64, MemberId),
    before: &[MemberAttributes],
    after: &[MemberAttributes],
) {
    let (cluster_id, local) = (id(cluster_id), id(member_id));
    let find = |all: &[MemberAttributes], id| all.iter().find(|member| member.id == id).cloned();
    for member in after {
        match find(before, member.id) {
            None => line!(info, "added member",
                "cluster-id": cluster_id,
                "local-member-id": local,
                "added-peer-id": id(member.id),
                "added-peer-peer-urls": member.peer_urls,
                "added-peer-is-learner": member.is_learner,
            ),
            Some(before) if before.is_learner && !member.is_learner => {
                line!(info, "promote member",
                    "cluster-id": cluster_id,
                    "local-member-id": local,
                    "promoted-member-id": id(member.id),
                );
            }
            Some(before) if before.peer_urls != member.peer_urls => line!(info, "updated member",
                "cluster-id": cluster_id,
                "local-member-id": local,
                "updated-remote-peer-id": id(member.id),
                "updated-remote-peer-urls": member.peer_urls,
                "updated-remote-peer-is-learner": member.is_learner,
            ),
            Some(_) => {}
        }
    }
    for member in before.iter().filter(|member| find(after, member.id).is_none()) {
        line!(info, "removed member",
            "cluster-id": cluster_id,
            "local-member-id": local,
            "removed-remote-peer-id": id(member.id),
            "removed-remote-peer-urls": member.peer_urls,
            "removed-remote-peer-is-learner": member.is_learner,
        );
    }
}

/// A peer has become active.
pub(crate) fn peer_active(peer: MemberId) {
    line!(info, "peer became active", "peer-id": id(peer));
}

/// The cluster has accepted this member, which is connected to `peer`. Bitnami's start script takes
/// the line as proof that the member was not removed.
pub(crate) fn peer_streaming(member_id: MemberId, peer: MemberId) {
    line!(info, "established TCP streaming connection with remote peer",
        "local-member-id": id(member_id),
        "remote-peer-id": id(peer),
    );
}

/// A member of another cluster answers at a peer's URL. Logged once in ten seconds.
pub(crate) fn cluster_mismatch(peer: MemberId) {
    static LAST: AtomicU64 = AtomicU64::new(0);
    let now = kijabi_common::clock::wall_ms() / 10_000;
    if LAST.swap(now, Ordering::Relaxed) != now {
        line!(warn, "request sent was ignored by remote peer due to cluster ID mismatch",
            "remote-peer-id": id(peer),
            "error": "cluster ID mismatch",
        );
    }
}

/// A peer has become inactive.
pub(crate) fn peer_inactive(peer: MemberId, error: &str) {
    line!(
        warn,
        "peer became inactive (message send to peer failed)",
        "peer-id": id(peer),
        "error": error
    );
}

/// A member cannot be reached.
pub(crate) fn peer_unhealthy(peer: MemberId, took: Duration, error: &str) {
    line!(warn, "prober detected unhealthy status",
        "round-tripper-name": "ROUND_TRIPPER_RAFT_MESSAGE",
        "remote-peer-id": id(peer),
        "rtt": time(took),
        "error": error,
    );
}

/// The client of a rejected connection.
pub(crate) struct RejectedClient<'a> {
    pub(crate) remote: Option<SocketAddr>,
    /// Its SNI name.
    pub(crate) server_name: &'a str,
    /// The SANs of its certificate.
    pub(crate) addresses: &'a [IpAddr],
    pub(crate) hosts: &'a [String],
}

/// A TLS handshake failed on a `client` or `peer` listener.
pub(crate) fn rejected_connection(
    side: &str,
    client: &RejectedClient<'_>,
    error: &str,
    is_quiet: bool,
) {
    let text = format!("rejected connection on {side} endpoint");
    let mut fields = json!({
        "remote-addr": client.remote.map(|remote| remote.to_string()).unwrap_or_default(),
        "server-name": client.server_name,
        "error": error,
    });
    if !client.addresses.is_empty() || !client.hosts.is_empty() {
        let addresses: Vec<String> = client.addresses.iter().map(IpAddr::to_string).collect();
        fields["ip-addresses"] = json!(addresses);
        fields["dns-names"] = json!(client.hosts);
    }
    let fields = fields.to_string();
    if is_quiet {
        tracing::debug!(target: DYNAMIC_FIELDS, fields, "{text}");
    } else {
        tracing::warn!(target: DYNAMIC_FIELDS, fields, "{text}");
    }
}

// === HTTP ===

pub(crate) fn unhealthy_alarm(alarm: &str) {
    line!(warn, "serving /health false due to an alarm", "alarm": alarm);
}

pub(crate) fn unhealthy_range(error: &str) {
    line!(warn, "serving /health false; Range fails", "error": error);
}

pub(crate) fn unhealthy_without_leader() {
    line!(warn, "serving /health false; no leader");
}

/// A request's `Host` is not in the whitelist.
pub(crate) fn rejected_host(host: &str) {
    line!(warn, "rejecting HTTP request to prevent DNS rebinding attacks", "host": host);
}

// === versions ===

/// A downgrade was enabled.
pub(crate) fn downgrading(target: &str) {
    line!(info, "cluster is downgrading to target version",
        "target-cluster-version": target,
        "current-server-version": ETCD_VERSION,
    );
}

/// The cluster version has changed. After a downgrade, members of that version may join.
pub(crate) fn cluster_version(ids: (u64, MemberId), from: &str, to: &str, is_downgrade: bool) {
    line!(info, "updated cluster version",
        "cluster-id": id(ids.0),
        "local-member-id": id(ids.1),
        "from": from,
        "to": to,
    );
    if is_downgrade {
        line!(info, "The server is ready to downgrade",
            "target-version": to,
            "server-version": ETCD_VERSION,
        );
    }
}
