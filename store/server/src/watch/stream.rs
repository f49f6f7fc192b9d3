//! Drives one watch stream as a gRPC response body.
//!
//! The body polls for events itself. The control loop (requests, progress ticks, catch-up,
//! termination) has its own waker, so it is polled only when it has work, not for each event.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures::task::AtomicWaker;
use futures::{Stream, StreamExt as _};
use http_body::{Body as HttpBody, Frame};
use kijabi_common::tasks::Shutdown;
use kijabi_common::{clock, rng};
use kijabi_machine::state::StateError;
use kijabi_proto::EtcdError;
use kijabi_proto::etcdserverpb::WatchRequest;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Sleep;
use tonic::Status;

use super::session::{HistoryRead, Session, WatchSource};
use super::stream_auth::StreamAuth;
use crate::base::framing::trailers;
use crate::base::raft_status::RaftStatus;
use crate::hub::history_cache::HistoryBatch;
use crate::telemetry::usage::{Listed, Watchers};

/// The settings of one stream.
pub(crate) struct StreamOptions {
    /// Time between periodic progress responses.
    pub(crate) progress_interval: Duration,
    /// The stream ends after this long without a leader, if its client asked for that.
    pub(crate) leader_grace: Option<Duration>,
    /// How long events are collected after some were sent, if the client asked for that.
    pub(crate) linger: Option<Duration>,
    /// The Raft status, to detect the loss of the leader.
    pub(crate) raft_status: watch::Receiver<RaftStatus>,
    /// The member's shutdown signal.
    pub(crate) shutdown: Shutdown,
    /// The client's credentials.
    pub(crate) auth: StreamAuth,
}

/// The stream's response body. Polling it drives the stream, so an event wakes one task rather than
/// two, and a client that does not read costs no work.
pub(crate) struct WatchBody {
    /// Shared with `control`. Both run in one task, so the lock is uncontended.
    session: Arc<Mutex<Session>>,
    /// The control loop; `None` once the stream has ended.
    control: Option<Pin<Box<dyn Future<Output = Status> + Send>>>,
    control_waker: Arc<ControlWaker>,
    waker: Waker,
    /// Sent after all queued responses.
    final_status: Option<Status>,
    /// The linger duration and its timer.
    linger: Option<(Duration, Pin<Box<Sleep>>)>,
    /// Its entry among the streams that `kijabi kv top` counts.
    pub(crate) listed: Option<Listed>,
}

/// Flags the control loop as woken, and wakes the body's task.
struct ControlWaker {
    is_woken: AtomicBool,
    body: AtomicWaker,
}

/// Opens a stream.
pub(crate) fn open(
    source: WatchSource,
    options: StreamOptions,
    requests: impl Stream<Item = Result<WatchRequest, Status>> + Send + Unpin + 'static,
) -> WatchBody {
    let session = Arc::new(Mutex::new(Session::new(source)));
    let timer = options.linger.map(|linger| (linger, Box::pin(tokio::time::sleep(Duration::ZERO))));
    let control = Box::pin(control_loop(Arc::clone(&session), options, requests));
    let control_waker =
        Arc::new(ControlWaker { is_woken: AtomicBool::new(true), body: AtomicWaker::new() });
    let waker = Waker::from(Arc::clone(&control_waker));
    WatchBody {
        session,
        control: Some(control),
        control_waker,
        waker,
        final_status: None,
        linger: timer,
        listed: None,
    }
}

impl Wake for ControlWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.body.wake();
    }
}

impl Watchers for Mutex<Session> {
    fn visit_keys(&self, visit: &mut dyn FnMut(&[u8])) {
        self.lock().watched_keys().for_each(visit);
    }
}

impl WatchBody {
    pub(crate) fn watchers(&self) -> Weak<dyn Watchers> {
        Arc::<Mutex<Session>>::downgrade(&self.session)
    }

    /// Polls the control loop if it was woken. Returns whether it was.
    fn poll_control(&mut self) -> bool {
        let Some(control) = &mut self.control else { return false };
        if !self.control_waker.is_woken.swap(false, Ordering::AcqRel) {
            return false;
        }
        if let Poll::Ready(end) = control.as_mut().poll(&mut Context::from_waker(&self.waker)) {
            self.final_status = Some(end);
            self.control = None;
        }
        true
    }

    /// Turns new events into responses. Returns whether there were any.
    fn poll_events(&mut self, context: &mut Context<'_>) -> bool {
        if self.linger.as_mut().is_some_and(|(_, timer)| timer.as_mut().poll(context).is_pending())
        {
            return false;
        }
        let mut session = self.session.lock();
        let has_events =
            self.control.is_some() && session.registration.poll_pending(context).is_ready();
        if has_events {
            session.fetch();
            if session.has_unsynced() {
                self.control_waker.is_woken.store(true, Ordering::Release);
            }
            // No pause while there is a backlog.
            if let Some((linger, timer)) = &mut self.linger
                && session.registration.poll_pending(context).is_pending()
            {
                timer.as_mut().reset(clock::now() + *linger);
            }
        }
        has_events
    }

    fn next_bytes(&mut self) -> Option<Bytes> {
        let mut session = self.session.lock();
        let bytes = session.next_bytes();
        if bytes.is_some() && session.take_room_waiter() {
            self.control_waker.is_woken.store(true, Ordering::Release);
        }
        drop(session);
        bytes?
            .map_err(|error| {
                tracing::warn!(%error, "a watch stream is ended");
                (self.control, self.final_status) = (None, Some(Status::unavailable(error.0)));
            })
            .ok()
    }
}

impl HttpBody for WatchBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        this.control_waker.body.register(context.waker());
        loop {
            if let Some(responses) = this.next_bytes() {
                return Poll::Ready(Some(Ok(Frame::data(responses))));
            }
            if this.control.is_none() {
                return Poll::Ready(this.final_status.take().map(trailers));
            }
            // Poll both, so that neither starves the other.
            let (ran, has_events) = (this.poll_control(), this.poll_events(context));
            if !ran && !has_events {
                return Poll::Pending;
            }
        }
    }
}

/// Handles everything but live events. It ends only with an error.
async fn control_loop(
    session: Arc<Mutex<Session>>,
    options: StreamOptions,
    mut requests: impl Stream<Item = Result<WatchRequest, Status>> + Send + Unpin,
) -> Status {
    let mut history_read: Option<HistoryRead> = None;
    let mut requests_open = true;
    let period = progress_period(options.progress_interval);
    let mut ticker = tokio::time::interval_at(clock::now() + period, period);
    let mut stopped = pin!(options.shutdown.wait());
    let mut leaderless = pin!(leaderless(options.raft_status, options.leader_grace));
    loop {
        let has_room = {
            let mut session = session.lock();
            if history_read.is_none() {
                history_read = session.catch_up();
            }
            session.has_room_or_wait()
        };
        let is_reading = history_read.is_some();
        tokio::select! {
            () = &mut stopped => return EtcdError::Stopped.into(),
            () = &mut leaderless => return EtcdError::NoLeader.into(),
            batch = finished(&mut history_read) => match batch {
                Some(batch) => session.lock().finish_catch_up(&batch),
                None => return EtcdError::Stopped.into(),
            },
            request = requests.next(), if requests_open && has_room => match request {
                Some(Ok(request)) => {
                    let caller = options.auth.caller().await;
                    let mut session = session.lock();
                    session.handle(&caller, request);
                    session.denial.take().into_iter().for_each(|it| options.auth.refused(it));
                }
                Some(Err(status)) => return status,
                // The client has half-closed, but still reads.
                None => requests_open = false,
            },
            _ = ticker.tick(), if has_room => session.lock().progress_tick(),
            // The outbox has drained, or watchers have become unsynced.
            () = poll_fn(|_| ready_if(session.lock().has_room_or_wait())), if !has_room => {}
            () = poll_fn(|_| ready_if(session.lock().has_unsynced())), if has_room && !is_reading => {}
        }
    }
}

/// Registers no waker: the body flags the control loop when the condition may have changed.
fn ready_if(condition: bool) -> Poll<()> {
    if condition { Poll::Ready(()) } else { Poll::Pending }
}

/// Adds up to 10% of jitter, so that streams do not all notify at once.
fn progress_period(interval: Duration) -> Duration {
    interval + interval.mul_f64(rng::unit() / 10.0)
}

/// Resolves when the running history read finishes; `None` if it failed.
async fn finished(history_read: &mut Option<HistoryRead>) -> Option<Arc<HistoryBatch>> {
    let Some(task) = history_read.as_mut() else { return std::future::pending().await };
    let result: Result<Result<Arc<HistoryBatch>, StateError>, _> = task.await;
    *history_read = None;
    match result {
        Ok(Ok(batch)) => Some(batch),
        Ok(Err(error)) => {
            tracing::error!(%error, "history of a watch could not be read");
            None
        }
        Err(_) => None,
    }
}

/// Resolves once there has been no leader for `grace`; never if that is `None`.
async fn leaderless(mut raft_status: watch::Receiver<RaftStatus>, grace: Option<Duration>) {
    let Some(grace) = grace else { return std::future::pending().await };
    loop {
        if raft_status.wait_for(|raft_status| raft_status.leader.is_none()).await.is_err() {
            return std::future::pending().await;
        }
        let elected = raft_status.wait_for(|raft_status| raft_status.leader.is_some());
        if tokio::time::timeout(grace, elected).await.is_err() {
            return;
        }
    }
}
