//! Splits the checksummed snapshot stream of `kijabi-disk` into messages, and reassembles it.
//!
//! Reading and writing block, so each runs on another thread behind a short queue. An incomplete
//! snapshot is deleted with its [`Checkpoint`].

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures::{Stream, StreamExt as _};
use kijabi_common::tasks;
use kijabi_disk::snapshot::{Encoder, StateHome};
use kijabi_disk::state::Checkpoint;
use kijabi_proto::peer as pb;
use kijabi_proto::peer::snapshot_part::Part;
use tokio::sync::{Notify, mpsc};

use crate::base::limits::{SNAPSHOT_PART_BYTES_MAX, SNAPSHOT_PARTS_AHEAD_MAX};
use crate::base::read_view::Snapshot;

/// Returns a snapshot's header and chunks, and the future that reads them. Dropping either releases
/// the view.
pub(crate) fn stream_parts(
    head: pb::SnapshotHead,
    snapshot: Snapshot,
) -> (mpsc::Receiver<pb::SnapshotPart>, impl Future<Output = ()>) {
    let (sender, parts) = mpsc::channel(SNAPSHOT_PARTS_AHEAD_MAX);
    let reading = async move {
        if let Err(error) = read_parts(head, snapshot, &sender).await
            && !sender.is_closed()
        {
            // The follower sees a truncated stream and rejects it.
            tracing::warn!(%error, "a snapshot cannot be read");
        }
    };
    (parts, reading)
}

async fn read_parts(
    head: pb::SnapshotHead,
    mut snapshot: Snapshot,
    sender: &mpsc::Sender<pb::SnapshotPart>,
) -> io::Result<()> {
    let send = |part| sender.send(pb::SnapshotPart { part: Some(part) });
    send(Part::Head(head)).await.map_err(io::Error::other)?;
    let mut encoder = Encoder::default();
    loop {
        let read =
            tasks::blocking(move || (encoder.next_chunk(snapshot.view()), encoder, snapshot));
        let next;
        (next, encoder, snapshot) = read.await?;
        let Some(mut chunk) = next.map_err(io::Error::other)? else { return Ok(()) };
        while !chunk.is_empty() {
            let part = chunk.split_to(chunk.len().min(SNAPSHOT_PART_BYTES_MAX));
            send(Part::Data(part)).await.map_err(io::Error::other)?;
        }
    }
}

/// Returns the stream, and a future that resolves once it has not been read for `timeout`.
pub(crate) fn watch_progress<S: Stream>(
    parts: S,
    timeout: Duration,
) -> (impl Stream<Item = S::Item>, impl Future<Output = ()>) {
    let progress = Arc::new(Notify::new());
    let notifier = Arc::clone(&progress);
    let stalled =
        async move { while tokio::time::timeout(timeout, progress.notified()).await.is_ok() {} };
    (parts.inspect(move |_| notifier.notify_one()), stalled)
}

/// Writes an incoming snapshot to disk.
pub(crate) struct SnapshotReceiver {
    parts: mpsc::Sender<Bytes>,
    done: tokio::task::JoinHandle<io::Result<Checkpoint>>,
}

// === impl SnapshotReceiver ===

impl SnapshotReceiver {
    /// Starts receiving into a directory next to the current state.
    pub(crate) fn start(home: StateHome) -> Self {
        let (parts, receiver) = mpsc::channel(SNAPSHOT_PARTS_AHEAD_MAX);
        let mut reader = PartReader { receiver, current: Bytes::new() };
        let done = tasks::blocking(move || {
            let received = home.receive(&mut reader).map_err(io::Error::other)?;
            // Reject trailing data.
            if reader.read(&mut [0])? != 0 {
                let message = "the snapshot is followed by something else";
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            Ok(received)
        });
        Self { parts, done }
    }

    /// Queues the next part. Returns `false` on failure; [`SnapshotReceiver::finish`] has the
    /// error.
    pub(crate) async fn push(&self, part: Bytes) -> bool {
        part.len() <= SNAPSHOT_PART_BYTES_MAX && self.parts.send(part).await.is_ok()
    }

    /// Returns the complete, verified snapshot.
    pub(crate) async fn finish(self) -> io::Result<Checkpoint> {
        drop(self.parts);
        self.done.await.map_err(io::Error::other)?
    }
}

/// Adapts the queue of parts to `Read`.
struct PartReader {
    receiver: mpsc::Receiver<Bytes>,
    current: Bytes,
}

impl Read for PartReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            match self.receiver.blocking_recv() {
                Some(part) => self.current = part,
                None => return Ok(0),
            }
        }
        let count = buffer.len().min(self.current.len());
        self.current.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_transfer_may_take_any_time_while_it_makes_progress() {
        let (timeout, started) = (Duration::from_secs(10), tokio::time::Instant::now());
        let slow = futures::stream::iter(0..100).then(|_| tokio::time::sleep(timeout / 2));
        let (parts, stalled) = watch_progress(slow, timeout);
        tokio::join!(parts.count(), stalled);
        assert_eq!(started.elapsed().as_secs(), 510);
    }
}
