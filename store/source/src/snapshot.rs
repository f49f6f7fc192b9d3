//! Downloads the source's snapshot. The file is not synced, because no restart reads it.

use std::path::Path;
use std::time::Duration;

use kijabi_common::tasks;
use kijabi_proto::etcdserverpb::SnapshotRequest;
use kijabi_server::backup::{HashCheck, SnapshotFile};
use tokio::io::{AsyncWriteExt as _, BufWriter};

use crate::link::SCAN_TIMEOUT;
use crate::{Error, Link};

/// How long the stream may be silent once it has begun.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const BUFFER_BYTES: usize = 1 << 20;

impl Link {
    /// Saves a snapshot of at most `bytes_max` in the file `path`, and checks its hash.
    pub async fn snapshot(&self, path: &Path, bytes_max: u64) -> Result<SnapshotFile, Error> {
        let failed =
            |error: std::io::Error| Error::failed(&self.url, format!("its snapshot: {error}"));
        let request = self.request(SnapshotRequest {});
        let mut blobs =
            self.within(SCAN_TIMEOUT, self.maintenance().snapshot(request)).await?.into_inner();
        let file = tokio::fs::File::create(path).await.map_err(failed)?;
        let (mut file, mut bytes) = (BufWriter::with_capacity(BUFFER_BYTES, file), 0_u64);
        while let Some(response) = self.within(SILENCE_MAX, blobs.message()).await? {
            bytes += response.blob.len() as u64;
            if bytes.saturating_add(response.remaining_bytes) > bytes_max {
                return Err(failed(std::io::ErrorKind::StorageFull.into()));
            }
            file.write_all(&response.blob).await.map_err(failed)?;
        }
        file.flush().await.map_err(failed)?;
        let path = path.to_owned();
        let opened = tasks::blocking(move || SnapshotFile::open(&path, HashCheck::Required)).await;
        opened
            .map_err(|error| failed(error.into()))?
            .map_err(|error| Error::failed(&self.url, error))
    }
}
