//! The answer to the RPC `Snapshot`: a database of etcd's, and its SHA-256.
//!
//! Owns: the stream of blobs. Must not know: what the database holds. A newcomer's trap: the file
//! is written whole before the first blob is sent, because each blob says how much is to come; it
//! has no name and is gone with the stream.

use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use kijabi_base::limits::SNAPSHOT_STREAMS_MAX;
use kijabi_base::{clock, tasks};
use kijabi_proto::etcdserverpb as pb;
use sha2::{Digest as _, Sha256};
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

use super::maintenance::{STORAGE_VERSION, failed, internal};
use super::range::{Pool, room};
use super::responses::{Responses, Sink};
use crate::backup::write_database;
use crate::logging::lines;
use crate::metrics::Metrics;
use crate::replication::consensus::Applier;

/// The stream.
pub(crate) type Blobs = Responses<pb::SnapshotResponse>;

/// Size of a blob, etcd's.
const BLOB_BYTES: usize = 32 * 1024;
/// Blobs that are read at once, and handed to the transport before it has taken them.
const BLOBS_MAX: usize = 32;

/// Room for snapshots being made and sent.
static STREAMS: LazyLock<Pool> = LazyLock::new(|| Pool::new(SNAPSHOT_STREAMS_MAX as u64));

/// Makes a snapshot of the state and sends it.
pub(crate) async fn stream(applier: &Applier, metrics: Arc<Metrics>) -> Result<Blobs, Status> {
    let room = STREAMS.take(1).await?;
    let (state, home) = (applier.state(), applier.home().clone());
    let database = tasks::upkeep("snapshot", move || -> Result<_, String> {
        let file = home.scratch().map_err(|error| error.to_string())?;
        // The permit stays with the work, which goes on if the client gives up.
        Ok((write_database(&state, file).map_err(|error| error.to_string())?, room))
    });
    let (database, room) = database.await.ok_or_else(failed)?.map_err(|e| internal(&e))?;
    let at = (database.bytes, database.revision);
    lines::snapshot_to_client(at, STORAGE_VERSION, None);
    let begun = clock::now();
    Ok(Responses::of("snapshot", BLOBS_MAX, |blobs| async move {
        let sent = send(database.file, database.bytes, &blobs, room).await;
        let took = begun.elapsed();
        metrics.disk.snapshot_sent(took);
        sent.inspect(|()| lines::snapshot_to_client(at, STORAGE_VERSION, Some(took)))
    }))
}

async fn send(
    mut file: File,
    bytes: u64,
    blobs: &Sink<pb::SnapshotResponse>,
    _room: OwnedSemaphorePermit,
) -> Result<(), Status> {
    file.rewind().map_err(|error| internal(&error))?;
    let mut hash = Sha256::new();
    let mut remaining = bytes;
    while remaining > 0 {
        let size = remaining.min((BLOBS_MAX * BLOB_BYTES) as u64);
        let reading = tasks::blocking(move || {
            let mut read = vec![0; size as usize];
            file.read_exact(&mut read)?;
            hash.update(&read);
            io::Result::Ok((file, hash, Bytes::from(read)))
        });
        let read;
        (file, hash, read) =
            reading.await.map_err(|_panicked| failed())?.map_err(|error| internal(&error))?;
        for blob in read.chunks(BLOB_BYTES) {
            remaining -= blob.len() as u64;
            room(blobs, &STREAMS).await?.send(response(remaining, read.slice_ref(blob)));
        }
    }
    room(blobs, &STREAMS).await?.send(response(0, Bytes::copy_from_slice(&hash.finalize())));
    Ok(())
}

fn response(remaining_bytes: u64, blob: Bytes) -> pb::SnapshotResponse {
    let version = STORAGE_VERSION.to_owned();
    pb::SnapshotResponse { header: None, remaining_bytes, blob, version }
}
