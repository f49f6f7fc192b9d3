//! Sends a large answer at its client's pace, from one snapshot of the state.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kijabi_base::clock;
use kijabi_base::limits::{RANGE_PIECE_BYTES, RANGE_PIECES_READY_MAX};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tonic::Status;
use tonic::body::Body;

use super::large::Cursor;
use super::layout::Part;
use super::turns::{Memory, Pool, Turns};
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
/// A larger piece takes tens of milliseconds to read.
const SHORT_PIECE_BYTES_MAX: u64 = 2 << 20;

/// A piece whose memory counts until it has been sent.
struct Ahead {
    piece: Bytes,
    memory: Option<OwnedSemaphorePermit>,
}

impl Ahead {
    /// Whether the next piece may be read while this one is sent: it is short, and leaves the read's
    /// own buffers to that one.
    fn allows_overlap(&self) -> bool {
        let bytes = self.memory.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        (RANGE_PIECE_BYTES..=SHORT_PIECE_BYTES_MAX as usize).contains(&bytes)
    }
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
    (pool, memory): (Pool, Memory),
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
            drop(room(&sink, &pool).await?);
            let mut piece;
            (piece, cursor) =
                read(cursor, &snapshot, &turns, std::mem::take(&mut is_first)).await?;
            while !cursor.is_done() {
                let next = read(cursor, &snapshot, &turns, false);
                if piece.allows_overlap() {
                    ((), (piece, cursor)) = tokio::try_join!(send(piece, &sink, &pool), next)?;
                } else {
                    send(piece, &sink, &pool).await?;
                    drop(room(&sink, &pool).await?);
                    (piece, cursor) = next.await?;
                }
            }
            send(piece, &sink, &pool).await?;
        }
        Ok(())
    }))
}

async fn read(
    mut cursor: Box<Cursor>,
    snapshot: &Arc<Snapshot>,
    turns: &Turns,
    is_first: bool,
) -> Result<(Ahead, Box<Cursor>), Status> {
    let share = if is_first { 0 } else { turns.ahead.free_bytes() / AHEAD_SHARE };
    let ahead = cursor.bytes_ahead(share);
    let (memory, snapshot) = (turns.ahead.try_take(ahead), Arc::clone(snapshot));
    let bytes = memory.as_ref().map_or(0, |_| ahead).max(RANGE_PIECE_BYTES as u64);
    let threads = if bytes > SHORT_PIECE_BYTES_MAX { &turns.bulk } else { &turns.short };
    let reading = threads.run(move || {
        let piece = cursor.piece(snapshot.view(), bytes)?;
        Ok((Ahead { piece, memory }, cursor))
    });
    Ok(reading.await?)
}

/// In slices, so that a slow client's progress shows.
async fn send(piece: Ahead, sink: &Sink<Bytes>, pool: &Pool) -> Result<(), Status> {
    let piece = Bytes::from_owner(piece);
    for slice in piece.chunks(RANGE_PIECE_BYTES) {
        room(sink, pool).await?.send(piece.slice_ref(slice));
    }
    Ok(())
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
