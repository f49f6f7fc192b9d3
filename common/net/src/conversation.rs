//! Connection helpers for listeners: a deadline for the first request, and a relay for upgraded
//! connections.
//!
//! HTTP servers start their header timeout only once they know the protocol, so a client that sends
//! nothing would otherwise keep its connection for ever.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// How long one direction stays open after the other has closed.
pub const LINGER: Duration = Duration::from_secs(10);
/// The size of the copy buffer of each direction.
const BUFFER_BYTES: usize = 64 * 1024;

/// Copies in both directions until one closes, then gives the other [`LINGER`] to finish.
pub async fn relay<A, B>(near: A, far: B)
where
    A: AsyncRead + AsyncWrite,
    B: AsyncRead + AsyncWrite,
{
    let (near_reader, near_writer) = tokio::io::split(near);
    let (far_reader, far_writer) = tokio::io::split(far);
    let mut there = std::pin::pin!(copy_and_drain(near_reader, far_writer));
    let mut back = std::pin::pin!(copy_and_drain(far_reader, near_writer));
    // A timeout is a normal way to end.
    let _ = tokio::select! {
        () = &mut there => tokio::time::timeout(LINGER, back).await,
        () = &mut back => tokio::time::timeout(LINGER, there).await,
    };
}

/// Copies until EOF, then shuts down `to`. If a write fails, `from` is still drained: closing a
/// socket with unread data resets it, and its peer would lose the last bytes sent to it.
async fn copy_and_drain(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
    let mut piece = vec![0; BUFFER_BYTES];
    let mut is_heard = true;
    while let Ok(count @ 1..) = from.read(&mut piece).await {
        let said = piece.get(..count).unwrap_or_default();
        is_heard = is_heard && to.write_all(said).await.is_ok() && to.flush().await.is_ok();
    }
    // The peer may have closed already.
    let _ = to.shutdown().await;
}

/// Whether a connection has sent complete request headers yet. Clones share state.
#[derive(Clone, Debug, Default)]
pub struct Heard(Arc<AtomicBool>);

impl Heard {
    /// The state of a new connection.
    pub fn new() -> Self {
        Self::default()
    }

    /// Records that a request has arrived.
    pub fn mark(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Resolves after `patience` if no request has arrived by then; otherwise never.
    pub async fn silent_for(&self, patience: Duration) {
        tokio::time::sleep(patience).await;
        if self.0.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_connection_without_a_request_times_out() {
        let patience = Duration::from_secs(10);
        let (silent, talking) = (Heard::new(), Heard::new());
        talking.mark();
        tokio::select! {
            () = silent.silent_for(patience) => {}
            () = talking.silent_for(patience / 2) => panic!("it has sent a request"),
        }
    }
    #[tokio::test]
    async fn the_response_is_relayed_in_full_while_the_client_keeps_writing() {
        let (mut client, near) = tokio::io::duplex(16);
        let (mut server, far) = tokio::io::duplex(16);
        let relaying = kijabi_common::tasks::spawn("relay", relay(near, far));
        let answer = vec![b'x'; 1_000];
        let serving = async {
            server.write_all(&answer).await.unwrap();
            drop(server);
        };
        let (mut reader, mut writer) = tokio::io::split(&mut client);
        let talking = async {
            for _ in 0..1_000 {
                writer.write_all(b"more").await.unwrap();
            }
        };
        let reading = async {
            let mut got = Vec::new();
            reader.read_to_end(&mut got).await.unwrap();
            got
        };
        let ((), (), got) = tokio::join!(serving, talking, reading);
        assert_eq!(got, answer);
        drop(client);
        relaying.await.unwrap();
    }
}
