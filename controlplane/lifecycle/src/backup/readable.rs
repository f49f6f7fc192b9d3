//! Checks that this machine's files decrypt the objects of a store: before a restore, and for a backup.
//!
//! Unlike a drill, it starts no server, so it needs no network namespace and reaches KMS plugins.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use k8s_openapi::api::core::v1::Secret;
use kijabi_apiserver::backend::storage::Encryption;
use kijabi_common::terminal::say;
use kube::Api;

use super::staging::staging;
use crate::cluster::handover;
use crate::cluster::rollout::Slot;
use crate::machine::configuration::Configuration;
use crate::machine::settings::Settings;
use crate::machine::{api, encryption, key_files, layout};

/// The check's name for `--ignore-preflight-errors`.
const CHECK: &str = "Decryption";
const KEYS_NAMED_MAX: usize = 10;
const SECRETS: &str = "/registry/secrets/";
const PAGE_KEYS_MAX: i64 = 100;
const LIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Fails if `pki/` has lost a key with which the running machine still reads its settings or Secrets.
/// A server that is too slow to tell needs its backup all the more.
pub(super) async fn check_live(data: &Path, settings: &Settings) -> anyhow::Result<()> {
    let checked = tokio::time::timeout(LIVE_TIMEOUT, lost_key(data, settings)).await;
    match checked.unwrap_or_else(|late| Err(late.into())) {
        Ok(Some(lost)) => bail!("{lost}; {}", key_files::REMEDY),
        Ok(None) => {}
        Err(error) => tracing::warn!("the backup's keys are not checked: {error:#}"),
    }
    Ok(())
}

/// Tries the settings, and one Secret for each key.
async fn lost_key(data: &Path, settings: &Settings) -> anyhow::Result<Option<String>> {
    let mut slot = Slot::open(data).await?;
    if slot.read().await?.is_none() && slot.revision != 0 {
        return Ok(Some("pki/sa.key is no longer the cluster's".into()));
    }
    let file = encryption::own_file(&data.join(layout::PKI_DIR), settings);
    let Some(file) = file.ok().filter(|it| it.exists()) else { return Ok(None) };
    let keys = Encryption::read(&file).with_context(|| format!("{} is invalid", file.display()))?;
    let mut tried = BTreeSet::new();
    let mut pairs = slot.store.scan(SECRETS, PAGE_KEYS_MAX);
    while let Some(pair) = pairs.try_next().await? {
        let label = encryption::label_of(&pair.value).filter(|it| !it.starts_with("kms "));
        let Some(label) = label.filter(|it| tried.insert(it.clone())) else { continue };
        if !keys.can_read(&pair.key, &pair.value).await && !is_lost(data, &pair.key).await? {
            let file = encryption::FILE;
            let lost = format!("pki/{file} no longer has the key {label:?}, which Secrets need");
            return Ok(Some(lost));
        }
    }
    Ok(None)
}

/// Whether the API server cannot read a Secret either, as after a loss that a restore has accepted.
async fn is_lost(data: &Path, key: &[u8]) -> anyhow::Result<bool> {
    let place = String::from_utf8_lossy(&key[SECRETS.len()..]);
    let (namespace, name) = place.split_once('/').unwrap_or_default();
    let read = Api::<Secret>::namespaced(api::client(data).await?, namespace).get(name).await;
    Ok(matches!(read, Err(kube::Error::Api(status)) if status.code == 500))
}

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
