//! The location of a backup: a local path, or an object in an S3-compatible bucket.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Names of `AWS_…` variables and their values.
pub type Variables = BTreeMap<String, String>;

/// How the name of a bucket begins.
pub const SCHEME: &str = "s3://";

/// A file or directory, or `s3://BUCKET/KEY`, where a directory is a key prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Location {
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

impl Location {
    /// Makes a local path absolute.
    pub fn absolute(self) -> anyhow::Result<Self> {
        match self {
            Self::File(path) => Ok(Self::File(std::path::absolute(path)?)),
            object @ Self::Object { .. } => Ok(object),
        }
    }

    /// The file `name` in this directory.
    pub fn join(&self, name: &str) -> Self {
        match self {
            Self::File(folder) => Self::File(folder.join(name)),
            Self::Object { bucket, key } => {
                let key = if key.is_empty() { name.to_owned() } else { format!("{key}/{name}") };
                Self::Object { bucket: bucket.clone(), key }
            }
        }
    }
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
