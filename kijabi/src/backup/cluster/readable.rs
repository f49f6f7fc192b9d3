//! Checks that the API server of this machine could decrypt every object of a staged store.
//!
//! Unlike a drill, it starts no server, so it needs no network namespace and reaches KMS plugins.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use kijabi_apiserver::storage::Encryption;

use super::staging::staging;
use crate::cluster::handover;
use crate::machine::configuration::Configuration;
use crate::machine::{encryption, layout};
use crate::process::say;

/// The check's name for `--ignore-preflight-errors`.
const CHECK: &str = "Decryption";
const KEYS_NAMED_MAX: usize = 10;

/// `managed` is the text that `pki/` will have, which applies unless an argument names another file.
pub(super) async fn check(
    all: &Configuration,
    managed: Option<Vec<u8>>,
    ignored: &[String],
) -> anyhow::Result<()> {
    let Err(error) = decrypt_all(all, managed).await else { return Ok(()) };
    ensure!(
        ignored.iter().any(|it| it == "all" || it.eq_ignore_ascii_case(CHECK)),
        "{error:#}. Nothing was restored; --ignore-preflight-errors={CHECK} goes on regardless"
    );
    say(format_args!("[WARNING] {error:#}"));
    Ok(())
}

async fn decrypt_all(all: &Configuration, managed: Option<Vec<u8>>) -> anyhow::Result<()> {
    let (path, text) = match all.own_encryption()? {
        Some((path, text)) => (path, text.into_bytes()),
        None => (
            all.data.join(layout::PKI_DIR).join(encryption::FILE),
            managed.unwrap_or_else(|| encryption::plain().to_string().into_bytes()),
        ),
    };
    let (staging, path) = (staging(&all.data), path.display());
    let copy = staging.join(encryption::FILE);
    kijabi_pki::write_private(&copy, &text)?;
    let keys = Encryption::read(&copy).with_context(|| format!("{path} is invalid"))?;
    let has_plugins = keys.reload().await.is_ok();
    if !has_plugins {
        // It may be a static pod, which has yet to start.
        say(format_args!("[WARNING] a KMS plugin does not answer, so its objects are not checked"));
    }
    // Of a plain value, it only matters that it is plain.
    let sealed = |value: &[u8]| encryption::label_of(value).map(|_| Bytes::copy_from_slice(value));
    let mut unreadable = BTreeMap::new();
    for (key, value) in kijabi_server::backup::keys(&staging.join(layout::STORE_DIR), sealed)? {
        let (key, value) = (Bytes::from(key), value.unwrap_or_default());
        let label = encryption::label_of(&value).unwrap_or_else(|| "identity".to_owned());
        let is_skipped =
            unreadable.contains_key(&label) || (!has_plugins && label.starts_with("kms "));
        if !is_skipped && !keys.can_read(&key, &value).await {
            unreadable.insert(label, String::from_utf8_lossy(&key).into_owned());
        }
    }
    let named = unreadable.iter().map(|(label, key)| format!("{label:?}, as for {key:?}"));
    ensure!(
        unreadable.is_empty(),
        "the backup's objects need keys that {path} lacks: {}. Add them after the present ones; \
         `tar xOf BACKUP {}` shows the --encryption-provider-config of that time",
        named.take(KEYS_NAMED_MAX).collect::<Vec<_>>().join("; "),
        handover::NAME
    );
    Ok(())
}
