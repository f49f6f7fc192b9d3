//! Discovers and caches an OIDC issuer's signing keys.
//!
//! A token with an unknown key triggers a fetch. Anyone can send one, so fetches are rate-limited.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kijabi_common::clock::{self, Instant};
use kijabi_common::tasks;
use kijabi_pki::jws::{self, Algorithm, Token};
use parking_lot::RwLock;
use serde_json::Value;

use super::file::Issuer;
use crate::backend::objects::Objects;
use crate::backend::outbound::{Destination, OutboundError};

pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
/// The wait after a fetch that has failed. Tokens of unknown keys are refused meanwhile.
const PAUSE: Duration = Duration::from_secs(10);
/// The least time between two fetches. Tokens of unknown keys wait for the next one.
const SPACING: Duration = Duration::from_secs(1);
const KEYS_MAX: usize = 100;

pub(crate) struct Keys {
    issuer: String,
    discovery: Destination,
    authority: String,
    objects: Arc<dyn Objects>,
    known: RwLock<Arc<Vec<Key>>>,
    read: Arc<tokio::sync::Mutex<Option<Fetch>>>,
}

#[derive(Clone, Copy)]
struct Fetch {
    began: Instant,
    has_failed: bool,
}

/// A public key.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Key {
    id: String,
    public: Public,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Public {
    Rsa {
        n: Vec<u8>,
        e: Vec<u8>,
    },
    /// The name of the curve and an uncompressed point.
    Curve(String, Vec<u8>),
}

impl Keys {
    pub(super) fn new(issuer: &Issuer, objects: Arc<dyn Objects>) -> Result<Self, OutboundError> {
        let url = match issuer.discovery_url.as_str() {
            "" => format!("{}/.well-known/openid-configuration", issuer.url.trim_end_matches('/')),
            url => url.to_owned(),
        };
        Ok(Self {
            issuer: issuer.url.clone(),
            discovery: Destination::from_url(&url, &issuer.certificate_authority)?,
            authority: issuer.certificate_authority.clone(),
            objects,
            known: RwLock::default(),
            read: Arc::default(),
        })
    }

    /// Fetches the keys, retrying until it succeeds.
    pub(crate) async fn prepare(self: Arc<Self>) {
        while let Err(why) = self.refresh().await {
            tracing::warn!(
                issuer = self.issuer,
                why = why.to_string(),
                "cannot fetch the OIDC issuer's keys, retrying"
            );
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Whether one of the keys has signed the token.
    pub(super) async fn verify(self: &Arc<Self>, token: &Token<'_>) -> anyhow::Result<bool> {
        let id = token.header["kid"].as_str().unwrap_or_default();
        let has_signed = || {
            let known = self.known.read().clone();
            let mut matching = known.iter().filter(|key| id.is_empty() || key.id == id);
            matching.any(|key| key.public.has_signed(token))
        };
        if has_signed() {
            return Ok(true);
        }
        if self.known.read().is_empty() {
            self.refresh()
                .await
                .map_err(|why| anyhow!("oidc: authenticator not initialized: {why}"))?;
        } else if let Err(why) = self.refresh().await {
            let why = why.to_string();
            tracing::debug!(issuer = self.issuer, why, "the issuer's keys are not read anew");
        }
        Ok(has_signed())
    }

    async fn refresh(self: &Arc<Self>) -> anyhow::Result<()> {
        let asked = clock::now();
        let mut read = self.read.clone().lock_owned().await;
        if let Some(Fetch { began, has_failed }) = *read {
            let since = clock::now().duration_since(began);
            if began > asked || (has_failed && asked.saturating_duration_since(began) < PAUSE) {
                return Ok(());
            }
            tokio::time::sleep(SPACING.saturating_sub(since)).await;
        }
        // Detached, so that other requests still get the keys if this client disconnects.
        let keys = self.clone();
        let fetching = tasks::detach("issuer-keys-fetch", async move {
            let began = clock::now();
            let fetched = keys.fetch().await;
            *read = Some(Fetch { began, has_failed: fetched.is_err() });
            fetched
        });
        fetching.await?
    }

    async fn fetch(&self) -> anyhow::Result<()> {
        let found = self.get_json(&self.discovery).await?;
        if found["issuer"] != self.issuer.as_str() {
            bail!(
                "issuer URL provided to client ({:?}) did not match the issuer URL returned by \
                 provider ({})",
                self.issuer,
                found["issuer"]
            );
        }
        let url = found["jwks_uri"].as_str().unwrap_or_default();
        let destination = match url::Url::parse(url) {
            Ok(plain) if plain.scheme() == "http" => {
                tracing::warn!(url, "the OIDC issuer publishes its keys without TLS");
                Destination::from_plain_url(&plain, &self.authority)?
            }
            _ => Destination::from_url(url, &self.authority)?,
        };
        let keys = self.get_json(&destination).await?;
        let keys = keys["keys"].as_array().into_iter().flatten().take(KEYS_MAX);
        let keys: Vec<Key> = keys.filter_map(Key::of).collect();
        if keys.is_empty() {
            bail!("the issuer has no keys that can be used");
        }
        *self.known.write() = Arc::new(keys);
        Ok(())
    }

    async fn get_json(&self, destination: &Destination) -> anyhow::Result<Value> {
        let bytes = destination.get(&*self.objects, TIMEOUT).await?;
        Ok(serde_json::from_slice(&bytes)?)
    }
}

impl Key {
    fn of(jwk: &Value) -> Option<Self> {
        let bytes = |field: &str| URL_SAFE_NO_PAD.decode(jwk[field].as_str()?).ok();
        if jwk["use"].as_str().is_some_and(|purpose| purpose != "sig") {
            return None;
        }
        let public = match jwk["kty"].as_str()? {
            "RSA" => Public::Rsa { n: bytes("n")?, e: bytes("e")? },
            "EC" => {
                let point = [&[4][..], &bytes("x")?, &bytes("y")?].concat();
                Public::Curve(jwk["crv"].as_str()?.to_owned(), point)
            }
            _ => return None,
        };
        Some(Self { id: jwk["kid"].as_str().unwrap_or_default().to_owned(), public })
    }
}

impl Public {
    fn has_signed(&self, token: &Token<'_>) -> bool {
        let name = token.header["alg"].as_str().unwrap_or_default();
        let Ok(algorithm) = Algorithm::named(name) else { return false };
        let keys = match self {
            Self::Rsa { n, e } => jws::Keys::rsa(algorithm, n, e),
            Self::Curve(curve, point) => {
                let fits = matches!(
                    (curve.as_str(), name),
                    ("P-256", "ES256") | ("P-384", "ES384") | ("P-521", "ES512")
                );
                jws::Keys::public(algorithm, point).filter(|_| fits)
            }
        };
        keys.is_some_and(|keys| token.is_signed_by(&keys))
    }
}

#[cfg(test)]
impl Keys {
    /// Sets the keys without a fetch.
    pub(super) fn know(&self, jwks: &[Value]) {
        *self.known.write() = Arc::new(jwks.iter().filter_map(Key::of).collect());
    }
}
