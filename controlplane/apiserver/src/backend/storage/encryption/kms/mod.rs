//! KMS v2 envelope encryption. Each object's key is derived from a seed, which the plugin encrypts
//! and which is stored with the object.
//!
//! If the plugin is unreachable for too long, writes fail because its key may have been rotated.
//! Objects with cached seeds stay readable.

mod messages;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use http::uri::PathAndQuery;
use kijabi_common::clock::{self, Instant};
use kijabi_common::{panics, rng, tasks};
use parking_lot::Mutex;
use prost::Message;
use ring::hkdf;
use tokio::sync::watch;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;
use uuid::Uuid;

use self::messages::{
    DecryptRequest, DecryptResponse, EncryptRequest, EncryptResponse, Envelope, StatusRequest,
    StatusResponse,
};
use super::cipher::{Cipher, CipherKind};

const STATUS: &str = "/v2.KeyManagementService/Status";
const ENCRYPT: &str = "/v2.KeyManagementService/Encrypt";
const DECRYPT: &str = "/v2.KeyManagementService/Decrypt";

const SEED_BYTES: usize = 32;
/// `source_type` of a seed.
const SEED: i32 = 1;
/// The longest that a plugin's key id and an encrypted seed may be.
const SOURCE_BYTES_MAX: usize = 1_024;
/// Size of the seed cache. Each server start and each key rotation adds a seed.
const SEEDS_MAX: usize = 10_000;
/// How often the plugin is asked for its key and health. kube-apiserver caches a health check as long.
const PERIOD: Duration = Duration::from_secs(20);
const RETRY: Duration = Duration::from_secs(3);
/// How long a seed is used for writes after the plugin last confirmed its key.
const SEED_LIFE: Duration = Duration::from_secs(180);

/// The client of one KMS plugin.
pub(super) struct Plugin {
    name: String,
    channel: Channel,
    timeout: Duration,
    active: watch::Sender<Option<ActiveSeed>>,
    seeds: Mutex<HashMap<Source, Arc<Seed>>>,
    health: Mutex<Result<(), String>>,
}

/// The seed for new writes.
#[derive(Clone)]
struct ActiveSeed {
    seed: Arc<Seed>,
    /// A template without data.
    envelope: Envelope,
    until: Instant,
}

/// The source type, the key ID and the encrypted seed.
type Source = (i32, String, Bytes);

/// The source of data encryption keys (DEKs).
enum Seed {
    Derived(Vec<u8>),
    Key(Cipher),
}

impl std::fmt::Debug for Plugin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Plugin").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Envelope {
    fn cache_key(&self) -> Source {
        (self.source_type, self.key_id.clone(), self.source.clone())
    }
}

impl Seed {
    fn new(source_type: i32, bytes: Vec<u8>) -> Result<Self, String> {
        match (source_type, bytes.len()) {
            (SEED, SEED_BYTES..) => Ok(Self::Derived(bytes)),
            (0, 16 | 24 | 32) => Ok(Self::Key(Cipher::new(CipherKind::Gcm, &bytes))),
            (_, length) => Err(format!("a seed of type {source_type} with {length} bytes")),
        }
    }

    /// Derives a DEK with HKDF.
    fn derive(seed: &[u8], info: &[u8]) -> Cipher {
        let mut key = [0; SEED_BYTES];
        let (seed, info) = (hkdf::Prk::new_less_safe(hkdf::HKDF_SHA256, seed), [info]);
        let filled = seed.expand(&info, hkdf::HKDF_SHA256).and_then(|all| all.fill(&mut key));
        filled.expect("that many bytes can be had of SHA-256");
        Cipher::new(CipherKind::Gcm, &key)
    }

    fn seal(&self, storage_key: &[u8], value: &[u8]) -> Vec<u8> {
        match self {
            Self::Key(cipher) => cipher.seal(storage_key, value),
            Self::Derived(seed) => {
                let mut info = vec![0; SEED_BYTES];
                rng::fill(&mut info);
                let sealed = Self::derive(seed, &info).seal(storage_key, value);
                [info, sealed].concat()
            }
        }
    }

    fn open(&self, storage_key: &[u8], stored: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::Key(cipher) => cipher.open(storage_key, stored),
            Self::Derived(seed) => {
                let (info, sealed) = stored.split_at_checked(SEED_BYTES)?;
                Self::derive(seed, info).open(storage_key, sealed)
            }
        }
    }
}

impl Plugin {
    /// Polls the plugin's status in the background until the client is dropped.
    pub(super) fn start(
        name: &str,
        endpoint: &str,
        timeout: Duration,
    ) -> Result<Arc<Self>, String> {
        // The name of an abstract socket begins with a zero byte, which is written as `@`.
        let endpoint = endpoint.replacen("unix:///@", "unix://\0", 1);
        let endpoint = Endpoint::from_shared(endpoint).map_err(|why| why.to_string())?;
        let channel = endpoint
            .origin(http::Uri::from_static("http://localhost"))
            .connect_timeout(timeout)
            .connect_lazy();
        let plugin = Arc::new(Self {
            name: name.to_owned(),
            channel,
            timeout,
            active: watch::Sender::new(None),
            seeds: Mutex::default(),
            health: Mutex::new(Err("it has not answered yet".into())),
        });
        tasks::detach("kms", Self::poll_status(Arc::downgrade(&plugin)));
        Ok(plugin)
    }

    async fn poll_status(of: Weak<Self>) {
        while let Some(plugin) = of.upgrade() {
            // The task lives as long as the plugin, so it is its own owner.
            let outcome = panics::catch_async("kms", plugin.refresh()).await;
            let outcome = outcome.unwrap_or_else(|panic| Err(panic.to_string()));
            let pause = if outcome.is_ok() { PERIOD } else { RETRY };
            let before = std::mem::replace(&mut *plugin.health.lock(), outcome.clone());
            if outcome != before
                && let Err(why) = outcome
            {
                tracing::error!(plugin = plugin.name, why, "the KMS plugin is not healthy");
            }
            drop(plugin);
            tokio::time::sleep(pause).await;
        }
    }

    /// The outcome of the last request for its status.
    pub(super) fn health(&self) -> Result<(), String> {
        let outcome = self.health.lock().clone();
        outcome.map_err(|why| format!("kmsv2 Provider {} is not healthy, error: {why}", self.name))
    }

    /// Waits until objects can be encrypted.
    pub(super) async fn ready(&self) {
        // Cannot fail: `self` holds the sender.
        let _ = self.active.subscribe().wait_for(Option::is_some).await;
    }

    /// Polls the status, and generates a new seed if the key ID has changed.
    async fn refresh(&self) -> Result<(), String> {
        let until = clock::now() + SEED_LIFE;
        let status: StatusResponse = self.call(STATUS, StatusRequest {}).await?;
        if !matches!(status.version.as_str(), "v2" | "v2beta1") {
            return Err(format!("expected KMSv2 API version v2, got {}", status.version));
        }
        if status.healthz != "ok" {
            return Err(format!("got unexpected healthz status: {}", status.healthz));
        }
        let active = self.active.borrow().clone();
        if let Some(active) = active.filter(|active| active.envelope.key_id == status.key_id) {
            self.active.send_replace(Some(ActiveSeed { until, ..active }));
            return Ok(());
        }
        let mut plaintext = vec![0; SEED_BYTES];
        rng::fill(&mut plaintext);
        let seed = Arc::new(Seed::Derived(plaintext.clone()));
        let request = EncryptRequest { plaintext, uid: Uuid::new_v4().to_string() };
        let sealed: EncryptResponse = self.call(ENCRYPT, request).await?;
        for (what, length) in
            [("keyID", sealed.key_id.len()), ("encrypted DEK source", sealed.ciphertext.len())]
        {
            if !(1..=SOURCE_BYTES_MAX).contains(&length) {
                return Err(format!("{what} is {length} bytes, which is not between 1 and 1024"));
            }
        }
        let envelope = Envelope {
            data: Bytes::new(),
            key_id: sealed.key_id,
            source: sealed.ciphertext,
            annotations: sealed.annotations,
            source_type: SEED,
        };
        self.remember(envelope.cache_key(), seed.clone());
        self.active.send_replace(Some(ActiveSeed { seed, envelope, until }));
        Ok(())
    }

    fn remember(&self, source: Source, seed: Arc<Seed>) {
        let mut seeds = self.seeds.lock();
        if seeds.len() >= SEEDS_MAX {
            seeds.clear();
        }
        seeds.insert(source, seed);
    }

    /// Encrypts the value of `storage_key`.
    pub(super) fn seal(&self, storage_key: &[u8], value: &[u8]) -> Result<Vec<u8>, String> {
        let active = self.active.borrow().clone().filter(|active| clock::now() < active.until);
        let active =
            active.ok_or_else(|| format!("the KMS plugin {} does not answer", self.name))?;
        let data = active.seed.seal(storage_key, value).into();
        Ok(Envelope { data, ..active.envelope }.encode_to_vec())
    }

    /// Decrypts the value of `storage_key` if its seed is cached, and reports whether it is stale.
    pub(super) fn open(&self, storage_key: &[u8], stored: &Bytes) -> Option<(Vec<u8>, bool)> {
        let envelope = Envelope::decode(stored.clone()).ok()?;
        let seed = self.seeds.lock().get(&envelope.cache_key()).cloned()?;
        let value = seed.open(storage_key, &envelope.data)?;
        let active = self.active.borrow();
        let is_present = |active: &ActiveSeed| active.envelope.key_id == envelope.key_id;
        let is_stale = envelope.source_type != SEED || !active.as_ref().is_none_or(is_present);
        Some((value, is_stale))
    }

    /// Has the plugin decrypt a stored value's seed, unless it is cached.
    pub(super) async fn fetch_seeds(&self, stored: Bytes) -> Result<(), String> {
        // A malformed envelope fails later, when it is opened.
        let Ok(envelope) = Envelope::decode(stored) else { return Ok(()) };
        let source = envelope.cache_key();
        if self.seeds.lock().contains_key(&source) {
            return Ok(());
        }
        let request = DecryptRequest {
            ciphertext: envelope.source,
            uid: Uuid::new_v4().to_string(),
            key_id: envelope.key_id,
            annotations: envelope.annotations,
        };
        let opened: DecryptResponse = self.call(DECRYPT, request).await?;
        self.remember(source, Arc::new(Seed::new(envelope.source_type, opened.plaintext)?));
        Ok(())
    }

    async fn call<Q, A>(&self, method: &'static str, request: Q) -> Result<A, String>
    where
        Q: Message + Default + 'static,
        A: Message + Default + 'static,
    {
        let mut client = tonic::client::Grpc::new(self.channel.clone());
        let answer = async {
            client.ready().await.map_err(|error| error.to_string())?;
            let path = PathAndQuery::from_static(method);
            let codec = ProstCodec::<Q, A>::default();
            let answer = client.unary(tonic::Request::new(request), path, codec).await;
            answer.map(tonic::Response::into_inner).map_err(|status| status.to_string())
        };
        let answer = tokio::time::timeout(self.timeout, answer).await;
        let answer = answer.unwrap_or_else(|_| Err("it did not answer in time".into()));
        answer.map_err(|why| format!("KMS plugin {}: {why}", self.name))
    }
}
