//! Where backups are: files on this machine, or objects in an S3-compatible store.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::Context as _;
use kijabi_common::tasks;
use serde::{Deserialize, Serialize};

use super::bucket::{Bucket, Variables};

/// How the name of an object in a bucket begins.
pub(super) const SCHEME: &str = "s3://";

/// A file or folder, or `s3://BUCKET/KEY`, where the key of a folder is what its objects begin with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) enum Location {
    /// On this machine.
    File(PathBuf),
    /// In an S3-compatible store.
    Object {
        /// The bucket's name.
        bucket: String,
        /// Without a slash at either end.
        key: String,
    },
}

// === impl Location ===

impl Location {
    /// The same place for a process with another working directory.
    pub(crate) fn absolute(self) -> anyhow::Result<Self> {
        match self {
            Self::File(path) => Ok(Self::File(std::path::absolute(path)?)),
            object @ Self::Object { .. } => Ok(object),
        }
    }

    /// What has this name in a folder.
    pub(super) fn join(&self, name: &str) -> Self {
        match self {
            Self::File(folder) => Self::File(folder.join(name)),
            Self::Object { bucket, key } => {
                let key = if key.is_empty() { name.to_owned() } else { format!("{key}/{name}") };
                Self::Object { bucket: bucket.clone(), key }
            }
        }
    }

    /// Names of what is directly in a folder. One that is not there yet is empty.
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

impl FromStr for Location {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Some(object) = text.strip_prefix(SCHEME) else {
            return if text.is_empty() {
                Err("it is empty".into())
            } else {
                Ok(Self::File(text.into()))
            };
        };
        let (bucket, key) = object.split_once('/').unwrap_or((object, ""));
        if bucket.is_empty() {
            return Err(format!("{text} names no bucket: s3://BUCKET/KEY"));
        }
        Ok(Self::Object { bucket: bucket.into(), key: key.trim_matches('/').into() })
    }
}

impl fmt::Display for Location {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(formatter, "{}", path.display()),
            Self::Object { bucket, key } => write!(formatter, "{SCHEME}{bucket}/{key}"),
        }
    }
}

impl TryFrom<String> for Location {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Location> for String {
    fn from(location: Location) -> Self {
        location.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_are_written_as_people_write_them() {
        for (given, shown, inside) in [
            ("/backups", "/backups", "/backups/x.tar"),
            ("s3://b", "s3://b/", "s3://b/x.tar"),
            ("s3://b/one/two/", "s3://b/one/two", "s3://b/one/two/x.tar"),
        ] {
            let location: Location = given.parse().unwrap();
            assert_eq!(location.to_string(), shown);
            assert_eq!(location.join("x.tar").to_string(), inside);
            assert_eq!(shown.parse(), Ok(location), "{shown} is the same");
        }
        assert!("s3:///key".parse::<Location>().unwrap_err().contains("names no bucket"));
        assert!("".parse::<Location>().is_err());
    }
}
