//! Rate-limits HTTP/2 control frames with a token bucket.
//!
//! h2 bounds resets, continuations and empty DATA frames itself, but acknowledges PING and SETTINGS
//! frames without limit (CVE-2019-9512, CVE-2019-9515). To make h2 send ENHANCE_YOUR_CALM, a header
//! block with too many CONTINUATION frames is injected at a frame boundary.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use kijabi_common::clock::{self, Instant};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::base::limits::{H2_CONTROL_FRAMES_BURST, H2_CONTROL_FRAMES_PER_SECOND};

pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub(super) const FRAME_HEADER_BYTES: usize = 9;
pub(super) const DATA: u8 = 0;
const HEADERS: u8 = 1;
const WINDOW_UPDATE: u8 = 8;
pub(super) const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
/// Bytes sent to the client that earn it one token: grpc-go follows each response with a PING, and
/// ends a stream with a reset. A PING acknowledgement is shorter, so a flood cannot sustain itself.
const BYTES_PER_TOKEN: usize = 24;
/// More CONTINUATION frames than h2 accepts.
const INJECTED_CONTINUATIONS: usize = 64;

/// A stream that ends when its client sends too many control frames.
#[derive(Debug)]
pub(crate) struct ControlFrameLimiter<S> {
    stream: S,
    parser: FrameParser,
    /// The frames that make h2 close the connection, and how many bytes it has read.
    injected_frames: Option<(Vec<u8>, usize)>,
}

impl<S> ControlFrameLimiter<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self { stream, parser: FrameParser::default(), injected_frames: None }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ControlFrameLimiter<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if let Some((injected, offset)) = &mut this.injected_frames {
            // EOF follows; the client's data is no longer read.
            let length = (injected.len() - *offset).min(buffer.remaining());
            buffer.put_slice(&injected[*offset..*offset + length]);
            *offset += length;
            return Poll::Ready(Ok(()));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut this.stream).poll_read(context, buffer))?;
        if let Some(accepted) = this.parser.scan(&buffer.filled()[before..]) {
            tracing::warn!("a client floods its connection; it is closed");
            buffer.set_filled(before + accepted);
            this.injected_frames = Some((this.parser.frames_to_inject(), 0));
            if accepted == 0 {
                return self.poll_read(context, buffer);
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ControlFrameLimiter<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream)
            .poll_write(context, bytes)
            .map_ok(|sent| self.parser.credit(sent))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream)
            .poll_write_vectored(context, slices)
            .map_ok(|sent| self.parser.credit(sent))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

/// Tracks frame boundaries and the token bucket.
#[derive(Debug)]
struct FrameParser {
    /// Bytes of the preface seen; `None` if the protocol is not HTTP/2.
    preface: Option<usize>,
    header: [u8; FRAME_HEADER_BYTES],
    header_bytes: usize,
    /// Remaining payload bytes of the current frame.
    remaining: usize,
    /// The highest stream id that the client has opened.
    stream: u32,
    tokens: u32,
    refilled: Option<Instant>,
    excessive: bool,
}

impl Default for FrameParser {
    fn default() -> Self {
        Self {
            preface: Some(0),
            header: [0; FRAME_HEADER_BYTES],
            header_bytes: 0,
            remaining: 0,
            stream: 0,
            tokens: H2_CONTROL_FRAMES_BURST,
            refilled: None,
            excessive: false,
        }
    }
}

impl FrameParser {
    /// Scans incoming bytes. If the limit is exceeded, returns how many of them to pass on.
    fn scan(&mut self, bytes: &[u8]) -> Option<usize> {
        let seen = self.preface?;
        let mut at = 0;
        if seen < PREFACE.len() {
            at = bytes.len().min(PREFACE.len() - seen);
            if bytes[..at] != PREFACE[seen..seen + at] {
                self.preface = None;
                return None;
            }
            self.preface = Some(seen + at);
        }
        while at < bytes.len() {
            if self.remaining > 0 {
                let part = self.remaining.min(bytes.len() - at);
                (self.remaining, at) = (self.remaining - part, at + part);
                continue;
            }
            if self.header_bytes == 0 && self.excessive {
                return Some(at);
            }
            let part = (FRAME_HEADER_BYTES - self.header_bytes).min(bytes.len() - at);
            self.header[self.header_bytes..self.header_bytes + part]
                .copy_from_slice(&bytes[at..at + part]);
            (self.header_bytes, at) = (self.header_bytes + part, at + part);
            if self.header_bytes == FRAME_HEADER_BYTES {
                self.header_bytes = 0;
                self.frame();
            }
        }
        None
    }

    fn frame(&mut self) {
        let [a, b, c, kind, flags, stream @ ..] = self.header;
        self.remaining = u32::from_be_bytes([0, a, b, c]) as usize;
        let is_exempt = match kind {
            DATA => self.remaining > 0 || flags & END_STREAM != 0,
            HEADERS => {
                self.stream = self.stream.max(u32::from_be_bytes(stream) & 0x7fff_ffff);
                true
            }
            // These respond to sent data, or are bounded by h2.
            WINDOW_UPDATE | CONTINUATION => true,
            _ => false,
        };
        if !is_exempt {
            self.take_token();
        }
    }

    /// Credits bytes that were sent, and returns their number.
    fn credit(&mut self, sent: usize) -> usize {
        let tokens = self.tokens as usize + sent / BYTES_PER_TOKEN;
        self.tokens = tokens.min(H2_CONTROL_FRAMES_BURST as usize) as u32;
        sent
    }

    fn take_token(&mut self) {
        let now = clock::now();
        let since = now - *self.refilled.get_or_insert(now);
        let refill = since.as_secs_f64() * f64::from(H2_CONTROL_FRAMES_PER_SECOND);
        if refill >= 1.0 {
            self.refilled = Some(now);
            let refilled = self.tokens.saturating_add(refill as u32);
            self.tokens = refilled.min(H2_CONTROL_FRAMES_BURST);
        }
        match self.tokens.checked_sub(1) {
            Some(remaining) => self.tokens = remaining,
            None => self.excessive = true,
        }
    }

    /// A header block with too many CONTINUATION frames, on an unused stream id.
    fn frames_to_inject(&self) -> Vec<u8> {
        let stream = (self.stream | 1).saturating_add(2) & 0x7fff_ffff;
        let frame = |kind| [&[0, 0, 0, kind, 0][..], &stream.to_be_bytes()].concat();
        let mut injected = frame(HEADERS);
        for _ in 0..INJECTED_CONTINUATIONS {
            injected.extend(frame(CONTINUATION));
        }
        injected
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    /// How many frames pass before the client is stopped; `None` if all do.
    fn stopped_after(frame: &[u8], count: usize, chunk: usize) -> Option<usize> {
        let mut parser = FrameParser::default();
        let sent = [PREFACE, &frame.repeat(count)].concat();
        let mut passed = 0;
        for bytes in sent.chunks(chunk) {
            if let Some(accepted) = parser.scan(bytes) {
                let bytes = passed + accepted - PREFACE.len();
                assert_eq!(bytes % frame.len(), 0, "between two frames");
                return Some(bytes / frame.len());
            }
            passed += bytes.len();
        }
        None
    }

    #[tokio::test(start_paused = true)]
    async fn control_frames_are_limited() {
        let burst = H2_CONTROL_FRAMES_BURST as usize;
        for (kind, payload) in [(6, &[0; 8][..]), (4, &[]), (0, &[]), (3, &[0; 4]), (99, b"x")] {
            let frame = frame(kind, 0, payload);
            for chunk in [1, 1000] {
                assert_eq!(stopped_after(&frame, burst + 100, chunk), Some(burst + 1), "{kind}");
            }
            assert_eq!(stopped_after(&frame, burst, 1000), None);
        }
        for (kind, flags, payload) in [(0, 0, &b"x"[..]), (0, 1, b""), (8, 0, &[0; 4]), (1, 4, b"")]
        {
            assert_eq!(stopped_after(&frame(kind, flags, payload), burst + 100, 1000), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn tokens_are_refilled_over_time() {
        let (mut parser, ping) = (FrameParser::default(), frame(6, 0, &[0; 8]));
        let burst = H2_CONTROL_FRAMES_BURST as usize;
        assert_eq!(parser.scan(&[PREFACE, &ping.repeat(burst)].concat()), None);
        tokio::time::advance(std::time::Duration::from_secs(1)).await;
        assert_eq!(parser.scan(&ping.repeat(H2_CONTROL_FRAMES_PER_SECOND as usize)), None);
        assert!(parser.scan(&ping.repeat(2)).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn responses_earn_tokens_but_ping_acks_do_not() {
        let ping = frame(6, 0, &[0; 8]);
        for (response_bytes, is_stopped) in [(30, false), (0, true)] {
            let mut parser = FrameParser::default();
            parser.scan(PREFACE);
            let stopped = (0..H2_CONTROL_FRAMES_BURST).any(|_| {
                parser.credit(10 * (ping.len() + response_bytes));
                parser.scan(&ping.repeat(10)).is_some()
            });
            assert_eq!(stopped, is_stopped);
        }
    }

    #[test]
    fn other_protocols_are_ignored() {
        let mut parser = FrameParser::default();
        assert_eq!(parser.scan(b"POST / HTTP/1.1\r\n"), None);
        assert_eq!(parser.scan(&frame(6, 0, &[0; 8]).repeat(100_000)), None);
    }
}
