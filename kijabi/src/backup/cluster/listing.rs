//! Lists and removes backups, in a directory or a bucket.

use std::path::Path;

use anyhow::Context as _;
use kijabi_common::tasks;
use tokio::io::AsyncReadExt as _;

use super::bucket::Bucket;
use crate::machine::backup_location::{Location, Variables};

/// A backup's description ends well before this.
const HEAD_BYTES: usize = 64 << 10;

impl Location {
    /// The cluster whose schedule has made this file, if any, and the machine.
    pub(super) async fn owner(
        &self,
        variables: &Variables,
    ) -> anyhow::Result<Option<(String, String)>> {
        let head = match self {
            Self::File(path) => {
                let (file, mut head) = (tokio::fs::File::open(path).await?, Vec::new());
                file.take(HEAD_BYTES as u64).read_to_end(&mut head).await?;
                head
            }
            Self::Object { bucket, key } => {
                Bucket::open(bucket, variables)?.head(key, HEAD_BYTES).await?
            }
        };
        Ok(super::archive::owner(&head))
    }

    /// The names of a directory's entries. A missing directory is empty.
    pub(super) async fn list(&self, variables: &Variables) -> anyhow::Result<Vec<String>> {
        match self {
            Self::File(folder) => {
                let folder = folder.clone();
                tasks::blocking(move || files(&folder)).await.context("the listing panicked")?
            }
            Self::Object { bucket, key } => Bucket::open(bucket, variables)?.list(key).await,
        }
        .with_context(|| format!("cannot list {self}"))
    }

    pub(super) async fn remove(&self, variables: &Variables) -> anyhow::Result<()> {
        match self {
            Self::File(path) => {
                let path = path.clone();
                let removed = tasks::blocking(move || std::fs::remove_file(path)).await;
                removed.context("the removal panicked")?.map_err(Into::into)
            }
            Self::Object { bucket, key } => Bucket::open(bucket, variables)?.remove(key).await,
        }
        .with_context(|| format!("cannot remove {self}"))
    }
}

fn files(folder: &Path) -> anyhow::Result<Vec<String>> {
    let files = match std::fs::read_dir(folder) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        files => files?,
    };
    let names = files.map(|file| Ok(file?.file_name().into_string().ok()));
    names.filter_map(Result::transpose).collect()
}
