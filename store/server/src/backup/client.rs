//! Backups over the network: from any member that speaks etcd's protocol.
//!
//! Owns: the connection, and that a file only gets its name once it is whole. Must not know:
//! command lines. A newcomer's trap: the last blob of the stream is the hash of all others; a
//! stream that merely ends is not a snapshot.

use std::fs::File;
use std::io::{Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kijabi_store_client::{Connection, Dialer, TlsFiles};
use tonic::Status;

use super::snapshot_file::{HASH_BYTES, hash_of, hex};
use super::{BackupError, FileStatus, HashCheck, SnapshotFile};

/// A member to ask, and as whom.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// `http://host:port`, `https://host:port`, `host:port` or `unix:///path`.
    pub url: String,
    /// The CA of its certificate, as a PEM file.
    pub cacert: Option<PathBuf>,
    /// The client's certificate, as a PEM file.
    pub cert: Option<PathBuf>,
    /// Its key.
    pub key: Option<PathBuf>,
    /// A user and a password.
    pub user: Option<(String, String)>,
    /// How long the connection may take to be made.
    pub dial_timeout: Duration,
}

/// A snapshot that was saved.
#[derive(Clone, Debug, serde::Serialize)]
pub struct Saved {
    /// What it holds.
    #[serde(flatten)]
    pub status: FileStatus,
    /// SHA-256 of the database, in hexadecimal digits.
    pub sha256: String,
}

/// The hash of a member's key space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct EndpointHash {
    /// The hash.
    pub hash: u32,
    /// The revision it is of; 0 from an etcd before 3.6, which does not tell.
    pub revision: i64,
    /// The compacted revision.
    pub compacted: i64,
}

/// Saves a snapshot of a member to the file `to`, which then appears whole or not at all.
pub async fn save(endpoint: &Endpoint, to: &Path) -> Result<Saved, BackupError> {
    save_from(&endpoint.connect().await?, &endpoint.url, to, None).await
}

/// The same on a connection to `endpoint`; the transfer may take as long as `limit`.
pub async fn save_from(
    client: &Connection,
    endpoint: &str,
    to: &Path,
    limit: Option<Duration>,
) -> Result<Saved, BackupError> {
    let (part, limit) = (part_of(to), limit.unwrap_or(Duration::MAX));
    let late = |_| {
        Err(refused(endpoint)(Status::deadline_exceeded(format!("no snapshot within {limit:?}"))))
    };
    let received =
        tokio::time::timeout(limit, receive(client, endpoint, &part)).await.unwrap_or_else(late);
    let received = match received {
        Ok((file, bytes)) => finish(file, bytes, &part, to),
        Err(error) => Err(error),
    };
    if received.is_err() {
        let _ = std::fs::remove_file(&part);
    }
    received
}

/// The hash of a member's key space at a revision; 0 is the current one.
pub async fn hash_of_endpoint(
    endpoint: &Endpoint,
    revision: i64,
) -> Result<EndpointHash, BackupError> {
    hash_from(&endpoint.connect().await?, &endpoint.url, revision).await
}

/// The same on a connection to `endpoint`.
pub async fn hash_from(
    client: &Connection,
    endpoint: &str,
    revision: i64,
) -> Result<EndpointHash, BackupError> {
    let request = client.request(pb::HashKvRequest { revision });
    let answer = MaintenanceClient::new(client.channel())
        .hash_kv(request)
        .await
        .map_err(refused(endpoint))?;
    let answer = answer.into_inner();
    let (hash, compacted) = (answer.hash, answer.compact_revision);
    Ok(EndpointHash { hash, revision: answer.hash_revision, compacted })
}

/// Where a file is while it is not whole.
pub(super) fn part_of(to: &Path) -> PathBuf {
    let mut name = to.as_os_str().to_owned();
    name.push(".part");
    name.into()
}

/// Adds the hash, checks the whole and gives the file its name.
pub(super) fn finish(
    mut file: File,
    bytes: u64,
    part: &Path,
    to: &Path,
) -> Result<Saved, BackupError> {
    let failed = BackupError::io;
    let hash = hash_of(&mut file, bytes).map_err(failed(part))?;
    file.seek(SeekFrom::Start(bytes)).map_err(failed(part))?;
    file.write_all(&hash).map_err(failed(part))?;
    file.sync_all().map_err(failed(part))?;
    let status = SnapshotFile::open(part, HashCheck::Required).and_then(|file| file.status());
    let status = match status {
        Ok(status) => status,
        Err(error) => {
            let _ = std::fs::remove_file(part);
            return Err(error);
        }
    };
    std::fs::rename(part, to).map_err(failed(to))?;
    if let Some(dir) = to.parent() {
        let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
        File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed(dir))?;
    }
    Ok(Saved { status, sha256: hex(&hash) })
}

/// Receives the database without its hash, which is checked.
async fn receive(
    client: &Connection,
    endpoint: &str,
    part: &Path,
) -> Result<(File, u64), BackupError> {
    let failed = BackupError::io;
    let request = client.request(pb::SnapshotRequest {});
    let stream = MaintenanceClient::new(client.channel())
        .snapshot(request)
        .await
        .map_err(refused(endpoint))?;
    let mut stream = stream.into_inner();
    let mut options = File::options();
    let file = options.read(true).write(true).create(true).truncate(true).open(part);
    let mut file = file.map_err(failed(part))?;
    let mut bytes = 0;
    while let Some(piece) = stream.message().await.map_err(refused(endpoint))? {
        file.write_all(&piece.blob).map_err(failed(part))?;
        bytes += piece.blob.len() as u64;
    }
    let cut = || BackupError::Endpoint {
        endpoint: endpoint.to_owned(),
        why: "the snapshot ended too early".into(),
    };
    let bytes = bytes.checked_sub(HASH_BYTES).filter(|bytes| bytes % 512 == 0).ok_or_else(cut)?;
    // Opening checks the hash that was sent.
    SnapshotFile::open(part, HashCheck::Required)?;
    Ok((file, bytes))
}

fn refused(endpoint: &str) -> impl Fn(Status) -> BackupError + '_ {
    move |status| BackupError::Endpoint {
        endpoint: endpoint.to_owned(),
        why: status.message().to_owned(),
    }
}

// === impl Endpoint ===

impl Endpoint {
    async fn connect(&self) -> Result<Connection, BackupError> {
        let failed = |error: kijabi_store_client::Error| BackupError::Endpoint {
            endpoint: self.url.clone(),
            why: error.to_string(),
        };
        let identity_files = self.cert.clone().zip(self.key.clone());
        let tls = TlsFiles { ca_file: self.cacert.clone(), identity_files };
        let url = tls.url(&self.url);
        if self.cert.is_some() != self.key.is_some() {
            return Err(BackupError::Settings("--cert and --key must be given together".into()));
        }
        if url.starts_with("https:") && self.cacert.is_none() {
            return Err(BackupError::Settings("an https endpoint needs --cacert".into()));
        }
        let dialer = Dialer::new(&url, &tls, self.dial_timeout, "kijabi").map_err(failed)?;
        let mut connection = Connection::new(dialer.connect().await.map_err(failed)?, None);
        if let Some((name, password)) = &self.user {
            connection.log_in(name, password).await.map_err(failed)?;
        }
        Ok(connection)
    }
}
