//! The log lines that people's watchers, alerts and tests wait for.
//!
//! Owns: etcd's texts for them, the names of their fields, and their levels. Must not know: when
//! they are due; whoever sees it happen calls the function of the line. A newcomer's trap: none of
//! these texts may be made better. Lines that etcd does not have are written where they belong.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kijabi_proto::command::MemberAttributes;
use serde_json::json;

use super::form::{FATAL, SETTINGS};
use super::units::time;
use crate::config::{AutoCompaction, Config, ETCD_VERSION};

/// Writes a line with fields by etcd's names, some of which are lists.
macro_rules! line {
    ($level:ident, $text:expr) => {
        tracing::$level!("{}", $text)
    };
    ($level:ident, $text:expr, $($name:literal: $value:expr),+ $(,)?) => {{
        let fields = json!({ $($name: $value),+ }).to_string();
        tracing::$level!(target: SETTINGS, fields, "{}", $text);
    }};
}

// Below the macro, which it uses.
mod data;

pub(crate) use data::*;

fn id(id: u64) -> String {
    format!("{id:x}")
}

// === start and stop ===

/// A member starts, with the settings that it goes by.
pub(crate) fn starting(config: &Config, is_initialized: bool, local: Option<IpAddr>) {
    let member_dir = config.data_dir.join("member");
    let wal_dir = config.wal_dir.as_ref().map(|dir| dir.display().to_string());
    let gates: Vec<String> =
        config.feature_gates.list().map(|(name, on)| format!("{name}={on}")).collect();
    let (mode, retention) = match config.auto_compaction {
        AutoCompaction::Off => ("periodic", Duration::ZERO),
        AutoCompaction::Periodic(period) => ("periodic", period),
        // As Go shows a number that is taken for a time.
        AutoCompaction::Revision(kept) => ("revision", Duration::from_nanos(kept.unsigned_abs())),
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

/// What connections to other members come from, if that was asked for.
pub(crate) fn local_address(found: Option<IpAddr>, urls: &[String]) {
    match found {
        Some(found) => {
            line!(info, "setting member local address", "LocalAddr": found.to_string());
        }
        None => line!(
            warn,
            "unable to set a member local address due to lack of suitable local addresses",
            "advertise-peer-urls": urls
        ),
    }
}

/// Clients, other members or monitoring are served at an address.
pub(crate) fn serving(whom: Served, address: &str, is_secure: bool) {
    match whom {
        Served::Members => line!(info, "serving peer traffic", "address": address),
        Served::Monitoring => line!(info, "serving metrics", "address": address),
        Served::Clients(traffic) if is_secure => {
            line!(info, "serving client traffic securely", "traffic": traffic, "address": address);
        }
        Served::Clients(traffic) => line!(
            info,
            "serving client traffic insecurely; this is strongly discouraged!",
            "traffic": traffic,
            "address": address
        ),
    }
}

/// Whom a listener is for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Served {
    Members,
    Monitoring,
    /// With these protocols.
    Clients(&'static str),
}

/// The cluster knows this member.
pub(crate) fn published(attributes: &MemberAttributes, cluster_id: u64, limit: Duration) {
    let urls = attributes.client_urls.join(" ");
    line!(info, "published local member to cluster through raft",
        "local-member-id": id(attributes.id),
        "local-member-attributes": format!("{{Name:{} ClientURLs:[{urls}]}}", attributes.name),
        "cluster-id": id(cluster_id),
        "publish-timeout": time(limit),
    );
}

/// Clients may come.
pub(crate) fn ready() {
    line!(info, "ready to serve client requests");
}

/// All that a member serves, once it does.
pub(crate) fn now_serving(config: &Config, member_id: u64) {
    line!(info, "now serving peer/client/metrics",
        "local-member-id": id(member_id),
        "initial-advertise-peer-urls": config.initial_advertise_peer_urls,
        "listen-peer-urls": config.listen_peer_urls,
        "advertise-client-urls": config.advertise_client_urls,
        "listen-client-urls": config.listen_client_urls,
        "listen-metrics-urls": config.listen_metrics_urls,
    );
}

/// The process was told to end.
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

/// This member knows of another leader than before, or of none; 0 is nobody.
pub(crate) fn leader(member_id: u64, (before, now): (u64, u64), term: u64) {
    if now == member_id {
        line!(info, format!("{member_id:x} became leader at term {term}"));
    }
    let what = match (before, now) {
        (0, now) => format!("elected leader {now:x}"),
        (before, 0) => format!("lost leader {before:x}"),
        (before, now) => format!("changed leader from {before:x} to {now:x}"),
    };
    line!(info, format!("raft.node: {member_id:x} {what} at term {term}"));
}

/// The members have changed.
pub(crate) fn members(
    (cluster_id, member_id): (u64, u64),
    before: &[MemberAttributes],
    now: &[MemberAttributes],
) {
    let (cluster_id, local) = (id(cluster_id), id(member_id));
    let find = |all: &[MemberAttributes], id| all.iter().find(|member| member.id == id).cloned();
    for member in now {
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
    for member in before.iter().filter(|member| find(now, member.id).is_none()) {
        line!(info, "removed member",
            "cluster-id": cluster_id,
            "local-member-id": local,
            "removed-remote-peer-id": id(member.id),
            "removed-remote-peer-urls": member.peer_urls,
            "removed-remote-peer-is-learner": member.is_learner,
        );
    }
}

/// A member answers, from now on.
pub(crate) fn peer_active(peer: u64) {
    line!(info, "peer became active", "peer-id": id(peer));
}

/// The cluster has accepted this member, which is connected to `peer`. Bitnami's start script takes
/// the line as proof that the member was not removed.
pub(crate) fn peer_streaming(member_id: u64, peer: u64) {
    line!(info, "established TCP streaming connection with remote peer",
        "local-member-id": id(member_id),
        "remote-peer-id": id(peer),
    );
}

/// A member of another cluster answers at a peer's URL. Logged once in ten seconds.
pub(crate) fn cluster_mismatch(peer: u64) {
    static LAST: AtomicU64 = AtomicU64::new(0);
    let now = kijabi_base::clock::wall_ms() / 10_000;
    if LAST.swap(now, Ordering::Relaxed) != now {
        line!(warn, "request sent was ignored by remote peer due to cluster ID mismatch",
            "remote-peer-id": id(peer),
            "error": "cluster ID mismatch",
        );
    }
}

/// A member that answered does not any more.
pub(crate) fn peer_inactive(peer: u64, error: &str) {
    line!(
        warn,
        "peer became inactive (message send to peer failed)",
        "peer-id": id(peer),
        "error": error
    );
}

/// A member cannot be reached.
pub(crate) fn peer_unhealthy(peer: u64, took: Duration, error: &str) {
    line!(warn, "prober detected unhealthy status",
        "round-tripper-name": "ROUND_TRIPPER_RAFT_MESSAGE",
        "remote-peer-id": id(peer),
        "rtt": time(took),
        "error": error,
    );
}

/// Who was not let in.
pub(crate) struct Rejected<'a> {
    pub(crate) remote: Option<SocketAddr>,
    /// The name it asked for.
    pub(crate) server_name: &'a str,
    /// Those in its certificate.
    pub(crate) addresses: &'a [IpAddr],
    pub(crate) hosts: &'a [String],
}

/// A connection to the listeners of a side, `client` or `peer`, has ended before it began.
pub(crate) fn rejected_connection(side: &str, who: &Rejected<'_>, error: &str, is_quiet: bool) {
    let text = format!("rejected connection on {side} endpoint");
    let mut fields = json!({
        "remote-addr": who.remote.map(|remote| remote.to_string()).unwrap_or_default(),
        "server-name": who.server_name,
        "error": error,
    });
    if !who.addresses.is_empty() || !who.hosts.is_empty() {
        let addresses: Vec<String> = who.addresses.iter().map(IpAddr::to_string).collect();
        fields["ip-addresses"] = json!(addresses);
        fields["dns-names"] = json!(who.hosts);
    }
    let fields = fields.to_string();
    if is_quiet {
        tracing::debug!(target: SETTINGS, fields, "{text}");
    } else {
        tracing::warn!(target: SETTINGS, fields, "{text}");
    }
}

// === HTTP ===

/// `/health` says that the member is not well, for a reason that it gives.
pub(crate) fn unhealthy(reason: &str) {
    if let Some(alarm) = reason.strip_prefix("ALARM ") {
        line!(warn, "serving /health false due to an alarm", "alarm": alarm);
    } else if let Some(error) = reason.strip_prefix("RANGE ERROR:") {
        line!(warn, "serving /health false; Range fails", "error": error);
    } else {
        line!(warn, "serving /health false; no leader");
    }
}

/// A request for a host that is not this one.
pub(crate) fn foreign_host(host: &str) {
    line!(warn, "rejecting HTTP request to prevent DNS rebinding attacks", "host": host);
}

// === versions ===

/// The cluster is asked to go down to an earlier version.
pub(crate) fn downgrading(target: &str) {
    line!(info, "cluster is downgrading to target version",
        "target-cluster-version": target,
        "current-server-version": ETCD_VERSION,
    );
}

/// The cluster's version has changed; if that was a downgrade, members of that version may come.
pub(crate) fn cluster_version(ids: (u64, u64), from: &str, to: &str, is_downgrade: bool) {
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
