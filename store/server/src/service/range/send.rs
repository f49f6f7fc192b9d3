//! Sends a large answer at its client's pace, from one snapshot of the state.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kijabi_base::clock;
use kijabi_base::limits::{RANGE_PIECE_BYTES, RANGE_PIECES_READY_MAX};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tonic::Status;
use tonic::body::Body;

use super::layout::Part;
use super::turns::{Pool, Turns};
use crate::limits::H2_SEND_BUFFER_BYTES;
use crate::service::responses::{Responses, Sink};
use crate::view::Snapshot;

/// How long a client may take nothing while other reads wait for its memory.
const CONTENDED_STALL_MAX: Duration = Duration::from_secs(30);
/// The same while none does: its snapshot keeps compacted revisions on the disk.
const STALL_MAX: Duration = Duration::from_secs(3_600);

/// Keys that were written in random order lie all over the backend, so a large piece costs far less
/// for each. A client gets such pieces once it has taken the first, of this part of the free memory.
const AHEAD_SHARE: u64 = 4;

/// A piece whose memory counts until it has been sent.
struct Ahead {
    piece: Bytes,
    _memory: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Ahead {
    fn as_ref(&self) -> &[u8] {
        &self.piece
    }
}

/// Bytes that are on their way to a client that stands still, by the largest row of its answer.
pub(super) fn buffer_bytes(row_bytes: u64) -> u64 {
    let pieces = RANGE_PIECES_READY_MAX as u64 + 1;
    pieces * row_bytes.max(RANGE_PIECE_BYTES as u64) + H2_SEND_BUFFER_BYTES as u64
}

/// The body of an answer, which keeps `memory` of `pool` until its last piece is read.
pub(super) fn body(
    parts: Vec<Part>,
    snapshot: Arc<Snapshot>,
    turns: Arc<Turns>,
    (pool, memory): (Pool, OwnedSemaphorePermit),
) -> Body {
    Body::new(Responses::of("range", RANGE_PIECES_READY_MAX, |sink| async move {
        let (_memory, mut is_first) = (memory, true);
        for part in parts {
            let mut cursor = match part {
                Part::Encoded(bytes) => {
                    room(&sink, &pool).await?.send(bytes);
                    continue;
                }
                Part::Keys(cursor) => cursor,
            };
            loop {
                drop(room(&sink, &pool).await?);
                let snapshot = Arc::clone(&snapshot);
                let ahead = if std::mem::take(&mut is_first) {
                    0
                } else {
                    cursor.bytes_ahead(turns.ahead.free_bytes() / AHEAD_SHARE)
                };
                let memory = turns.ahead.try_take(ahead);
                let bytes = memory.as_ref().map_or(0, |_| ahead).max(RANGE_PIECE_BYTES as u64);
                let read = move || {
                    let piece = cursor.piece(snapshot.view(), bytes)?;
                    Ok((Bytes::from_owner(Ahead { piece, _memory: memory }), cursor))
                };
                let piece;
                (piece, cursor) = turns.short.run(read).await?;
                // In slices, so that a slow client's progress shows.
                for slice in piece.chunks(RANGE_PIECE_BYTES) {
                    room(&sink, &pool).await?.send(piece.slice_ref(slice));
                }
                if cursor.is_done() {
                    break;
                }
            }
        }
        Ok(())
    }))
}

/// Waits until the client takes more, but not for long if others wait for what it holds of `pool`.
pub(in crate::service) async fn room<'a, T>(
    sink: &'a Sink<T>,
    pool: &Pool,
) -> Result<mpsc::Permit<'a, T>, Status> {
    let since = clock::now();
    loop {
        if let Ok(room) = tokio::time::timeout(CONTENDED_STALL_MAX, sink.room()).await {
            return room;
        }
        if pool.has_waiters() || since.elapsed() >= STALL_MAX {
            return Err(Status::unavailable("etcdserver: the client stopped reading"));
        }
    }
}
