//! Which members this one has a connection to, and since when.
//!
//! Owns: counting connections as they come and go, and their bytes. Must not know: what they say. A newcomer's
//! trap: connections are made when they are needed, so a member that nothing was asked of has none.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use kijabi_base::backoff::Backoff;
use kijabi_base::clock::{self, Instant};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::{Code, Status};

use super::admit::Refusal;
use super::connect::Stream;
use super::tunnel::Tunnels;
use crate::logging::lines;
use crate::metrics::Metrics;
use crate::metrics::peers::Traffic;
use crate::tls::words;

/// The connections by member. Cloning shares.
#[derive(Clone)]
pub(crate) struct Activity {
    pub(crate) tunnels: Tunnels,
    links: Arc<Mutex<BTreeMap<u64, Connected>>>,
    /// When it was last logged that a member cannot be reached, and the pause after that.
    complaints: Arc<Mutex<BTreeMap<u64, (Instant, Duration)>>>,
    /// The first and the last of the failures to connect to a member, since it last answered.
    failures: Arc<Mutex<BTreeMap<u64, (Instant, Instant)>>>,
    /// Some member has said that this one is no member.
    disowned: Arc<AtomicBool>,
    metrics: Arc<Metrics>,
}

struct Connected {
    count: usize,
    since: Instant,
    /// Whether it has said anything. One that refuses this member's certificate never does.
    answers: bool,
    /// Ends the connections that are open now.
    misdirected: Arc<AtomicBool>,
}

/// Between two log lines on one member that cannot be reached: it doubles until the member answers.
const COMPLAINT_INTERVAL: Duration = Duration::from_secs(5);
const COMPLAINT_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// How long connections to the wrong server are kept at least.
const REDIAL_INTERVAL: Duration = Duration::from_secs(3);

// === impl Activity ===

impl Activity {
    pub(crate) fn new(metrics: Arc<Metrics>) -> Self {
        Self {
            tunnels: Tunnels::default(),
            links: Arc::default(),
            complaints: Arc::default(),
            failures: Arc::default(),
            disowned: Arc::default(),
            metrics,
        }
    }

    /// Since when there has been a connection to a member at any time; `None` if there is none.
    pub(crate) fn since(&self, member_id: u64) -> Option<Instant> {
        self.links.lock().get(&member_id).map(|connected| connected.since)
    }

    /// Whether there is no connection to a member, and attempts have failed for `long`, up to now.
    pub(crate) fn is_unreachable(&self, member_id: u64, long: Duration) -> bool {
        let failures = self.failures.lock().get(&member_id).copied();
        self.since(member_id).is_none()
            && failures.is_some_and(|(first, last)| last - first >= long && last.elapsed() < long)
    }

    /// A connection to a member that was just made: it counts until it is dropped.
    pub(super) fn counted(&self, member_id: u64, stream: Box<dyn Stream>) -> Box<dyn Stream> {
        let mut links = self.links.lock();
        let new = Connected {
            count: 0,
            since: clock::now(),
            answers: false,
            misdirected: Arc::default(),
        };
        let connected = links.entry(member_id).or_insert(new);
        connected.count += 1;
        if connected.count == 1 {
            self.metrics.peers.active(member_id, true);
        }
        let (activity, begun) = (self.clone(), clock::now());
        let traffic = self.metrics.peers.traffic(member_id);
        Box::new(Counted {
            stream,
            member_id,
            traffic,
            activity,
            begun,
            answered: false,
            misdirected: Arc::clone(&connected.misdirected),
            error: None,
        })
    }

    /// No connection to a member came about, or it was refused; `began` is when that was tried.
    pub(super) fn failed(&self, member_id: u64, began: Instant, error: &str) {
        let now = clock::now();
        {
            let mut failures = self.failures.lock();
            let recent = failures.get(&member_id).filter(|it| began < it.1 + COMPLAINT_INTERVAL);
            let first = recent.map_or(now, |it| it.0);
            failures.insert(member_id, (first, now));
        }
        {
            let mut complaints = self.complaints.lock();
            let backoff = Backoff { min: COMPLAINT_INTERVAL, max: COMPLAINT_INTERVAL_MAX };
            let pause = match complaints.get(&member_id) {
                Some((last, pause)) if now.duration_since(*last) < *pause => return,
                Some((_, pause)) => backoff.after(*pause),
                None => backoff.min,
            };
            complaints.insert(member_id, (now, pause));
        }
        lines::peer_unhealthy(member_id, began.elapsed(), error);
    }

    /// A request to a member has failed. If another server has answered, the member's name may have
    /// resolved wrongly: the connections are closed, so that it is looked up again.
    pub(crate) fn refused(&self, member_id: u64, status: &Status) {
        let is = |refusal: Refusal| status.message().ends_with(&refusal.to_string());
        if is(Refusal::NotAMember) || is(Refusal::OtherHistory) {
            self.disowned.store(true, Ordering::Relaxed);
        }
        if is(Refusal::OtherCluster) {
            lines::cluster_mismatch(member_id);
        }
        let is_other = is(Refusal::OtherTarget)
            || is(Refusal::OtherCluster)
            || status.code() == Code::Unimplemented;
        if is_other
            && let Some(connected) = self.links.lock().get_mut(&member_id)
            && connected.since.elapsed() >= REDIAL_INTERVAL
        {
            connected.since = clock::now();
            self.tunnels.failed(member_id, connected.since, None);
            std::mem::take(&mut connected.misdirected).store(true, Ordering::Relaxed);
        }
    }

    /// Whether some member has said that this one is no member, since this was last asked.
    pub(crate) fn take_disowned(&self) -> bool {
        self.disowned.swap(false, Ordering::Relaxed)
    }

    fn answered(&self, member_id: u64) {
        let mut links = self.links.lock();
        if let Some(connected) = links.get_mut(&member_id)
            && !std::mem::replace(&mut connected.answers, true)
        {
            self.complaints.lock().remove(&member_id);
            self.failures.lock().remove(&member_id);
            lines::peer_active(member_id);
        }
    }

    /// Whether the member had answered, and this was the last connection to it.
    fn gone(&self, member_id: u64) -> bool {
        let mut links = self.links.lock();
        let Some(connected) = links.get_mut(&member_id) else { return false };
        connected.count -= 1;
        let is_last = connected.count == 0;
        let answers = connected.answers;
        if is_last {
            links.remove(&member_id);
            self.metrics.peers.active(member_id, false);
        }
        is_last && answers
    }
}

/// A connection that is counted.
struct Counted {
    stream: Box<dyn Stream>,
    member_id: u64,
    traffic: Traffic,
    activity: Activity,
    begun: Instant,
    answered: bool,
    misdirected: Arc<AtomicBool>,
    /// Why it ended, if not as it should.
    error: Option<(io::ErrorKind, String)>,
}

impl Counted {
    fn sent(&self, sent: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = &sent {
            self.traffic.sent.inc_by(*bytes as u64);
        }
        sent
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let (kind, error) = self.error.as_ref().map(|(kind, text)| (*kind, text.as_str())).unzip();
        if !self.answered {
            self.activity.tunnels.failed(self.member_id, self.begun, kind);
        }
        if self.activity.gone(self.member_id) {
            lines::peer_inactive(self.member_id, error.unwrap_or("EOF"));
        } else if let Some(error) = error.filter(|_| !self.answered) {
            self.activity.failed(self.member_id, self.begun, error);
        }
    }
}

impl AsyncRead for Counted {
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
            Poll::Ready(Err(error)) => self.error = Some((error.kind(), words(error))),
            Poll::Ready(Ok(())) if !self.answered && buffer.filled().len() > before => {
                self.answered = true;
                self.activity.answered(self.member_id);
            }
            _ => {}
        }
        read
    }
}

impl AsyncWrite for Counted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let sent = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.sent(sent)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let sent = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.sent(sent)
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
        let activity = Activity::new(Arc::new(Metrics::new(1, "3.6.14", 0)));
        let shown = |text: &str| {
            let all = String::from_utf8(activity.metrics.render()).unwrap();
            assert!(all.lines().any(|line| line == text), "{text} is not in {all}");
        };
        let connect = || activity.counted(0xab, Box::new(tokio::io::duplex(1).0));
        assert!(activity.since(0xab).is_none());
        let first = connect();
        let since = activity.since(0xab).unwrap();
        let second = connect();
        drop(first);
        assert_eq!(activity.since(0xab), Some(since), "there was one all the time");
        shown(r#"etcd_network_active_peers{Local="1",Remote="ab"} 1"#);
        drop(second);
        assert!(activity.since(0xab).is_none());
        shown(r#"etcd_network_active_peers{Local="1",Remote="ab"} 0"#);
        shown(r#"etcd_network_disconnected_peers_total{Local="1",Remote="ab"} 1"#);
    }
}
