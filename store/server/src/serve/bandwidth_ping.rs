//! Holds back the answer to grpc-go's bandwidth PING while a connection carries little data.
//!
//! grpc-go sends this PING whenever it receives data and has none outstanding, so each sparse
//! response costs two more packets. It takes the data between two answers as a sample, and enlarges
//! its window only if that is two thirds of the window, which starts at 64 KiB. An answer is held
//! only while its sample is far smaller, and leaves ahead of the data that would change this.
//!
//! All other PINGs, including grpc-go's for keep-alive, have other payloads and never wait.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use kijabi_common::clock::{self, Instant};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

use super::control_frames::{CONTINUATION, DATA, FRAME_HEADER_BYTES};
use crate::base::limits::{H2_PING_HELD_BYTES_MAX, H2_PING_HOLD_MAX};

/// The whole frame: a PING with the ACK flag and the payload of grpc-go's estimator.
const ANSWER: &[u8] = &[0, 0, 8, 6, 1, 0, 0, 0, 0, 2, 4, 16, 16, 9, 14, 7, 7];
/// grpc-go averages its first round trips, so a late answer among them would distort many samples.
/// Afterwards, each sample has nine times the weight of all before it.
const FIRST_ANSWERS: u8 = 10;

/// A stream that delays the answers to bandwidth PINGs among the frames written to it.
// Differs from etcd: the answer to grpc-go's bandwidth PING may wait for half a second.
#[derive(Debug)]
pub(super) struct BandwidthPings<S> {
    stream: S,
    /// Bytes that pass before the next frame begins.
    passing: usize,
    /// The payload of the DATA frames since the last answer.
    sample_bytes: usize,
    answers: u8,
    answered: Instant,
    /// While an answer is held, the time at which it is due.
    held: Option<Pin<Box<Sleep>>>,
    /// What the stream has not yet accepted of a released answer.
    released: &'static [u8],
}

impl<S> BandwidthPings<S> {
    pub(super) fn new(stream: S) -> Self {
        Self {
            stream,
            passing: 0,
            sample_bytes: 0,
            answers: 0,
            answered: clock::now(),
            held: None,
            released: &[],
        }
    }

    /// Looks at the frame with which `bytes` begin. Returns whether it is an answer and now held.
    fn begin_frame(&mut self, bytes: &[u8]) -> bool {
        // h2 never splits a header, and sends no unknown type. So anything else is HTTP/1.
        let Some(&[a, b, c, kind @ ..=CONTINUATION, ..]) =
            bytes.first_chunk::<FRAME_HEADER_BYTES>()
        else {
            self.release();
            self.passing = usize::MAX;
            return false;
        };
        let length = u32::from_be_bytes([0, a, b, c]) as usize;
        if kind == DATA {
            if self.sample_bytes.saturating_add(length) > H2_PING_HELD_BYTES_MAX {
                self.release();
            }
            self.sample_bytes = self.sample_bytes.saturating_add(length);
        } else if bytes.starts_with(ANSWER) && self.held.is_none() {
            // Counting from the last answer spares a timer where responses are too rare to gain.
            let due = self.answered + H2_PING_HOLD_MAX;
            let is_sparse = self.sample_bytes <= H2_PING_HELD_BYTES_MAX;
            if is_sparse && self.answers >= FIRST_ANSWERS && clock::now() < due {
                self.held = Some(Box::pin(tokio::time::sleep_until(due)));
                return true;
            }
            self.begin_sample();
        }
        self.passing = FRAME_HEADER_BYTES + length;
        false
    }

    /// Makes a held answer the next frame.
    fn release(&mut self) {
        if self.held.take().is_some() {
            self.released = ANSWER;
            self.begin_sample();
        }
    }

    fn begin_sample(&mut self) {
        self.sample_bytes = 0;
        self.answers = self.answers.saturating_add(1);
        self.answered = clock::now();
    }
}

impl<S: AsyncWrite + Unpin> BandwidthPings<S> {
    fn poll_released(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.released.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, self.released))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => self.released = &self.released[sent..],
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Takes bytes up to the end of one frame.
    fn poll_frame(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        // A flush may have left a part of an answer.
        ready!(self.poll_released(context))?;
        if self.passing == 0 && self.begin_frame(bytes) {
            return Poll::Ready(Ok(ANSWER.len()));
        }
        ready!(self.poll_released(context))?;
        let frame = &bytes[..bytes.len().min(self.passing)];
        let sent = ready!(Pin::new(&mut self.stream).poll_write(context, frame))?;
        self.passing -= sent;
        Poll::Ready(Ok(sent))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for BandwidthPings<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for BandwidthPings<S> {
    /// Takes all frames in one call, because the limit on control frames rounds down what each
    /// write earns.
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let mut taken = 0;
        while taken < bytes.len() {
            match this.poll_frame(context, &bytes[taken..])? {
                Poll::Pending if taken == 0 => return Poll::Pending,
                Poll::Pending | Poll::Ready(0) => break,
                Poll::Ready(sent) => taken += sent,
            }
        }
        Poll::Ready(Ok(taken))
    }

    /// h2 flushes whenever its task is woken, and never inside a block of headers.
    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let is_due = this.held.as_mut().is_some_and(|due| due.as_mut().poll(context).is_ready());
        if is_due && this.passing == 0 {
            this.release();
        }
        ready!(this.poll_released(context))?;
        Pin::new(&mut this.stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_released(context))?;
        Pin::new(&mut this.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::serve::control_frames::PREFACE;

    fn data(length: usize) -> Vec<u8> {
        let header = [&u32::try_from(length).unwrap().to_be_bytes()[1..], &[DATA, 0, 0, 0, 0, 1]];
        [header.concat(), vec![b'x'; length]].concat()
    }

    /// What a client gets of `frames`, after the first answers, over a link with little room.
    async fn received(idle: Duration, frames: &[&[u8]]) -> Vec<u8> {
        let (near, mut far) = tokio::io::duplex(5);
        let first = ANSWER.repeat(FIRST_ANSWERS.into());
        let send = async {
            let mut stream = BandwidthPings::new(near);
            stream.write_all(&first).await.unwrap();
            tokio::time::advance(idle).await;
            stream.write_all(&frames.concat()).await.unwrap();
            stream.flush().await.unwrap();
        };
        let mut bytes = Vec::new();
        tokio::join!(send, far.read_to_end(&mut bytes)).1.unwrap();
        bytes.strip_prefix(&first[..]).expect("the first answers pass").to_vec()
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_waits_behind_sparse_data_and_leaves_ahead_of_a_large_response() {
        let (small, full) = (&data(100)[..], &data(16 << 10)[..]);
        let sent = [small, ANSWER, small, full, ANSWER];
        let expected = [small, small, ANSWER, full, ANSWER];
        assert_eq!(received(Duration::ZERO, &sent).await, expected.concat());
    }

    #[tokio::test(start_paused = true)]
    async fn small_responses_add_up_to_a_release() {
        let part = &data(6 << 10)[..];
        let sent = [part, ANSWER, part, part];
        assert_eq!(received(Duration::ZERO, &sent).await, [part, part, ANSWER, part].concat());
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_to_a_rare_ping_does_not_wait() {
        assert_eq!(received(H2_PING_HOLD_MAX, &[ANSWER]).await, ANSWER);
    }

    #[tokio::test(start_paused = true)]
    async fn only_one_answer_is_held() {
        assert_eq!(received(Duration::ZERO, &[ANSWER; 3]).await, ANSWER.repeat(2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_value_that_looks_like_an_answer_is_untouched() {
        let value = [&data(ANSWER.len())[..FRAME_HEADER_BYTES], ANSWER].concat();
        assert_eq!(received(Duration::ZERO, &[&value]).await, value);

        let mut stream = BandwidthPings::new(Vec::new());
        let head = b"HTTP/1.1 200 OK\r\n\r\n";
        let body = ANSWER.repeat(1 << 19);
        stream.write_all(head).await.unwrap();
        stream.write_all(&body).await.unwrap();
        assert_eq!(stream.passing, usize::MAX - head.len() - body.len());
        assert_eq!(stream.stream.len(), head.len() + body.len());
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_server_answers_in_time_and_keep_alives_at_once() {
        let (near, mut far) = tokio::io::duplex(1 << 10);
        let serve = async {
            let mut server = h2::server::handshake(BandwidthPings::new(near)).await.unwrap();
            assert!(server.accept().await.is_none());
        };
        let ping = async {
            far.write_all(&[PREFACE, &[0, 0, 0, 4, 0, 0, 0, 0, 0]].concat()).await.unwrap();
            // The server's empty SETTINGS, and its acknowledgement of ours.
            far.read_exact(&mut [0; 2 * FRAME_HEADER_BYTES]).await.unwrap();
            let mut round_trip = async |payload: &[u8]| {
                let (began, mut answer) = (clock::now(), [0; ANSWER.len()]);
                far.write_all(&[&[0, 0, 8, 6, 0, 0, 0, 0, 0], payload].concat()).await.unwrap();
                far.read_exact(&mut answer).await.unwrap();
                assert_eq!(answer[..], [&ANSWER[..FRAME_HEADER_BYTES], payload].concat());
                clock::now() - began
            };
            let bandwidth = &ANSWER[FRAME_HEADER_BYTES..];
            for _ in 0..FIRST_ANSWERS {
                assert_eq!(round_trip(bandwidth).await, Duration::ZERO);
            }
            for _ in 0..2 {
                assert_eq!(round_trip(&[0; 8]).await, Duration::ZERO);
                assert_eq!(round_trip(bandwidth).await, Duration::from_millis(500));
            }
        };
        tokio::select! {
            () = serve => panic!("the connection ended"),
            answered = tokio::time::timeout(Duration::from_secs(9), ping) => answered.unwrap(),
        }
    }
}
