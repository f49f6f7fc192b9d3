//! Downloads a member's snapshot.

use std::io::ErrorKind;
use std::time::Duration;

use kijabi_proto::etcdserverpb::SnapshotRequest;
use kijabi_proto::{SNAPSHOT_UNCONFIRMED, SNAPSHOT_UNCONFIRMED_WARNING};
use tokio::io::{AsyncWriteExt as _, BufWriter};

use super::SCAN_TIMEOUT;
use crate::connection::Connection;
use crate::error::Error;

/// How long the stream may be silent once it has begun.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const BUFFER_BYTES: usize = 1 << 20;

impl Connection {
    /// Writes a snapshot of at most `bytes_max` to `file`, and returns its length. The caller checks
    /// the hash at its end, because a stream that was cut short can look complete.
    pub async fn download(&self, file: &std::fs::File, bytes_max: u64) -> Result<u64, Error> {
        let failed = |error: std::io::Error| {
            Error::failed(&self.url, format!("cannot write its snapshot: {error}"))
        };
        let blobs =
            self.within(SCAN_TIMEOUT, self.maintenance().snapshot(SnapshotRequest {})).await?;
        if blobs.metadata().contains_key(SNAPSHOT_UNCONFIRMED) {
            tracing::warn!(endpoint = self.url, "{SNAPSHOT_UNCONFIRMED_WARNING}");
        }
        let mut blobs = blobs.into_inner();
        let file = tokio::fs::File::from_std(file.try_clone().map_err(failed)?);
        let mut file = BufWriter::with_capacity(BUFFER_BYTES, file);
        let mut bytes = 0_u64;
        while let Some(response) = self.within(SILENCE_MAX, blobs.message()).await? {
            bytes += response.blob.len() as u64;
            if bytes.saturating_add(response.remaining_bytes) > bytes_max {
                return Err(failed(ErrorKind::StorageFull.into()));
            }
            file.write_all(&response.blob).await.map_err(failed)?;
        }
        file.flush().await.map_err(failed)?;
        Ok(bytes)
    }
}
