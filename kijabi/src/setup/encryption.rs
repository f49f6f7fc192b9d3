//! The cluster's `EncryptionConfiguration`.
//!
//! The file lives beside the cluster's keys, so joining machines and backups receive it with them:
//! an API server without it could not read what the others have written.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kijabi_common::rng;
use serde_json::json;

use super::sealed;

/// The file's name in the PKI directory.
pub(crate) const FILE: &str = "encryption-config.yaml";

/// The configuration in `pki`, if the cluster has one.
pub(crate) fn find(pki: &Path) -> Option<PathBuf> {
    Some(pki.join(FILE)).filter(|path| path.exists())
}

/// Writes a configuration that encrypts Secrets with a new key. An existing one is kept.
pub(crate) fn ensure(pki: &Path) -> anyhow::Result<()> {
    if find(pki).is_some() {
        return Ok(());
    }
    let mut key = [0; 32];
    rng::fill(&mut key);
    let keys = json!([{"name": "key1", "secret": STANDARD.encode(key)}]);
    // `identity` reads the Secrets of a restored or migrated cluster that did not encrypt them.
    let providers = json!([{"secretbox": {"keys": keys}}, {"identity": {}}]);
    let config = json!({
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "EncryptionConfiguration",
        "resources": [{"resources": ["secrets"], "providers": providers}],
    });
    sealed::write_file(pki, FILE, serde_saphyr::to_string(&config)?.as_bytes())
}
