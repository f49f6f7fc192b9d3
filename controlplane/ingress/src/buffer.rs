//! Buffers a request body before proxying it: in memory first, then in an unlinked file.
//!
//! The backend then gets a `Content-Length`, without which WSGI applications see no body, and a
//! slow client holds none of its workers.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt as _;
use kijabi_common::tasks;
use kijabi_net::shares::{Shares, Slot, host};
use rustix::fs::StatVfs;
use tokio::fs::File;
use tokio::io::{AsyncRead as _, AsyncSeekExt as _, AsyncWriteExt as _, BufWriter, ReadBuf};

use crate::annotations::Settings;
use crate::body::{Body, BoxError, Polled};
use crate::failure::Failure;
use crate::limits::{
    BODY_IDLE_TIMEOUT, BUFFER_BYTES_MAX, BUFFER_MEMORY_BYTES_MAX, BUFFERS_DISK_BYTES_MAX,
    BUFFERS_MEMORY_BYTES_MAX,
};

/// The allocation units for memory and disk space.
const MEMORY_SLOT_BYTES: usize = 8 << 10;
const DISK_SLOT_BYTES: usize = 1 << 20;
/// What is read from a file or written to it at once.
const BLOCK_BYTES: usize = 64 << 10;

/// The shared budget for all buffered bodies.
#[derive(Debug)]
pub(crate) struct Buffers {
    memory: Arc<Shares<IpAddr>>,
    disk: Arc<Shares<IpAddr>>,
    bytes_max: usize,
    has_space: fn(&StatVfs) -> bool,
}

/// A body whose parts are sent in the order of the fields.
#[derive(Default)]
struct Buffered {
    memory: InMemory,
    disk: Option<OnDisk>,
    /// The data for which there was no room, and what the client has yet to send.
    overflow: Bytes,
    unread: Option<Body>,
}

#[derive(Default)]
struct InMemory {
    bytes: Vec<u8>,
    slots: Vec<Slot<IpAddr>>,
}

struct OnDisk {
    file: BufWriter<File>,
    /// Bytes that are written and not yet sent.
    length: usize,
    slots: Vec<Slot<IpAddr>>,
}

impl Buffers {
    pub(crate) fn new() -> Self {
        Self {
            memory: Shares::new(BUFFERS_MEMORY_BYTES_MAX / MEMORY_SLOT_BYTES),
            disk: Shares::new(BUFFERS_DISK_BYTES_MAX / DISK_SLOT_BYTES),
            bytes_max: BUFFER_BYTES_MAX,
            // The store may be on this disk, and the node evicts pods below 5%.
            has_space: |disk| {
                let spare = disk.f_bavail.saturating_sub(disk.f_blocks / 20);
                spare.saturating_mul(disk.f_frsize) > BUFFERS_DISK_BYTES_MAX as u64
            },
        }
    }

    /// Returns the body once it is fully buffered, or the budget is exhausted.
    pub(crate) async fn read(
        &self,
        mut body: Body,
        client: IpAddr,
        settings: &Settings,
    ) -> Result<Body, Failure> {
        let announced = body.size_hint().exact();
        if announced.is_some_and(|it| it > self.bytes_max as u64) {
            return Ok(body);
        }
        let idle_timeout = settings.effective_send_timeout().max(BODY_IDLE_TIMEOUT);
        let mut buffered = Buffered::default();
        loop {
            let frame = tokio::time::timeout(idle_timeout, body.frame()).await;
            let Some(frame) = frame.map_err(|_| Failure::BodyTimeout(idle_timeout.as_secs()))?
            else {
                break;
            };
            // A body with a length has no trailers.
            let Ok(data) = frame.map_err(|_| Failure::INCOMPLETE)?.into_data() else { continue };
            let length = buffered.length() + data.len();
            if let Some(max) = settings.body_bytes_max.filter(|max| length as u64 > *max) {
                return Err(Failure::TooLarge(max));
            }
            let fits = length <= self.bytes_max;
            if fits && self.keep(&mut buffered, &data, host(client)).await.map_err(disk_failure)? {
                continue;
            }
            // A backend that needs a length would take chunks for an empty body.
            let promises_length =
                length <= BUFFER_MEMORY_BYTES_MAX || settings.buffers_requests == Some(true);
            if announced.is_none() && promises_length {
                return Err(if fits {
                    Failure::NoBuffer
                } else {
                    Failure::TooLarge(self.bytes_max as u64)
                });
            }
            (buffered.overflow, buffered.unread) = (data, Some(body));
            break;
        }
        if let Some(disk) = &mut buffered.disk {
            disk.file.flush().await.map_err(disk_failure)?;
            disk.file.rewind().await.map_err(disk_failure)?;
        }
        Ok(buffered.boxed())
    }

    /// Appends `data` if there is room, and returns whether there was.
    async fn keep(&self, to: &mut Buffered, data: &[u8], client: IpAddr) -> io::Result<bool> {
        let reserve = |slots: &mut Vec<_>, from: &Arc<Shares<IpAddr>>, count: usize| {
            slots.extend((slots.len()..count).map_while(|_| from.take(client)));
            slots.len() >= count
        };
        if to.disk.is_none() {
            let length = to.memory.bytes.len() + data.len();
            if length <= BUFFER_MEMORY_BYTES_MAX
                && reserve(&mut to.memory.slots, &self.memory, length.div_ceil(MEMORY_SLOT_BYTES))
            {
                to.memory.bytes.extend_from_slice(data);
                return Ok(true);
            }
            to.disk = self.open(client).await;
        }
        let Some(disk) = &mut to.disk else { return Ok(false) };
        let length = disk.length + data.len();
        if !reserve(&mut disk.slots, &self.disk, length.div_ceil(DISK_SLOT_BYTES)) {
            return Ok(false);
        }
        disk.file.write_all(data).await?;
        disk.length = length;
        Ok(true)
    }

    async fn open(&self, client: IpAddr) -> Option<OnDisk> {
        let (slot, has_space) = (self.disk.take(client)?, self.has_space);
        let opened = tasks::blocking(move || {
            // /tmp is often in memory.
            let directory = std::env::var_os("TMPDIR").unwrap_or_else(|| "/var/tmp".into());
            let file = tempfile::tempfile_in(directory).or_else(|_| tempfile::tempfile()).ok()?;
            has_space(&rustix::fs::fstatvfs(&file).ok()?).then_some(file)
        });
        let mut file = File::from_std(opened.await.ok()??);
        file.set_max_buf_size(BLOCK_BYTES);
        Some(OnDisk { file: BufWriter::new(file), length: 0, slots: vec![slot] })
    }
}

fn disk_failure(error: io::Error) -> Failure {
    tracing::warn!(%error, "cannot write the body of a request to a temporary file");
    Failure::NoBuffer
}

impl AsRef<[u8]> for InMemory {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Buffered {
    fn length(&self) -> usize {
        self.memory.bytes.len() + self.disk.as_ref().map_or(0, |it| it.length) + self.overflow.len()
    }
}

impl HttpBody for Buffered {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        let data = if !self.memory.bytes.is_empty() {
            // Its slots are free once it is sent.
            Bytes::from_owner(std::mem::take(&mut self.memory))
        } else if let Some(disk) = self.disk.as_mut().filter(|it| it.length > 0) {
            let mut block = vec![0; disk.length.min(BLOCK_BYTES)];
            let mut target = ReadBuf::new(&mut block);
            ready!(Pin::new(&mut disk.file).poll_read(context, &mut target))?;
            let count = target.filled().len();
            if count == 0 {
                return Poll::Ready(Some(Err("the temporary file is cut short".into())));
            }
            block.truncate(count);
            disk.length -= count;
            self.disk.take_if(|it| it.length == 0);
            block.into()
        } else if !self.overflow.is_empty() {
            std::mem::take(&mut self.overflow)
        } else {
            let unread = self.unread.as_mut();
            return unread.map_or(Poll::Ready(None), |it| Pin::new(it).poll_frame(context));
        };
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.length() == 0 && self.unread.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        let unread = self.unread.as_ref().map_or(Some(0), |it| it.size_hint().exact());
        unread.map(|it| SizeHint::with_exact(it + self.length() as u64)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// Data in several frames, and whether its length is announced.
    struct Pieces(Bytes, bool);

    impl HttpBody for Pieces {
        type Data = Bytes;
        type Error = BoxError;

        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Polled {
            let count = self.0.len().min(100_003);
            Poll::Ready((count > 0).then(|| Ok(Frame::data(self.0.split_to(count)))))
        }

        fn size_hint(&self) -> SizeHint {
            if self.1 { SizeHint::with_exact(self.0.len() as u64) } else { SizeHint::default() }
        }
    }

    #[tokio::test]
    async fn at_each_bound_a_body_is_whole_or_refused() {
        let roomy = || Buffers { bytes_max: 3 * MIB, has_space: |_| true, ..Buffers::new() };
        let one_slot = Buffers { disk: Shares::new(2), ..roomy() };
        let full_disk = Buffers { has_space: |_| false, ..roomy() };
        let no_memory = Buffers { memory: Shares::new(0), ..roomy() };
        let nothing = Buffers { memory: Shares::new(0), disk: Shares::new(0), ..roomy() };
        let all: Bytes = (0..4 * MIB).map(|it| (it % 251) as u8).collect();
        // The last column says whether the backend gets a length.
        for (buffers, size, is_announced, buffers_requests, wanted) in [
            (&roomy(), 0, false, None, Ok(true)),
            (&roomy(), 3 * MIB, false, None, Ok(true)),
            (&roomy(), 4 * MIB, false, None, Ok(false)),
            (&roomy(), 4 * MIB, true, Some(true), Ok(true)),
            (&roomy(), 3 * MIB + 1, false, Some(true), Err(Failure::TooLarge(3 << 20))),
            (&one_slot, 3 * MIB, true, None, Ok(true)),
            (&one_slot, 3 * MIB, false, Some(true), Err(Failure::NoBuffer)),
            (&one_slot, MIB + 1, false, None, Ok(true)),
            (&full_disk, MIB, false, None, Ok(true)),
            (&full_disk, MIB + 1, false, None, Ok(false)),
            (&no_memory, 5, false, None, Ok(true)),
            (&nothing, 5, true, None, Ok(true)),
            (&nothing, 5, false, None, Err(Failure::NoBuffer)),
        ] {
            let settings = Settings { buffers_requests, ..Settings::default() };
            let body = Pieces(all.slice(..size), is_announced).boxed();
            let read = buffers.read(body, [192, 0, 2, 1].into(), &settings).await;
            let length = read.as_ref().map(|it| it.size_hint().exact()).map_err(Failure::clone);
            assert_eq!(length, wanted.map(|it| it.then_some(size as u64)), "{size}");
            if let Ok(body) = read {
                assert!(all[..size].eq(&body.collect().await.unwrap().to_bytes()), "{size}");
            }
        }
    }
}
