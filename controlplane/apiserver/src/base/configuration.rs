//! Strict decoding of configuration files that are Kubernetes objects, in YAML or JSON.

use std::path::{Path, PathBuf};

use kijabi_model::codec::{self, Expected, Media};
use serde::de::DeserializeOwned;

/// Why a configuration file cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {why}", path.display())]
pub struct BadConfiguration {
    /// The file.
    pub path: PathBuf,
    /// What is wrong with it.
    pub why: String,
}

/// Reads a file that must be of `kind` in one of the versions of `group`, the preferred one first.
pub(crate) fn read<T: DeserializeOwned>(
    path: &Path,
    group: &str,
    versions: &[&str],
    kind: &str,
) -> Result<T, BadConfiguration> {
    let text = kijabi_common::config_text::read(path).map_err(|error| bad(path, &error))?;
    if text.lines().map(str::trim).all(|line| line.is_empty() || line.starts_with('#')) {
        return Err(bad(path, &"the file is empty"));
    }
    parse(text.as_bytes(), group, versions, kind).map_err(|why| bad(path, &why))
}

/// The error that names the file.
pub(crate) fn bad(path: &Path, why: &dyn std::fmt::Display) -> BadConfiguration {
    BadConfiguration { path: path.to_owned(), why: why.to_string() }
}

/// Like `read`, for a file's contents.
pub(crate) fn parse<T: DeserializeOwned>(
    bytes: &[u8],
    group: &str,
    versions: &[&str],
    kind: &str,
) -> Result<T, String> {
    let mut last = format!("no kind {kind:?} is registered");
    for version in versions {
        let expected = Expected { group, version, kind };
        let decoded = match codec::decode(bytes, Media::Yaml, expected) {
            Ok(decoded) => decoded,
            Err(error) => {
                last = error.to_string();
                continue;
            }
        };
        let (mut object, faults) = (decoded.object, decoded.strict.join(", "));
        if object["apiVersion"] != format!("{group}/{version}") || object["kind"] != kind {
            last = format!(
                "no kind {} is registered for version {}",
                object["kind"], object["apiVersion"]
            );
            continue;
        }
        // kube-apiserver, too, lets only the audit policy repeat a key.
        if !faults.is_empty() {
            if kind != "Policy" {
                return Err(faults.split_whitespace().collect::<Vec<_>>().join(" "));
            }
            tracing::warn!(faults, "the audit policy is read leniently");
        }
        if let Some(fields) = object.as_object_mut() {
            for field in ["apiVersion", "kind", "metadata"] {
                fields.remove(field);
            }
        }
        return serde_json::from_value(object).map_err(kijabi_common::spelling::explain);
    }
    Err(last)
}
