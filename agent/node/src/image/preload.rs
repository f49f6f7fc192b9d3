//! Imports the archives in the agent's `images` directory when it starts.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::Error;
use crate::limits::PULL_MAX;
use crate::runtime::Runtime as _;
use crate::runtime::cri::Cri;

/// The file in the agent's directory that says which archives need no new import.
pub(crate) const RECORD: &str = "imported-images.json";

#[derive(Deserialize, Serialize)]
struct Imported {
    /// The archive's size and time of modification.
    version: (u64, i64, i64),
    images: Vec<String>,
}

/// Imports each archive that is new or changed, or whose images are gone. Failures are logged.
pub(crate) async fn preload(data: &Path, socket: &Path) {
    let entries = std::fs::read_dir(data.join("images")).into_iter().flatten().flatten();
    let mut entries: Vec<_> = entries.map(|it| (it.file_name(), it.path())).collect();
    entries.retain(|(name, path)| !name.as_encoded_bytes().starts_with(b".") && !path.is_dir());
    if entries.is_empty() {
        return;
    }
    entries.sort();
    let record = data.join(RECORD);
    let mut before: BTreeMap<String, Imported> =
        serde_json::from_slice(&std::fs::read(&record).unwrap_or_default()).unwrap_or_default();
    let mut now = BTreeMap::new();
    for (name, path) in entries {
        let name = name.to_string_lossy().into_owned();
        match import(socket, &path, before.remove(&name)).await {
            Ok(imported) => drop(now.insert(name, imported)),
            Err(error) => tracing::error!(file = %path.display(), %error, "not imported"),
        }
    }
    // Without the record, the next start imports them again.
    let _ = kijabi_files::replace(&record, &serde_json::to_vec(&now).unwrap_or_default(), 0o644);
}

async fn import(socket: &Path, path: &Path, before: Option<Imported>) -> Result<Imported, Error> {
    let metadata = path.metadata().map_err(Error::file(path))?;
    if !metadata.is_file() {
        return Err(Error::config("not a regular file".to_owned()));
    }
    let version = (metadata.len(), metadata.mtime(), metadata.mtime_nsec());
    if let Some(before) = before.filter(|it| it.version == version) {
        let stored = Cri::connect(socket).images().await?;
        let has =
            |name| stored.iter().any(|it| it.tags.contains(name) || it.digests.contains(name));
        if before.images.iter().all(has) {
            return Ok(before);
        }
    }
    let archive = tokio::fs::File::open(path).await.map_err(Error::file(path))?;
    let images = tokio::time::timeout(PULL_MAX, super::import::import(socket, archive, None)).await;
    let images = images.map_err(|_| Error::config(format!("not done after {PULL_MAX:?}")))??;
    tracing::info!(file = %path.display(), ?images, "imported");
    Ok(Imported { version, images })
}
