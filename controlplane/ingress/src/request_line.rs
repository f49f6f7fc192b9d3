//! Repairs request lines that nginx accepts and hyper rejects: those with `"`, `<`, `>` or a
//! backtick in the target, or with repeated spaces.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Whether a request's head comes next. While that is not certain, no byte is changed.
#[derive(Clone, Debug)]
pub(crate) struct HeadIsNext(Arc<AtomicBool>);

/// On a response: its request's body was read to the end.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BodyWasRead;

/// A client's connection.
pub(crate) struct Lenient<S> {
    stream: S,
    head_is_next: HeadIsNext,
    position: Position,
    /// Corrected, and not yet read.
    ready: Bytes,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    Method,
    BeforeTarget,
    Target,
    BeforeVersion,
    Elsewhere,
}

impl HeadIsNext {
    pub(crate) fn set(&self, is_next: bool) {
        self.0.store(is_next, Ordering::Relaxed);
    }
}

impl Position {
    /// Moves past a byte, and returns what replaces it.
    fn pass(&mut self, byte: u8) -> Option<&'static [u8]> {
        *self = match (*self, byte) {
            (Self::Method, b'A'..=b'Z') => Self::Method,
            (Self::Method, b' ') => Self::BeforeTarget,
            (Self::BeforeTarget | Self::BeforeVersion, b' ') => return Some(b""),
            (Self::Target, b'"') => return Some(b"%22"),
            (Self::Target, b'<') => return Some(b"%3C"),
            (Self::Target, b'>') => return Some(b"%3E"),
            (Self::Target, b'`') => return Some(b"%60"),
            (Self::Target, b' ') => Self::BeforeVersion,
            (Self::BeforeTarget, b'/') | (Self::Target, b'!'..) => Self::Target,
            _ => Self::Elsewhere,
        };
        None
    }

    /// What these bytes become, if they change.
    fn correct(&mut self, bytes: &[u8]) -> Option<Bytes> {
        let (mut corrected, mut from) = (Vec::new(), 0);
        for (at, byte) in bytes.iter().enumerate() {
            if *self == Self::Elsewhere {
                break;
            }
            if let Some(other) = self.pass(*byte) {
                corrected.extend_from_slice(&bytes[from..at]);
                corrected.extend_from_slice(other);
                from = at + 1;
            }
        }
        (from > 0).then(|| [&corrected, &bytes[from..]].concat().into())
    }
}

impl<S> Lenient<S> {
    pub(crate) fn new(stream: S) -> (Self, HeadIsNext) {
        let next = HeadIsNext(Arc::new(AtomicBool::new(true)));
        let (position, ready) = (Position::Elsewhere, Bytes::new());
        (Self { stream, head_is_next: next.clone(), position, ready }, next)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Lenient<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (this, start) = (self.get_mut(), buffer.filled().len());
        while this.ready.is_empty() {
            ready!(Pin::new(&mut this.stream).poll_read(context, buffer))?;
            if this.head_is_next.0.swap(false, Ordering::Relaxed) {
                this.position = Position::Method;
            }
            let Some(corrected) = this.position.correct(&buffer.filled()[start..]) else {
                return Poll::Ready(Ok(()));
            };
            buffer.set_filled(start);
            this.ready = corrected;
        }
        // These bytes may be of a later request, whose start is then past.
        this.head_is_next.set(false);
        let count = this.ready.len().min(buffer.remaining());
        buffer.put_slice(&this.ready[..count]);
        this.ready.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Lenient<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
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
