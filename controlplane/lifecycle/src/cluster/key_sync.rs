//! Restores the encryption configuration on a machine that lost it, or whose disk was rolled back.
//!
//! Each machine records its configuration's digest in a local file, and then in the store. If the
//! store has a digest that the file lacks, the disk is older than the machine's last run. Its API
//! server would write Secrets that no other can read, so it waits for a peer's configuration. That
//! passes through the store for a few seconds, encrypted like the rotation record.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use kijabi_common::clock;
use kijabi_pki::write_private;
use kijabi_store_client::Connection;
use tokio::time::{sleep, timeout};

use super::access;
use super::cluster_info::fingerprint;
use crate::machine::sealed::CertificateKey;
use crate::machine::settings::Settings;
use crate::machine::{encryption, layout};

/// Key prefix, followed by the member ID, which changes on a join or restore.
const DIGESTS: &str = "/kijabi/encryption/digests/";
/// An empty value is a request, which a peer replaces by its answer.
const HANDOVERS: &str = "/kijabi/encryption/handovers/";
const HANDOVER_SECONDS: i64 = 30;
const POLL_INTERVAL: Duration = Duration::from_secs(3);
const ANSWER_POLL: Duration = Duration::from_millis(250);
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
const BEHIND: &str = "pki/encryption-config.yaml is missing or older than the cluster's: start another \
    control plane machine, which hands it over, or copy the file from one or from a backup";

/// One machine's configuration, and its member.
struct Keys {
    pki: PathBuf,
    file: PathBuf,
    store: Connection,
    member: String,
}

/// Resolves once the API server may start.
pub async fn catch_up(data: &Path, settings: &Settings) {
    let attempt = async || {
        let Some(keys) = Keys::open(data, settings).await? else { return Ok(()) };
        while keys.is_behind().await? {
            tracing::error!(file = %keys.file.display(), "the API server waits, because {BEHIND}");
            keys.fetch().await?;
        }
        anyhow::Ok(())
    };
    while let Err(error) = attempt().await {
        tracing::warn!("cannot bring the encryption keys up to date: {error:#}");
        sleep(POLL_INTERVAL).await;
    }
}

/// Answers peers and records changes. Resolves if this machine is stale, for example after resuming
/// from a VM snapshot.
pub async fn serve(data: &Path, settings: &Settings) {
    let attempt = async || {
        let Some(keys) = Keys::open(data, settings).await? else {
            return std::future::pending().await;
        };
        while !keys.is_behind().await? {
            keys.note().await?;
            keys.hand_over().await?;
            sleep(POLL_INTERVAL).await;
        }
        anyhow::Ok(())
    };
    while let Err(error) = attempt().await {
        tracing::debug!("cannot compare the encryption keys: {error:#}");
        sleep(POLL_INTERVAL).await;
    }
}

/// Notes the configuration that a rotation has just written.
pub async fn note(data: &Path, settings: &Settings) -> anyhow::Result<()> {
    let Some(keys) = Keys::open(data, settings).await? else { return Ok(()) };
    keys.note().await
}

/// Fails if this machine's member answers, and shows that the configuration is behind.
pub async fn check(data: &Path, settings: &Settings) -> anyhow::Result<()> {
    let is_behind = async { Keys::open(data, settings).await.ok()??.is_behind().await.ok() };
    ensure!(timeout(CHECK_TIMEOUT, is_behind).await != Ok(Some(true)), BEHIND);
    Ok(())
}

/// A missing file reads as an empty one.
fn read(file: &Path) -> anyhow::Result<Vec<u8>> {
    match std::fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        text => text.with_context(|| format!("cannot read {}", file.display())),
    }
}

impl Keys {
    /// `None` on a worker, or if the API server has a user-supplied configuration.
    async fn open(data: &Path, settings: &Settings) -> anyhow::Result<Option<Self>> {
        let pki = data.join(layout::PKI_DIR);
        let Ok(file) = encryption::own_file(&pki, settings) else { return Ok(None) };
        let store = access::own_member(data).await?;
        let member = format!("{:016x}", store.member_id().await?);
        Ok(Some(Self { pki, file, store, member }))
    }

    fn digest(&self) -> anyhow::Result<Option<String>> {
        let text = read(&self.file)?;
        Ok((!text.is_empty()).then(|| fingerprint(&String::from_utf8_lossy(&text))))
    }

    /// The digests that this disk has had, one a line.
    fn seen(&self) -> anyhow::Result<String> {
        Ok(String::from_utf8_lossy(&read(&self.file.with_extension("seen"))?).into_owned())
    }

    fn add_seen(&self, digest: &str) -> anyhow::Result<()> {
        let seen = self.seen()?;
        if !seen.contains(digest) {
            write_private(
                &self.file.with_extension("seen"),
                format!("{seen}{digest}\n").as_bytes(),
            )?;
        }
        Ok(())
    }

    async fn noted(&self) -> anyhow::Result<Option<String>> {
        let value = self.store.get(&format!("{DIGESTS}{}", self.member)).await?;
        Ok(value.map(|digest| String::from_utf8_lossy(&digest).into_owned()))
    }

    async fn is_behind(&self) -> anyhow::Result<bool> {
        let Some(noted) = self.noted().await? else { return Ok(false) };
        let Some(digest) = self.digest()? else { return Ok(true) };
        Ok(digest != noted && !self.seen()?.contains(&noted))
    }

    async fn note(&self) -> anyhow::Result<()> {
        let noted = self.noted().await?;
        let Some(digest) = self.digest()? else { return Ok(()) };
        self.add_seen(&digest)?;
        if noted.as_ref() != Some(&digest) {
            self.store
                .put(format!("{DIGESTS}{}", self.member).as_bytes(), digest.into(), 0)
                .await?;
        }
        Ok(())
    }

    /// Asks the peers, and waits until one has answered or the request has expired.
    async fn fetch(&self) -> anyhow::Result<()> {
        let key = format!("{HANDOVERS}{}", self.member);
        let lease = self.store.grant_lease(HANDOVER_SECONDS).await?;
        self.store.put(key.as_bytes(), Vec::new(), lease).await?;
        while self.is_behind().await?
            && let Some(sealed) = self.store.get(&key).await?
        {
            if !sealed.is_empty() {
                return self.take(&sealed).await;
            }
            sleep(ANSWER_POLL).await;
        }
        Ok(())
    }

    async fn take(&self, sealed: &[u8]) -> anyhow::Result<()> {
        let new = CertificateKey::of_cluster(&self.pki)?.open(sealed).ok();
        let (new, old) = (new.context("the peer has another sa.key")?, read(&self.file)?);
        if !old.is_empty() {
            let aside = self.file.with_extension(format!("yaml.{}.old", clock::wall_ms() / 1_000));
            write_private(&aside, &old)?;
        }
        write_private(&self.file, &new)?;
        tracing::info!("took the encryption configuration from another control plane machine");
        self.note().await
    }

    async fn hand_over(&self) -> anyhow::Result<()> {
        for request in self.store.below(HANDOVERS).await? {
            let text = read(&self.file)?;
            if request.value.is_empty() && !text.is_empty() {
                let sealed = CertificateKey::of_cluster(&self.pki)?.seal(&text);
                self.store.put(&request.key, sealed, request.lease).await?;
            }
        }
        Ok(())
    }
}
