//! What every listener needs: to be rid of a connection that never says anything, and to pass on what
//! is said on one that now belongs to two others.
//!
//! Owns: the time a connection has for its first request, and the end of a conversation. Must not know:
//! protocols. A newcomer's trap: HTTP servers bound the time of a request's headers once they know which
//! protocol is spoken; a client that sends nothing at all is before that, and would be waited for for ever.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// How long one side may go on after the other one has ended.
pub const LINGER: Duration = Duration::from_secs(10);
/// Bytes on their way in one direction.
const PIECE_BYTES: usize = 64 * 1024;

/// Passes on what two sides say until one of them ends; what the other one still has to say within
/// [`LINGER`] arrives as well.
pub async fn relay<A, B>(near: A, far: B)
where
    A: AsyncRead + AsyncWrite,
    B: AsyncRead + AsyncWrite,
{
    let (near_reader, near_writer) = tokio::io::split(near);
    let (far_reader, far_writer) = tokio::io::split(far);
    let mut there = std::pin::pin!(pass_on(near_reader, far_writer));
    let mut back = std::pin::pin!(pass_on(far_reader, near_writer));
    // Running out of time is one of the two regular ends.
    let _ = tokio::select! {
        () = &mut there => tokio::time::timeout(LINGER, back).await,
        () = &mut back => tokio::time::timeout(LINGER, there).await,
    };
}

/// Copies until `from` ends, and says so to `to`. A side that no longer listens is still read: a system
/// resets a connection that is closed with unread bytes, and its peer would lose the last it was told.
async fn pass_on(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
    let mut piece = vec![0; PIECE_BYTES];
    let mut is_heard = true;
    while let Ok(count @ 1..) = from.read(&mut piece).await {
        let said = piece.get(..count).unwrap_or_default();
        is_heard = is_heard && to.write_all(said).await.is_ok() && to.flush().await.is_ok();
    }
    // It may be gone already.
    let _ = to.shutdown().await;
}

/// Whether a connection has sent a whole request's head yet. Cloning shares.
#[derive(Clone, Debug, Default)]
pub struct Heard(Arc<AtomicBool>);

impl Heard {
    /// A connection that has not been heard of yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// A request has come.
    pub fn mark(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Resolves when `patience` is over and no request has come; never, if one has.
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
    async fn only_a_connection_that_said_nothing_is_given_up() {
        let patience = Duration::from_secs(10);
        let (silent, talking) = (Heard::new(), Heard::new());
        talking.mark();
        tokio::select! {
            () = silent.silent_for(patience) => {}
            () = talking.silent_for(patience / 2) => panic!("it has sent a request"),
        }
    }
    #[tokio::test]
    async fn the_last_words_arrive_though_the_other_side_talks_on() {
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
