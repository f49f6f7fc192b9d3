//! Measures the round-trip time to each API server from TCP handshakes, for adaptive timeouts.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kijabi_common::{clock, tasks};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

/// The longest round trip that is measured.
pub(super) const ROUND_TRIP_MAX: Duration = Duration::from_secs(3);
/// A slower handshake may have lost a packet, and counts only if the next one is slow, too.
const PROMPT: Duration = Duration::from_millis(50);
const MEASUREMENTS_MAX: usize = 64;

#[derive(Clone, Debug)]
pub(super) struct RoundTrips {
    known: Arc<Mutex<BTreeMap<SocketAddr, Duration>>>,
    measuring: Arc<Semaphore>,
}

impl RoundTrips {
    pub(super) fn new() -> Self {
        Self { known: Arc::default(), measuring: Arc::new(Semaphore::new(MEASUREMENTS_MAX)) }
    }

    /// A server that was never reached counts as far away as the nearest one.
    pub(super) fn to(&self, server: SocketAddr) -> Duration {
        let known = self.known.lock();
        known.get(&server).or_else(|| known.values().min()).copied().unwrap_or_default()
    }

    /// No answer is faster than a round trip.
    pub(super) fn note_answer(&self, server: SocketAddr, took: Duration) {
        self.known.lock().entry(server).and_modify(|it| *it = took.min(*it));
    }

    /// Waits for two round trips and `slack`. A handshake that takes longer is still measured, so the
    /// next one gets the time.
    pub(super) async fn connect(&self, server: SocketAddr, slack: Duration) -> Option<TcpStream> {
        let patience = slack + self.to(server) * 2;
        let Ok(permit) = self.measuring.clone().try_acquire_owned() else {
            return timeout(patience, TcpStream::connect(server)).await.ok()?.ok();
        };
        let ((give, take), known) = (oneshot::channel(), self.known.clone());
        tasks::detach("round-trip", async move {
            let _permit = permit;
            let (stream, mut took) = handshake(server).await?;
            drop(give.send(stream));
            if took > PROMPT {
                took = took.min(handshake(server).await?.1);
            }
            known.lock().insert(server, took)
        });
        timeout(patience, take).await.ok()?.ok()
    }
}

async fn handshake(server: SocketAddr) -> Option<(TcpStream, Duration)> {
    let began = clock::now();
    let stream = timeout(ROUND_TRIP_MAX, TcpStream::connect(server)).await.ok()?.ok()?;
    Some((stream, began.elapsed()))
}
