//! Streams a large response from one snapshot of the state, with backpressure from the client.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use kijabi_common::clock;
use kijabi_store_base::limits::{RANGE_PIECE_BYTES, RANGE_PIECES_READY_MAX};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tonic::Status;
use tonic::body::Body;

use super::budget::{MemoryPool, ReadBudget, Reservation};
use super::encoder::{RangeEncoder, UnreadBlock};
use super::layout::Part;
use crate::base::error::Error;
use crate::base::limits::H2_SEND_BUFFER_BYTES;
use crate::base::read_view::Snapshot;
use crate::service::responses::{ResponseStream, Sink};

/// How long a client may stall while other reads wait for its memory.
const CONTENDED_STALL_MAX: Duration = Duration::from_secs(30);
/// The same without waiters: its snapshot pins compacted revisions on disk.
const STALL_MAX: Duration = Duration::from_secs(3_600);

/// Keys written in random order are scattered over the backend, so a large block is much cheaper
/// for each key. After its first block, a read may use this fraction of the free readahead memory.
const READAHEAD_SHARE: u64 = 4;
/// A larger block takes tens of milliseconds to read.
const SHORT_BLOCK_BYTES_MAX: u64 = 2 << 20;

/// Rows, unread or encoded, whose memory is charged until they have been sent.
struct Block<T = Bytes> {
    rows: T,
    memory: Option<OwnedSemaphorePermit>,
}

impl<T> Block<T> {
    /// The memory that it has from the readahead pool.
    fn readahead_bytes(&self) -> usize {
        self.memory.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    /// Whether the next block may be read before this one is sent: it is short, and does not occupy
    /// the read's own buffers.
    fn allows_overlap(&self) -> bool {
        (RANGE_PIECE_BYTES..=SHORT_BLOCK_BYTES_MAX as usize).contains(&self.readahead_bytes())
    }
}

impl AsRef<[u8]> for Block {
    fn as_ref(&self) -> &[u8] {
        &self.rows
    }
}

/// Bytes buffered for a stalled client, given the response's largest row.
pub(super) fn buffer_bytes(row_bytes: u64) -> u64 {
    let blocks = RANGE_PIECES_READY_MAX as u64 + 1;
    blocks * row_bytes.max(RANGE_PIECE_BYTES as u64) + H2_SEND_BUFFER_BYTES as u64
}

/// The response body, which holds `memory` of `pool` until its last block is read.
pub(super) fn body(
    parts: Vec<Part>,
    snapshot: Arc<Snapshot>,
    budget: Arc<ReadBudget>,
    (pool, memory): (MemoryPool, Reservation),
) -> Body {
    Body::new(ResponseStream::spawn("range", RANGE_PIECES_READY_MAX, |sink| async move {
        let (_memory, mut is_first) = (memory, true);
        for part in parts {
            let mut encoder = match part {
                Part::Encoded(bytes) => {
                    reserve_slot(&sink, &pool).await?.send(bytes);
                    continue;
                }
                Part::Keys(encoder) => encoder,
            };
            drop(reserve_slot(&sink, &pool).await?);
            let mut blocks =
                read(&mut encoder, &snapshot, &budget, std::mem::take(&mut is_first)).await?;
            while !encoder.is_done() {
                let next = read(&mut encoder, &snapshot, &budget, false);
                if blocks.iter().all(Block::allows_overlap) {
                    ((), blocks) = tokio::try_join!(send(blocks, &sink, &pool), next)?;
                } else {
                    send(blocks, &sink, &pool).await?;
                    drop(reserve_slot(&sink, &pool).await?);
                    blocks = next.await?;
                }
            }
            send(blocks, &sink, &pool).await?;
        }
        Ok(())
    }))
}

/// Reads the next block, and beside a short one also the one after it, if a core is free for that.
async fn read(
    encoder: &mut RangeEncoder,
    snapshot: &Arc<Snapshot>,
    budget: &ReadBudget,
    is_first: bool,
) -> Result<Vec<Block>, Status> {
    let mut blocks = vec![take_block(encoder, budget, is_first)?];
    if blocks[0].allows_overlap() && !encoder.is_done() && budget.has_two_free_cores() {
        blocks.push(take_block(encoder, budget, false)?);
    }
    let readings = blocks.into_iter().map(|block| read_block(block, snapshot, budget));
    Ok(try_join_all(readings.collect::<Vec<_>>()).await?)
}

fn take_block(
    encoder: &mut RangeEncoder,
    budget: &ReadBudget,
    is_first: bool,
) -> Result<Block<UnreadBlock>, Error> {
    let share = if is_first { 0 } else { budget.readahead.free_bytes() / READAHEAD_SHARE };
    let readahead = encoder.readahead_bytes(share);
    let memory = budget.readahead.try_acquire(readahead);
    let bytes = memory.as_ref().map_or(0, |_| readahead).max(RANGE_PIECE_BYTES as u64);
    Ok(Block { rows: encoder.next_block(bytes)?, memory })
}

async fn read_block(
    block: Block<UnreadBlock>,
    snapshot: &Arc<Snapshot>,
    budget: &ReadBudget,
) -> Result<Block, Error> {
    let is_bulk = block.readahead_bytes() as u64 > SHORT_BLOCK_BYTES_MAX;
    let threads = if is_bulk { &budget.bulk } else { &budget.short };
    let (Block { rows, memory }, snapshot) = (block, Arc::clone(snapshot));
    threads.run(move || Ok(Block { rows: rows.read(snapshot.view())?, memory })).await
}

/// Sends in slices, so that a slow client's progress is visible.
async fn send(blocks: Vec<Block>, sink: &Sink<Bytes>, pool: &MemoryPool) -> Result<(), Status> {
    for block in blocks {
        let block = Bytes::from_owner(block);
        for slice in block.chunks(RANGE_PIECE_BYTES) {
            reserve_slot(sink, pool).await?.send(block.slice_ref(slice));
        }
    }
    Ok(())
}

/// Waits until the client accepts more, with a short timeout if other reads wait for `pool`.
pub(in crate::service) async fn reserve_slot<'a, T>(
    sink: &'a Sink<T>,
    pool: &MemoryPool,
) -> Result<mpsc::Permit<'a, T>, Status> {
    let since = clock::now();
    loop {
        if let Ok(permit) = tokio::time::timeout(CONTENDED_STALL_MAX, sink.reserve()).await {
            return permit;
        }
        if pool.has_waiters() || since.elapsed() >= STALL_MAX {
            return Err(Status::unavailable("etcdserver: the client stopped reading"));
        }
    }
}
