//! A throwaway cluster in a file: its objects, and the key that signed its service account tokens.
//!
//! The file is the line `kijabi-test-cluster FORMAT`, then keys and values, each after its length in
//! four bytes (big-endian), then the SHA-256 of all that. Certificates are not saved: each cluster has
//! its own CA. Neither are keys with a lease, which are events and the list of API servers.

use std::fs::File;
use std::io::{ErrorKind, Read as _};
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use bytes::{Buf as _, Bytes};
use futures::{StreamExt as _, TryStreamExt as _};
use kijabi_common::tasks;
use kijabi_lifecycle::cluster::access;
use kijabi_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op};
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};

const MAGIC: &str = "kijabi-test-cluster ";
const FORMAT: u32 = 1;
const CUT: &str = "it is cut short or damaged";
/// The first pair has this name, which is also that of its file among the certificates.
const TOKEN_KEY: &str = "sa.key";
const OBJECTS: &str = "/registry/";
/// Where API servers note the oldest revision that they rely on.
const HISTORY_START: &str = "compact_rev_key";
const FILE_BYTES_MAX: u64 = 1 << 30;
const PAGE_OBJECTS: i64 = 500;
/// Both are within the store's default limits for a transaction.
const BATCH_OBJECTS_MAX: usize = 128;
const BATCH_BYTES_MAX: usize = 1 << 20;
const BATCHES_IN_FLIGHT: usize = 8;

/// The content of a file.
#[derive(Debug, PartialEq)]
pub(super) struct Saved {
    token_key: Bytes,
    objects: Vec<(Bytes, Bytes)>,
}

impl Saved {
    /// Reads a file, and returns its checksum verification, which runs concurrently because it
    /// takes as long as loading the objects. Each error is one line that names the file.
    pub(super) fn read(
        path: &Path,
    ) -> anyhow::Result<(Self, impl Future<Output = anyhow::Result<()>>)> {
        let named = || format!("cannot start from {}", path.display());
        let bytes = content(path).with_context(named)?;
        let saved = Self::decode(&bytes).with_context(named)?;
        let checking = tasks::blocking(move || check_sum(&bytes));
        Ok((saved, async move { checking.await?.with_context(named) }))
    }

    /// Writes the file atomically, readable only by its owner.
    pub(super) fn write(&self, path: &Path) -> anyhow::Result<()> {
        check_target(path)?;
        let bytes = self.encode();
        ensure!(
            bytes.len() as u64 <= FILE_BYTES_MAX,
            "{} would be larger than 1 GiB",
            path.display()
        );
        Ok(kijabi_pki::write_private(path, &bytes)?)
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = format!("{MAGIC}{FORMAT}\n").into_bytes();
        let token_key = (Bytes::from_static(TOKEN_KEY.as_bytes()), self.token_key.clone());
        for (key, value) in std::iter::once(&token_key).chain(&self.objects) {
            for part in [key, value] {
                bytes.extend_from_slice(&(part.len() as u32).to_be_bytes());
                bytes.extend_from_slice(part);
            }
        }
        let sum = digest(&SHA256, &bytes);
        bytes.extend_from_slice(sum.as_ref());
        bytes
    }

    fn decode(bytes: &Bytes) -> anyhow::Result<Self> {
        ensure!(!MAGIC.as_bytes().starts_with(bytes), CUT);
        let rest = bytes.strip_prefix(MAGIC.as_bytes()).context("it is not a saved cluster")?;
        let digits = rest.iter().position(|byte| *byte == b'\n').context(CUT)?;
        let format = std::str::from_utf8(&rest[..digits]).ok().and_then(|text| text.parse().ok());
        let format: u32 = format.context(CUT)?;
        ensure!(
            format <= FORMAT,
            "a newer Kijabi saved it in format {format}; this one reads {FORMAT}"
        );
        let (start, end) =
            (MAGIC.len() + digits + 1, bytes.len().saturating_sub(SHA256_OUTPUT_LEN));
        ensure!(start <= end, CUT);
        let (mut rest, mut objects) = (bytes.slice(start..end), Vec::new());
        let (name, token_key) = pair(&mut rest).context(CUT)?;
        ensure!(name == TOKEN_KEY, CUT);
        while !rest.is_empty() {
            objects.push(pair(&mut rest).context(CUT)?);
        }
        Ok(Self { token_key, objects })
    }

    /// Captures an idle store and its API server's token key.
    pub(super) async fn take(store: &str, pki: &Path) -> anyhow::Result<Self> {
        let store = access::client(vec![store.to_owned()], None).any().await?;
        let mut objects = Vec::new();
        let mut pairs = store.scan(OBJECTS, PAGE_OBJECTS);
        while let Some(pair) = pairs.try_next().await? {
            objects.extend((pair.lease == 0).then_some((pair.key, pair.value)));
        }
        Ok(Self { token_key: std::fs::read(pki.join(TOKEN_KEY))?.into(), objects })
    }

    /// Fills an empty store, and the PKI directory of an API server that has not started yet.
    pub(super) async fn restore(self, store: &str, pki: &Path) -> anyhow::Result<()> {
        std::fs::create_dir_all(pki)?;
        kijabi_pki::write_private(&pki.join(TOKEN_KEY), &self.token_key)?;
        let store = &access::client(vec![store.to_owned()], None).any().await?;
        let writes = futures::stream::iter(batches(self.objects)).map(|success| async move {
            let request = TxnRequest { success, ..TxnRequest::default() };
            store.call(store.kv().txn(request)).await.map(drop)
        });
        writes.buffer_unordered(BATCHES_IN_FLIGHT).try_collect::<()>().await?;
        // The cluster's history begins here. Otherwise each watch cache would replay these writes.
        let header = store.read(HISTORY_START).await?.header;
        let next = header.context("the store told no revision")?.revision + 1;
        Ok(store.put(HISTORY_START.as_bytes(), next.to_string().into(), 0).await?)
    }
}

/// Fails unless `path` is free or holds a saved cluster.
pub(super) fn check_target(path: &Path) -> anyhow::Result<()> {
    let has_directory =
        || std::path::absolute(path).is_ok_and(|all| all.parent().is_some_and(Path::is_dir));
    match beginning(path) {
        Ok(bytes) if bytes == MAGIC.as_bytes() => Ok(()),
        Ok(_) => bail!("cannot save to {}: it exists and is not a saved cluster", path.display()),
        Err(error) if error.kind() == ErrorKind::NotFound && has_directory() => Ok(()),
        Err(error) => Err(error).with_context(|| format!("cannot save to {}", path.display())),
    }
}

fn content(path: &Path) -> anyhow::Result<Bytes> {
    let mut bytes = beginning(path)?;
    if bytes == MAGIC.as_bytes() {
        let file = File::open(path)?;
        bytes = Vec::with_capacity(file.metadata()?.len().min(FILE_BYTES_MAX) as usize + 1);
        file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    }
    ensure!(bytes.len() as u64 <= FILE_BYTES_MAX, "it is larger than 1 GiB");
    Ok(bytes.into())
}

fn check_sum(bytes: &[u8]) -> anyhow::Result<()> {
    let (content, sum) = bytes.split_last_chunk::<SHA256_OUTPUT_LEN>().context(CUT)?;
    ensure!(digest(&SHA256, content).as_ref() == sum, CUT);
    Ok(())
}

fn beginning(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAGIC.len() as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn pair(rest: &mut Bytes) -> Option<(Bytes, Bytes)> {
    let mut part = || {
        let length = rest.try_get_u32().ok()? as usize;
        (length <= rest.len()).then(|| rest.split_to(length))
    };
    Some((part()?, part()?))
}

fn batches(objects: Vec<(Bytes, Bytes)>) -> Vec<Vec<RequestOp>> {
    let (mut all, mut batch, mut bytes) = (Vec::new(), Vec::new(), 0);
    for (key, value) in objects {
        let size = key.len() + value.len();
        if batch.len() == BATCH_OBJECTS_MAX || !batch.is_empty() && bytes + size > BATCH_BYTES_MAX {
            all.push(std::mem::take(&mut batch));
            bytes = 0;
        }
        bytes += size;
        let put = PutRequest { key, value, ..PutRequest::default() };
        batch.push(RequestOp { request: Some(request_op::Request::RequestPut(put)) });
    }
    all.push(batch);
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_reads_back_whole_or_not_at_all() {
        let objects = vec![("/registry/a".into(), "{}".into()), ("/registry/b".into(), "".into())];
        let saved = Saved { token_key: "key".into(), objects };
        let bytes = Bytes::from(saved.encode());
        let read =
            |bytes: Bytes| Saved::decode(&bytes).and_then(|it| check_sum(&bytes).map(|()| it));
        assert_eq!(read(bytes.clone()).unwrap(), saved);
        for length in 0..bytes.len() {
            let error = read(bytes.slice(..length)).unwrap_err();
            assert_eq!(error.to_string(), "it is cut short or damaged", "{length}");
        }
    }
}
