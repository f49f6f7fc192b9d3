//! Tracks which peers this member is connected to, since when, and the bytes transferred.
//!
//! Connections are dialed lazily, so a healthy peer that got no request has none.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use kijabi_common::backoff::Backoff;
use kijabi_common::clock::{self, Instant};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::{Code, Status};

use super::admit::PeerRejection;
use super::connect::Stream;
use super::tunnel::Tunnels;
use crate::base::ids::MemberId;
use crate::security::tls::error_message;
use crate::telemetry::logging::lines;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::metrics::peers::Traffic;

/// The connections by member. Clones share state.
#[derive(Clone)]
pub(crate) struct PeerActivity {
    pub(crate) tunnels: Tunnels,
    connections: Arc<Mutex<BTreeMap<MemberId, PeerConnections>>>,
    /// When each unreachable peer was last logged, and the interval until the next warning.
    warnings: Arc<Mutex<BTreeMap<MemberId, (Instant, Duration)>>>,
    /// The first and last dial failure since each peer last responded.
    failures: Arc<Mutex<BTreeMap<MemberId, (Instant, Instant)>>>,
    /// A peer has rejected this member as not part of the cluster.
    removal_reported: Arc<AtomicBool>,
    metrics: Arc<Metrics>,
}

struct PeerConnections {
    count: usize,
    since: Instant,
    /// Whether the peer has sent any data. It never does if it rejects this member's certificate.
    has_responded: bool,
    /// Set to close the currently open connections.
    misdirected: Arc<AtomicBool>,
}

/// Interval between warnings about an unreachable peer. It doubles until the peer responds.
const WARNING_INTERVAL: Duration = Duration::from_secs(5);
const WARNING_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// Minimum age of a connection to the wrong server before it is redialed.
const REDIAL_INTERVAL: Duration = Duration::from_secs(3);

// === impl PeerActivity ===

impl PeerActivity {
    pub(crate) fn new(metrics: Arc<Metrics>) -> Self {
        Self {
            tunnels: Tunnels::default(),
            connections: Arc::default(),
            warnings: Arc::default(),
            failures: Arc::default(),
            removal_reported: Arc::default(),
            metrics,
        }
    }

    /// Since when a peer has been continuously connected; `None` if it is disconnected.
    pub(crate) fn active_since(&self, member_id: MemberId) -> Option<Instant> {
        self.connections.lock().get(&member_id).map(|connected| connected.since)
    }

    /// Whether a peer is disconnected and dials have kept failing for `period`.
    pub(crate) fn is_unreachable(&self, member_id: MemberId, period: Duration) -> bool {
        let failures = self.failures.lock().get(&member_id).copied();
        self.active_since(member_id).is_none()
            && failures
                .is_some_and(|(first, last)| last - first >= period && last.elapsed() < period)
    }

    /// Wraps a new connection, which is counted until it is dropped.
    pub(super) fn track(&self, member_id: MemberId, stream: Box<dyn Stream>) -> Box<dyn Stream> {
        let mut connections = self.connections.lock();
        let new = PeerConnections {
            count: 0,
            since: clock::now(),
            has_responded: false,
            misdirected: Arc::default(),
        };
        let connected = connections.entry(member_id).or_insert(new);
        connected.count += 1;
        if connected.count == 1 {
            self.metrics.peers.set_active(member_id, true);
        }
        let (activity, started) = (self.clone(), clock::now());
        let traffic = self.metrics.peers.traffic(member_id);
        Box::new(TrackedStream {
            stream,
            member_id,
            traffic,
            activity,
            started,
            has_responded: false,
            misdirected: Arc::clone(&connected.misdirected),
            error: None,
        })
    }

    /// Records that a dial begun at `started` failed or was rejected.
    pub(super) fn dial_failed(&self, member_id: MemberId, started: Instant, error: &str) {
        let now = clock::now();
        {
            let mut failures = self.failures.lock();
            let recent = failures.get(&member_id).filter(|it| started < it.1 + WARNING_INTERVAL);
            let first = recent.map_or(now, |it| it.0);
            failures.insert(member_id, (first, now));
        }
        {
            let mut warnings = self.warnings.lock();
            let backoff = Backoff { min: WARNING_INTERVAL, max: WARNING_INTERVAL_MAX };
            let delay = match warnings.get(&member_id) {
                Some((last, delay)) if now.duration_since(*last) < *delay => return,
                Some((_, delay)) => backoff.after(*delay),
                None => backoff.min,
            };
            warnings.insert(member_id, (now, delay));
        }
        lines::peer_unhealthy(member_id, started.elapsed(), error);
    }

    /// Records a failed request. If the wrong server responded, DNS may have been stale, so the
    /// connections are closed to force a new lookup.
    pub(crate) fn request_failed(&self, member_id: MemberId, status: &Status) {
        let is = |rejection: PeerRejection| status.message().ends_with(&rejection.to_string());
        if is(PeerRejection::NotAMember) || is(PeerRejection::HistoryMismatch) {
            self.removal_reported.store(true, Ordering::Relaxed);
        }
        if is(PeerRejection::ClusterMismatch) {
            lines::cluster_mismatch(member_id);
        }
        let is_wrong_server = is(PeerRejection::TargetMismatch)
            || is(PeerRejection::ClusterMismatch)
            || status.code() == Code::Unimplemented;
        if is_wrong_server
            && let Some(connected) = self.connections.lock().get_mut(&member_id)
            && connected.since.elapsed() >= REDIAL_INTERVAL
        {
            connected.since = clock::now();
            self.tunnels.dial_failed(member_id, connected.since, None);
            std::mem::take(&mut connected.misdirected).store(true, Ordering::Relaxed);
        }
    }

    /// Whether a peer has rejected this member since the last call, as a non-member or for its
    /// history id.
    pub(crate) fn take_removal_report(&self) -> bool {
        self.removal_reported.swap(false, Ordering::Relaxed)
    }

    fn mark_responded(&self, member_id: MemberId) {
        let mut connections = self.connections.lock();
        if let Some(connected) = connections.get_mut(&member_id)
            && !std::mem::replace(&mut connected.has_responded, true)
        {
            self.warnings.lock().remove(&member_id);
            self.failures.lock().remove(&member_id);
            lines::peer_active(member_id);
        }
    }

    /// Returns whether this was the last connection to a peer that had responded.
    fn disconnected(&self, member_id: MemberId) -> bool {
        let mut connections = self.connections.lock();
        let Some(connected) = connections.get_mut(&member_id) else { return false };
        connected.count -= 1;
        let is_last = connected.count == 0;
        let has_responded = connected.has_responded;
        if is_last {
            connections.remove(&member_id);
            self.metrics.peers.set_active(member_id, false);
        }
        is_last && has_responded
    }
}

/// A connection that reports its traffic and its end.
struct TrackedStream {
    stream: Box<dyn Stream>,
    member_id: MemberId,
    traffic: Traffic,
    activity: PeerActivity,
    started: Instant,
    has_responded: bool,
    misdirected: Arc<AtomicBool>,
    /// The read error that ended it, if any.
    error: Option<(io::ErrorKind, String)>,
}

impl TrackedStream {
    fn count_sent(&self, sent: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = &sent {
            self.traffic.sent.inc_by(*bytes as u64);
        }
        sent
    }
}

impl Drop for TrackedStream {
    fn drop(&mut self) {
        let (kind, error) = self.error.as_ref().map(|(kind, text)| (*kind, text.as_str())).unzip();
        if !self.has_responded {
            self.activity.tunnels.dial_failed(self.member_id, self.started, kind);
        }
        if self.activity.disconnected(self.member_id) {
            lines::peer_inactive(self.member_id, error.unwrap_or("EOF"));
        } else if let Some(error) = error.filter(|_| !self.has_responded) {
            self.activity.dial_failed(self.member_id, self.started, error);
        }
    }
}

impl AsyncRead for TrackedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.misdirected.load(Ordering::Relaxed) {
            return Poll::Ready(Err(io::Error::other("another server answers at this address")));
        }
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        self.traffic.received.inc_by((buffer.filled().len() - before) as u64);
        match &read {
            Poll::Ready(Err(error)) => self.error = Some((error.kind(), error_message(error))),
            Poll::Ready(Ok(())) if !self.has_responded && buffer.filled().len() > before => {
                self.has_responded = true;
                self.activity.mark_responded(self.member_id);
            }
            _ => {}
        }
        read
    }
}

impl AsyncWrite for TrackedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let sent = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.count_sent(sent)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let sent = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.count_sent(sent)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_active_from_the_first_connection_to_the_last() {
        let activity = PeerActivity::new(Arc::new(Metrics::new(MemberId(1), "3.6.14", 0)));
        let assert_metric = |text: &str| {
            let all = String::from_utf8(activity.metrics.render()).unwrap();
            assert!(all.lines().any(|line| line == text), "{text} is not in {all}");
        };
        let connect = || activity.track(MemberId(0xab), Box::new(tokio::io::duplex(1).0));
        assert!(activity.active_since(MemberId(0xab)).is_none());
        let first = connect();
        let since = activity.active_since(MemberId(0xab)).unwrap();
        let second = connect();
        drop(first);
        assert_eq!(
            activity.active_since(MemberId(0xab)),
            Some(since),
            "there was one all the time"
        );
        assert_metric(r#"etcd_network_active_peers{Local="1",Remote="ab"} 1"#);
        drop(second);
        assert!(activity.active_since(MemberId(0xab)).is_none());
        assert_metric(r#"etcd_network_active_peers{Local="1",Remote="ab"} 0"#);
        assert_metric(r#"etcd_network_disconnected_peers_total{Local="1",Remote="ab"} 1"#);
    }
}
